//! `hsm pkcs11 check`: uses the PKCS#11 library like an application, to diagnose failures.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, Subcommand};
use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error as LibraryError, RvError};
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsPssParams};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use keycore_wire::der::{OBJECT_IDENTIFIER, Reader, SECP256R1, SECP384R1, SECP521R1};
use serde_json::json;

use crate::connection::Connection;
use crate::error::CliError;
use crate::output::{Output, fields};
use crate::password;

/// The file name of the library.
const LIBRARY: &str = "libhsm_pkcs11.so";

/// The directories in which the library is usually installed.
const DIRECTORIES: [&str; 6] = [
    "/usr/lib/x86_64-linux-gnu/pkcs11",
    "/usr/lib/aarch64-linux-gnu/pkcs11",
    "/usr/lib64/pkcs11",
    "/usr/lib/pkcs11",
    "/usr/local/lib/pkcs11",
    "/usr/local/lib",
];

/// The variable that selects the library's log. With `stderr`, the user sees the causes of errors.
const LOG_VARIABLE: &str = "HSM_PKCS11_LOG";

#[derive(Subcommand)]
pub(crate) enum Pkcs11Command {
    /// Load the PKCS#11 library, log in, find keys and sign, as other programs do, and report the
    /// first problem
    Check(Check),
}

#[derive(Args)]
pub(crate) struct Check {
    /// The library [default: libhsm_pkcs11.so beside hsm, or where packages put it]
    #[arg(long, value_name = "FILE")]
    library: Option<PathBuf>,
    /// Label of the token [default: the first]
    #[arg(long, value_name = "LABEL")]
    token: Option<String>,
    /// Label of the key to sign with [default: the first that can]
    #[arg(long, value_name = "LABEL")]
    key: Option<String>,
}

/// The results of the steps that have succeeded.
type Report = Vec<(&'static str, String)>;

impl Pkcs11Command {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let Self::Check(check) = self;
        check.run(connection)
    }
}

impl Check {
    fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        if connection.has_engine_option() {
            return Err(CliError::Usage(
                "the library finds the engines by its own settings, or by $HSM_ENGINES: --engine \
                 has no effect on it"
                    .to_owned(),
            ));
        }
        if connection.user.is_some() {
            return Err(CliError::Usage(
                "the PIN identifies the user: omit --user; a token without a user expects \
                 user:password"
                    .to_owned(),
            ));
        }
        if std::env::var_os(LOG_VARIABLE).is_none() {
            return Err(run_again_with_log());
        }
        let mut report = Report::new();
        let path = self.library()?;
        let library = Pkcs11::new(&path).map_err(|error| {
            check_error(
                format!("can't load {}: {error}", path.display()),
                "check that it is readable and built for this architecture; ldd lists missing \
                 dependencies",
            )
        })?;
        report.push(("library", path.display().to_string()));
        library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)).map_err(
            |error| library_error("can't initialize the library", &error, SETTINGS_ADVICE),
        )?;
        let (slot, token) = self.token(&library)?;
        report.push(("token", token.label().to_owned()));
        let session = library
            .open_ro_session(slot)
            .map_err(|error| library_error("can't open a session", &error, SETTINGS_ADVICE))?;
        report.push(("login", log_in(&session, &token, connection)?));
        report.push(("objects", objects(&session)?));
        report.push(("signature", self.sign(&session)?));
        let data: serde_json::Map<_, _> =
            report.iter().map(|(name, value)| ((*name).to_owned(), json!(value))).collect();
        Ok(Output::new(fields(&report), data).warnings(libp11_warning(&session)?))
    }

    fn library(&self) -> Result<PathBuf, CliError> {
        if let Some(path) = &self.library {
            // The dynamic loader would block on a FIFO. A name without a slash is not checked,
            // because the loader looks it up in its search path.
            let is_path = path.components().count() > 1;
            if is_path && path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
                let problem = format!("{} is not a regular file", path.display());
                return Err(check_error(problem, "name the library's file with --library"));
            }
            return Ok(path.clone());
        }
        find_library().ok_or_else(|| {
            check_error(
                format!("{LIBRARY} is neither beside hsm nor in {}", DIRECTORIES.join(", ")),
                "install it, or name its file with --library",
            )
        })
    }

    /// Returns the token from `--token`, or else the first one.
    fn token(&self, library: &Pkcs11) -> Result<(Slot, TokenInfo), CliError> {
        let list_error = |error| library_error("can't list the tokens", &error, SETTINGS_ADVICE);
        let mut labels = Vec::new();
        for slot in library.get_slots_with_token().map_err(list_error)? {
            let token = library.get_token_info(slot).map_err(list_error)?;
            if self.token.as_deref().is_none_or(|label| label == token.label()) {
                return Ok((slot, token));
            }
            labels.push(token.label().to_owned());
        }
        let named = self.token.as_deref().unwrap_or_default();
        Err(check_error(
            format!("no token has the label {named:?}; there are: {}", labels.join(", ")),
            SETTINGS_ADVICE,
        ))
    }

    fn sign(&self, session: &Session) -> Result<String, CliError> {
        let mut template = vec![Attribute::Class(ObjectClass::PRIVATE_KEY), Attribute::Sign(true)];
        template.extend(self.key.iter().map(|label| Attribute::Label(label.as_bytes().to_vec())));
        let keys = session
            .find_objects(&template)
            .map_err(|error| library_error("can't search for keys", &error, LOG_ADVICE))?;
        for key in keys {
            let Some((name, mechanism)) = signing_mechanism(session, key)? else { continue };
            let message = dummy_handshake();
            let key_description = format!("with the key {name}");
            let signature = session.sign(&mechanism, key, &message);
            // A restricted key, such as an ACME account's, is no fault of the token.
            if self.key.is_none()
                && matches!(signature, Err(LibraryError::Pkcs11(RvError::MechanismInvalid, _)))
            {
                continue;
            }
            let signature = signature.map_err(|error| {
                library_error(&format!("can't sign {key_description}"), &error, LOG_ADVICE)
            })?;
            verify(session, key, &mechanism, &message, &signature).map_err(|error| {
                library_error(&format!("can't verify {key_description}"), &error, LOG_ADVICE)
            })?;
            return Ok(format!("{key_description}, {} bytes, verified", signature.len()));
        }
        let label_clause =
            self.key.as_ref().map_or(String::new(), |label| format!(" with label {label:?}"));
        Err(check_error(
            format!("the token has no RSA or EC key{label_clause} that signs"),
            "generate one: hsm key generate-asymmetric-pair ec --curve p384 --label NAME --usage \
             sign",
        ))
    }
}

/// Finds the library beside this program, or where it is usually installed.
pub(crate) fn find_library() -> Option<PathBuf> {
    let program_dir = std::env::current_exe().ok();
    let program_dir = program_dir.as_deref().and_then(Path::parent).map(Path::to_owned);
    let directories = program_dir.into_iter().chain(DIRECTORIES.iter().map(PathBuf::from));
    directories.map(|directory| directory.join(LIBRARY)).find(|path| path.is_file())
}

const SETTINGS_ADVICE: &str =
    "see the library's log above; docs/pkcs11-reference.md has its settings";
const LOG_ADVICE: &str = "see the library's log above";

/// Re-executes this command with the library's log on standard error. Only returns on failure.
fn run_again_with_log() -> CliError {
    let exec = |program: PathBuf| {
        Command::new(program).args(std::env::args_os().skip(1)).env(LOG_VARIABLE, "stderr").exec()
    };
    let error = std::env::current_exe().map_or_else(|error| error, exec);
    CliError::Usage(format!("can't start hsm again with ${LOG_VARIABLE} set: {error}"))
}

fn log_in(
    session: &Session,
    token: &TokenInfo,
    connection: &Connection,
) -> Result<String, CliError> {
    let refused = |error: LibraryError| {
        let advice = match &error {
            LibraryError::Pkcs11(RvError::PinIncorrect, _) => {
                "the PIN is the user's password; for a token without a user it is user:password"
            }
            LibraryError::Pkcs11(RvError::PinLocked, _) => {
                "an admin unlocks the user with a new password: hsm user change-password NAME"
            }
            _ => LOG_ADVICE,
        };
        library_error("can't log in", &error, advice)
    };
    if token.protected_authentication_path() {
        session.login(UserType::User, None).map_err(refused)?;
        return Ok("with the configured credentials, without a PIN".to_owned());
    }
    let pin = match connection.configured_password()? {
        Some(pin) => pin,
        None => password::prompt(&format!(
            "PIN of the token {} (user:password if it has no user): ",
            token.label()
        ))
        .map_err(|_| {
            check_error(
                format!(
                    "the token {} requires a PIN, and there is no terminal to prompt on",
                    token.label()
                ),
                "give it by --password-file or --password-fd",
            )
        })?,
    };
    let text = core::str::from_utf8(pin.expose())
        .map_err(|_| check_error("the PIN is not UTF-8".to_owned(), "a PIN is text"))?;
    session.login(UserType::User, Some(&AuthPin::new(text.into()))).map_err(refused)?;
    Ok("by PIN".to_owned())
}

/// Counts the objects, and lists the certificates whose id matches no key. Applications can't find
/// the keys of such certificates.
fn objects(session: &Session) -> Result<String, CliError> {
    let list_error = |error| library_error("can't list the objects", &error, LOG_ADVICE);
    let find_class = |class| session.find_objects(&[Attribute::Class(class)]).map_err(list_error);
    let keys = find_class(ObjectClass::PRIVATE_KEY)?;
    let certificates = find_class(ObjectClass::CERTIFICATE)?;
    let mut orphans = Vec::new();
    for &certificate in &certificates {
        let names = session
            .get_attributes(certificate, &[AttributeType::Id, AttributeType::Label])
            .map_err(list_error)?;
        let id = names.iter().find(|name| matches!(name, Attribute::Id(_))).cloned();
        let template = [Some(Attribute::Class(ObjectClass::PRIVATE_KEY)), id];
        let template: Vec<_> = template.into_iter().flatten().collect();
        if session.find_objects(&template).map_err(list_error)?.is_empty() {
            orphans.extend(names.iter().filter_map(parse_label));
        }
    }
    let mut text = format!("{} private keys, {} certificates", keys.len(), certificates.len());
    if !orphans.is_empty() {
        text.push_str(&format!("; no key has the id of {}", orphans.join(", ")));
    }
    Ok(text)
}

/// Returns a warning about private keys that are neither RSA nor EC keys. One such key makes libp11
/// 0.4.12, the OpenSSL engine of Debian 12, fail to list any key of the token.
fn libp11_warning(session: &Session) -> Result<Option<String>, CliError> {
    let list_error = |error| library_error("can't list the keys", &error, LOG_ADVICE);
    let keys = session.find_objects(&[Attribute::Class(ObjectClass::PRIVATE_KEY)]);
    let supported = [KeyType::RSA, KeyType::EC].map(Attribute::KeyType);
    let mut labels = Vec::new();
    for key in keys.map_err(list_error)? {
        let attributes = session
            .get_attributes(key, &[AttributeType::KeyType, AttributeType::Label])
            .map_err(list_error)?;
        if !supported.iter().any(|kind| attributes.contains(kind)) {
            labels.extend(attributes.iter().filter_map(parse_label));
        }
    }
    if labels.is_empty() {
        return Ok(None);
    }
    labels.sort();
    Ok(Some(format!(
        "OpenSSL's engine (libp11 0.4.12) finds no key on this token, because these are neither \
         RSA nor EC keys: {}. Other programs and OpenSSL's provider are not affected",
        labels.join(", ")
    )))
}

fn parse_label(attribute: &Attribute) -> Option<String> {
    match attribute {
        Attribute::Label(label) => Some(format!("{:?}", String::from_utf8_lossy(label))),
        _ => None,
    }
}

/// Returns a key's label and its mechanism for TLS handshakes, or `None` for unsupported key types.
fn signing_mechanism(
    session: &Session,
    key: ObjectHandle,
) -> Result<Option<(String, Mechanism<'static>)>, CliError> {
    let attributes = session
        .get_attributes(
            key,
            &[AttributeType::Label, AttributeType::KeyType, AttributeType::EcParams],
        )
        .map_err(|error| library_error("can't read a key's attributes", &error, LOG_ADVICE))?;
    let has_type = |kind| attributes.contains(&Attribute::KeyType(kind));
    let mechanism = if has_type(KeyType::RSA) {
        Mechanism::Sha256RsaPkcsPss(PkcsPssParams {
            hash_alg: MechanismType::SHA256,
            mgf: PkcsMgfType::MGF1_SHA256,
            s_len: 32.into(),
        })
    } else if has_type(KeyType::EC) {
        let parameters = attributes.iter().find_map(|attribute| match attribute {
            Attribute::EcParams(parameters) => Some(&parameters[..]),
            _ => None,
        });
        let curve = parameters.and_then(|name| Reader::new(name).take(OBJECT_IDENTIFIER).ok());
        match curve {
            Some(SECP256R1) => Mechanism::EcdsaSha256,
            Some(SECP384R1) => Mechanism::EcdsaSha384,
            Some(SECP521R1) => Mechanism::EcdsaSha512,
            _ => return Ok(None),
        }
    } else {
        return Ok(None);
    };
    let label = attributes.iter().find_map(parse_label).unwrap_or_default();
    Ok(Some((label, mechanism)))
}

/// Returns a dummy TLS 1.3 CertificateVerify message (RFC 8446, section 4.4.3), because tls-server
/// keys don't sign arbitrary data.
fn dummy_handshake() -> Vec<u8> {
    [&[b' '; 64][..], b"TLS 1.3, server CertificateVerify\0", &[0; 32]].concat()
}

/// Verifies with the public key that has the same id.
fn verify(
    session: &Session,
    key: ObjectHandle,
    mechanism: &Mechanism<'_>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), LibraryError> {
    let mut template = session.get_attributes(key, &[AttributeType::Id])?;
    template.push(Attribute::Class(ObjectClass::PUBLIC_KEY));
    let public = session.find_objects(&template)?;
    let public = *public.first().ok_or(LibraryError::NotSupported)?;
    session.verify(mechanism, public, message, signature)
}

fn library_error(context: &str, error: &LibraryError, advice: &'static str) -> CliError {
    let reason = match error {
        // cryptoki's description of a return code is long and rarely matches the cause.
        LibraryError::Pkcs11(code, function) => format!("C_{function:?} returned {code:?}"),
        other => other.to_string(),
    };
    check_error(format!("{context}: {reason}"), advice)
}

fn check_error(problem: String, advice: &'static str) -> CliError {
    CliError::Pkcs11 { problem, advice }
}
