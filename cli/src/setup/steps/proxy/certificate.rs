//! Section 4 of `docs/operations.md`: the site's key and its certificate.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use hsm_certs::{
    AlternativeName, CaProfile, Certificate, Days, DnsName, Issuer, RemoteKey, ServerNames,
    ServerProfile, Validity, root_ca,
};
use keycore_client::Error;
use keycore_wire::{
    Attributes, FindKey, GenerateKey, ImportKey, KeyAlgorithm, KeyInfo, KeyLabel, KeySelector,
    KeyTemplate, PlainKey, RefusalCode, Secret, SpkiSha256,
};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use time::OffsetDateTime;

use super::STATE_DIRECTORY;
use crate::account::Account;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::service::PROXY_CONFIGURATION;
use crate::setup::host::trust::Kind;
use crate::setup::steps::answers::site::{
    Answers, CA_FILE, CertificateFiles, NO_IMPORT_INTO_DEVICE, site_name,
};
use crate::setup::steps::certificates::handshake;
use crate::setup::steps::cluster::{Cluster, PasswordUser, Session};
use crate::{cert, file, private_key};

const CA_KEY: &str = "site-ca";
const CA_DAYS: u32 = 3650;
const SITE_DAYS: u32 = 365;

/// The maximum length of a certificate file, in bytes.
const MAX_FILE_LEN: usize = 256 * 1024;

/// Checks the certificate and key files that [`ensure`] will import.
pub(crate) fn check_files(answers: &Answers) -> Result<(), CliError> {
    let advice = answers.advice();
    for CertificateFiles { certificate, key, hosts, copy, .. } in answers.certificate_files() {
        // A pipe can be read only once.
        if files::exists(&copy) || files::is_inherited_descriptor(certificate) {
            continue;
        }
        let chain = read_site_chain(certificate, hosts, Some(&advice))?;
        // The key file may be missing if the engines already have the key.
        if let Some(key) = key.filter(|key| key.exists() && !files::is_inherited_descriptor(key)) {
            read_site_key(key, &chain, certificate, Some(&advice))?;
        }
    }
    Ok(())
}

/// Ensures that the site has a key and a certificate. With ACME, the proxy creates both itself.
pub(crate) fn ensure(
    cluster: &Cluster<'_>,
    proxy_account: &Account,
    answers: &Answers,
    ca_password: Option<Secret>,
    context: &Context,
) -> Result<(), CliError> {
    for files in answers.certificate_files() {
        if files.is_interim {
            ensure_interim(cluster, proxy_account, &files, &answers.advice(), context)?;
        } else {
            ensure_imported(cluster, &files, &answers.advice(), context)?;
        }
    }
    if let Some(ca) = PasswordUser::ca(answers) {
        let path = answers.certificate_path();
        files::ensure(&path, files::PUBLIC, context, || {
            issue(cluster, answers, &ca, ca_password.map_or_else(|| ca.password(), Ok)?)
        })?;
        warn_if_key_may_have_a_copy(cluster, &path)?;
    }
    Ok(())
}

/// Ensures that the engines have the key of an existing certificate, and the proxy a copy of it.
fn ensure_imported(
    cluster: &Cluster<'_>,
    CertificateFiles { certificate, key, hosts, copy, .. }: &CertificateFiles<'_>,
    advice: &str,
    context: &Context,
) -> Result<(), CliError> {
    let path = copy.as_path();
    let has_copy = files::exists(path);
    let source = if has_copy { path } else { *certificate };
    let chain = import(cluster, hosts, source, *key, advice)?;
    files::ensure(path, files::PUBLIC, context, || Ok(chain.chain_pem()))?;
    // An earlier run may have failed after making the copy.
    if !has_copy || !files::exists(Path::new(PROXY_CONFIGURATION)) {
        context.warn(format_args!(
            "{} is a copy, which renewals of {} don't update: install the hook under \
                 \"certbot\" in docs/tls.md, or remove the copy and rerun hsm setup each time. \
                 certbot --nginx and --standalone can't renew while the proxy listens on port 80",
            path.display(),
            certificate.display()
        ));
    }
    if read_chain(certificate).is_ok_and(|given| given.der() != chain.der()) {
        let given = certificate.display();
        let path = path.display();
        context.warn(format_args!(
            "{given} contains a different certificate: remove {path} to use it"
        ));
    }
    if let Some(key) = key.filter(|key| key.exists()) {
        let key = key.display();
        context.warn(format_args!("destroy {key} and its copies when nothing else needs them"));
    }
    Ok(())
}

/// Like [`ensure_imported`], for a copy in the proxy's own directory, where root must not write.
fn ensure_interim(
    cluster: &Cluster<'_>,
    proxy_account: &Account,
    CertificateFiles { certificate, key, hosts, copy, .. }: &CertificateFiles<'_>,
    advice: &str,
    context: &Context,
) -> Result<(), CliError> {
    if files::exists(copy) {
        context.kept(copy.display());
        return Ok(());
    }
    let pem = import(cluster, hosts, certificate, *key, advice)?.chain_pem();
    proxy_account.ensure_directory(Path::new(STATE_DIRECTORY), 0o750)?;
    proxy_account.impersonate(|| {
        files::create_parent(copy)?;
        file::write(copy, pem.as_bytes(), files::PUBLIC, false)
    })?;
    context.created(copy.display());
    Ok(())
}

/// Warns if an existing certificate is for a key that may have a copy outside the engines.
fn warn_if_key_may_have_a_copy(cluster: &Cluster<'_>, path: &Path) -> Result<(), CliError> {
    // `hsm-proxy check` reports a file that can't be used.
    let Some(public) = read_chain(path).ok().and_then(|chain| chain.public_key().ok()) else {
        return Ok(());
    };
    let selector = KeySelector::SpkiSha256(SpkiSha256(sha256(&public.spki())));
    let key = cluster.as_proxy(|session| find(session, selector))?;
    if let Some(Err(failure)) = key.as_ref().map(cert::require_never_exported) {
        cluster.context.warn(format_args!("{}: {failure}", path.display()));
    }
    Ok(())
}

/// Issues the site's certificate from the private CA. Returns the chain in PEM.
fn issue(
    cluster: &Cluster<'_>,
    answers: &Answers,
    ca: &PasswordUser<'_>,
    password: Secret,
) -> Result<String, CliError> {
    let context = cluster.context;
    let site_key = cluster.as_proxy(|session| {
        let key = ensure_key(session, &site_name(&answers.hosts), Attributes::TLS_SERVER, context)?;
        // Anybody who had the proxy's login could have put a key under this label.
        cert::require_never_exported(key.info())?;
        Ok(key.subject())
    })?;
    let names = ServerNames::new(answers.hosts.iter().cloned().map(AlternativeName::Dns));
    let profile = ServerProfile::new(names.map_err(hsm_certs::Error::from)?, valid_for(SITE_DAYS)?);
    cluster.as_password_user(ca, password, |session| {
        let key = ensure_key(session, CA_KEY, Attributes::SIGN, context)?;
        let path = Path::new(CA_FILE);
        files::ensure(path, files::PUBLIC, context, || Ok(create_ca(&key)?.pem()))?;
        context.warn(format_args!("clients need {CA_FILE} to trust the site"));
        let issuer = cert::read(files::trusted(path, Kind::File)?, |pem| Issuer::new(pem, &key))?;
        if let Some(warning) = cert::guard_own_key(session, issuer.certificate()) {
            context.warn(format_args!("{warning}"));
        }
        let issued = issuer.issue(&site_key, &profile)?;
        if let Some(warning) = cert::Registry::new(issuer.certificate())?.record(session, &issued) {
            context.warn(format_args!("{warning}"));
        }
        Ok(issued.chain_pem())
    })
}

fn create_ca(key: &RemoteKey<'_>) -> Result<Certificate, hsm_certs::Error> {
    // A client may trust the CAs of several machines, so each needs a unique name.
    let name = format!("hsm-proxy CA {}", key.info().id).parse()?;
    root_ca(key, &CaProfile { path_length: Some(0), ..CaProfile::new(name, valid_for(CA_DAYS)?) })
}

pub(crate) fn valid_for(days: u32) -> Result<Validity, hsm_certs::Error> {
    Ok(Validity::starting(OffsetDateTime::now_utc(), Days::new(days)?))
}

/// Finds the user's key with this name, or generates one: P-384, or P-256 if a device lacks that.
pub(crate) fn ensure_key<'a>(
    session: &'a Session,
    name: &str,
    usage: Attributes,
    context: &Context,
) -> Result<RemoteKey<'a>, CliError> {
    match ensure_key_of(hsm_certs::DEFAULT_KEY_ALGORITHM, session, name, usage, context) {
        Err(CliError::Engine(refusal)) if hsm_certs::is_key_type_refused(&refusal) => {
            let algorithm = hsm_certs::FALLBACK_KEY_ALGORITHM;
            let key = ensure_key_of(algorithm, session, name, usage, context)?;
            context.warn(format_args!(
                "key {} is P-256, which is no longer recommended, because P-384 failed: {refusal}",
                key.info().label
            ));
            Ok(key)
        }
        outcome => outcome,
    }
}

/// Like [`ensure_key`], with another algorithm for a new key.
pub(crate) fn ensure_key_of<'a>(
    algorithm: KeyAlgorithm,
    session: &'a Session,
    name: &str,
    usage: Attributes,
    context: &Context,
) -> Result<RemoteKey<'a>, CliError> {
    let label = label(name);
    if find(session, KeySelector::Label(label.clone()))?.is_some() {
        context.kept(format_args!("key {label}"));
    } else {
        let outcome = session.borrow_mut().call(&GenerateKey {
            idempotency_key: idempotency_key()?,
            algorithm,
            template: KeyTemplate::new(label.clone(), usage),
        });
        context.record_creation(RefusalCode::AlreadyExists, outcome, format!("key {label}"))?;
    }
    Ok(RemoteKey::load(session, KeySelector::Label(label))?)
}

/// Imports a certificate's key. The key file is not needed if the engines already have the key.
fn import(
    cluster: &Cluster<'_>,
    hosts: &[DnsName],
    certificate: &Path,
    key: Option<&Path>,
    advice: &str,
) -> Result<Certificate, CliError> {
    let chain = read_site_chain(certificate, hosts, Some(advice))?;
    let spki = chain.public_key()?.spki();
    let hash = SpkiSha256(sha256(&spki));
    if let Some(existing) =
        cluster.as_proxy(|session| find(session, KeySelector::SpkiSha256(hash)))?
    {
        cluster.context.kept(format_args!("key {}", existing.label));
        return Ok(chain);
    }
    let Some(key) = key else {
        let problem =
            format!("the user {} has no key for it, so `key-file` is needed", cluster.proxy_user);
        return Err(invalid(certificate, problem, Some(advice)));
    };
    let pkcs8 = read_site_key(key, &chain, certificate, Some(advice))?;
    // A renewed certificate may have another key, which needs another label.
    let label = label(&format!("{}-{}", site_name(hosts), short_hash(&spki)));
    let request = ImportKey {
        idempotency_key: idempotency_key()?,
        template: KeyTemplate::new(label.clone(), Attributes::TLS_SERVER),
        key: PlainKey::Pkcs8(pkcs8),
    };
    let outcome = match cluster.as_proxy(|session| Ok(session.borrow_mut().call(&request)))? {
        // A web machine learns only now that the key machine has a device.
        Err(Error::Refused(refusal)) if refusal.code == RefusalCode::PermissionDenied => {
            let error = Error::Refused(refusal);
            return Err(CliError::Advised { error, advice: NO_IMPORT_INTO_DEVICE.into() });
        }
        outcome => outcome,
    };
    let what = format!("key {label}, from {}", key.display());
    cluster.context.record_creation(RefusalCode::AlreadyExists, outcome, what)?;
    Ok(chain)
}

/// Reads a chain that must be valid for all `hosts`. `advice` is added to errors about its content.
pub(crate) fn read_site_chain(
    path: &Path,
    hosts: &[DnsName],
    advice: Option<&str>,
) -> Result<Certificate, CliError> {
    let chain = read_chain(path).map_err(|error| with_advice(error, advice))?;
    match hosts.iter().find(|host| !handshake::is_valid_for(chain.der(), host)) {
        Some(host) => {
            Err(invalid(path, format!("its first certificate is not for {host}"), advice))
        }
        None => Ok(chain),
    }
}

/// Reads the private key of `chain`, which is from the file `certificate`. Returns it as PKCS#8.
pub(crate) fn read_site_key(
    path: &Path,
    chain: &Certificate,
    certificate: &Path,
    advice: Option<&str>,
) -> Result<Secret, CliError> {
    let pkcs8 = private_key::read(files::trusted(path, Kind::File)?)
        .map_err(|error| with_advice(error, advice))?;
    let spki = chain.public_key()?.spki();
    // If rustls can't parse the key, the engine reports the problem.
    if let Ok(parsed) = any_supported_type(&PrivateKeyDer::Pkcs8(pkcs8.expose().into()))
        && parsed.public_key().is_some_and(|public| *public != *spki)
    {
        return Err(invalid(
            path,
            format!("it is not the key of {}", certificate.display()),
            advice,
        ));
    }
    Ok(pkcs8)
}

fn invalid(path: &Path, problem: String, advice: Option<&str>) -> CliError {
    CliError::Content { path: path.to_owned(), problem, advice: advice.map(str::to_owned) }
}

/// Appends `more` to the advice of an error about a file's content.
fn with_advice(mut error: CliError, more: Option<&str>) -> CliError {
    if let (CliError::Content { advice, .. }, Some(more)) = (&mut error, more) {
        let own = advice.take().map(|own| own + "; ").unwrap_or_default();
        *advice = Some(own + more);
    }
    error
}

/// Reads the certificates of a file that may hold the private key, too.
pub(crate) fn read_chain(path: &Path) -> Result<Certificate, CliError> {
    let content = file::read_secret(files::trusted(path, Kind::File)?, MAX_FILE_LEN)?;
    Certificate::from_pem(&content).map_err(|error| invalid(path, error.to_string(), None))
}

fn find(session: &Session, key: KeySelector) -> Result<Option<KeyInfo>, CliError> {
    match session.borrow_mut().call(&FindKey { key }).map_err(CliError::from) {
        Err(failure) if failure.is_refusal(RefusalCode::NotFound) => Ok(None),
        existing => existing.map(Some),
    }
}

/// Converts a DNS name to a label. A name over 64 characters is truncated and gets a hash suffix.
fn label(name: &str) -> KeyLabel {
    name.parse()
        .or_else(|_| format!("{name:.55}-{}", short_hash(name.as_bytes())).parse())
        .expect("DNS names are printable ASCII")
}

fn short_hash(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&sha256(bytes)[..4])
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_get_distinct_labels() {
        assert_eq!(label("www.example.org").as_str(), "www.example.org");
        let long = "a.".repeat(100);
        assert_ne!(label(&format!("{long}org")), label(&format!("{long}net")));
    }
}
