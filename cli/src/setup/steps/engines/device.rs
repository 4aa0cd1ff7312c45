//! Configures a new device for `hsm setup --device` and `hsm device add`. See `docs/devices.md`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::Deserialize;
use toml::{Table, Value};
use zeroize::Zeroizing;

use super::link::{CONFIGURATION_DIRECTORY, Link, STATE_DIRECTORY, messages};
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::program::{output_with_input, run};
use crate::setup::host::trust::{Kind, Owners};
use crate::{file, password};

/// The token that `tpm` stands for.
const TPM_URI: &str = "pkcs11:token=hsm-proxy?module-name=tpm2_pkcs11";

/// The kernel's resource manager, which the link uses unless `TCTI_VARIABLE` is set.
const TPM_DEVICE: &str = "/dev/tpmrm0";
const TCTI_VARIABLE: &str = "TPM2_PKCS11_TCTI";

const CREDENTIALS_VARIABLE: &str = "AWS_SHARED_CREDENTIALS_FILE";

/// Variables of the AWS SDKs whose values are secrets.
const SECRET_VARIABLES: [&str; 2] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];

/// The maximum length of a PIN or credentials file, in bytes.
const MAX_SECRET_LEN: usize = 64 * 1024;

/// A device as the operator has described it.
pub(crate) struct NewDevice {
    kind: DeviceKind,
    uri: String,
    environment: BTreeMap<String, String>,
    pin_file: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DeviceKind {
    Pkcs11,
    Tpm,
    AwsKms,
}

impl NewDevice {
    /// Checks the options, as far as that is possible without the link. Errors don't quote them,
    /// because they may contain a secret by mistake.
    pub(crate) fn new(
        uri: &str,
        variables: &[Variable],
        pin_file: Option<&Path>,
    ) -> Result<Self, CliError> {
        let usage = |problem: &str| Err(CliError::Usage(problem.to_owned()));
        let lowercase = uri.to_ascii_lowercase();
        let (kind, uri) = match lowercase.split_once(':') {
            None if lowercase == "tpm" => (DeviceKind::Tpm, TPM_URI),
            Some(("pkcs11", _)) => (DeviceKind::Pkcs11, uri),
            Some(("aws-kms", _)) => (DeviceKind::AwsKms, uri),
            _ => {
                return usage(
                    "a device is 'pkcs11:token=LABEL?module-path=LIBRARY', tpm or aws-kms:REGION",
                );
            }
        };
        if lowercase.contains("pin-value=") {
            return usage(
                "the URI must not contain pin-value, which other users can see: remove it, and \
                 type the PIN when asked, or use --pin-file",
            );
        }
        let environment =
            variables.iter().map(|Variable(name, value)| (name.clone(), value.clone()));
        let device = Self {
            kind,
            uri: uri.to_owned(),
            environment: environment.collect(),
            pin_file: pin_file.map(Path::to_owned),
        };
        if pin_file.is_some() && !device.needs_pin() {
            return usage(
                "--pin-file can't be combined with aws-kms, or with pin-source in the URI",
            );
        }
        if SECRET_VARIABLES.iter().any(|name| device.environment.contains_key(*name)) {
            return usage(
                "other users can see these variables: put the AWS credentials into a file, and \
                 name it in AWS_SHARED_CREDENTIALS_FILE",
            );
        }
        Ok(device)
    }

    /// Ensures that the link has a configuration for this device. A new one is installed only if
    /// the device signs with it. Returns the measured signatures per second, if there are any.
    pub(crate) fn ensure(
        &self,
        link: &Link,
        sockets: Option<&Path>,
        context: &Context,
    ) -> Result<Option<f64>, CliError> {
        let path = link.configuration();
        let text = self.configuration(link, sockets);
        if files::exists(&path) {
            self.compare(&path)?;
            context.kept(path.display());
            return Ok(None);
        }
        if self.kind == DeviceKind::Tpm {
            check_tpm_is_unused(Path::new(CONFIGURATION_DIRECTORY))?;
        }
        if self.kind == DeviceKind::Tpm && !self.environment.contains_key(TCTI_VARIABLE) {
            grant_tpm_access(link, context)?;
        }
        self.ensure_secrets(link, context)?;
        let draft = link.file("toml.new");
        Owners::operators().check(&draft, Kind::File)?;
        files::create_parent(&draft)?;
        file::write(&draft, text.as_bytes(), files::PUBLIC, true)?;
        let rate = self.test(link, &draft, context).inspect_err(|_| {
            // A leftover draft is harmless, because the next run replaces it.
            let _ = std::fs::remove_file(&draft);
        })?;
        files::rename(&draft, &path)?;
        context.created(path.display());
        Ok(rate)
    }

    fn needs_pin(&self) -> bool {
        self.kind != DeviceKind::AwsKms && !self.uri.to_ascii_lowercase().contains("pin-source=")
    }

    /// Fails if an existing configuration is for another device.
    fn compare(&self, path: &Path) -> Result<(), CliError> {
        if configured_uri(path)?.as_ref() == Some(&self.uri) {
            return Ok(());
        }
        Err(CliError::setup(
            CliError::WRITE,
            format!("{} has another URI, and was left alone", path.display()),
            "if it is the same device, edit that file; add another one under a new name with hsm \
             device add",
        ))
    }

    /// Stores the PIN or the AWS credentials where only the link can read them.
    ///
    /// A stored PIN is never replaced. Otherwise a script that repeats this command would present
    /// a wrong PIN each time, until the device locks.
    fn ensure_secrets(&self, link: &Link, context: &Context) -> Result<(), CliError> {
        let read =
            |path: &Path| file::read_secret(files::trusted(path, Kind::Secret)?, MAX_SECRET_LEN);
        let store = |extension, content: &dyn Fn() -> Result<Zeroizing<Vec<u8>>, CliError>| {
            let path = link.file(extension);
            files::ensure_owned_by(link.account.owners(), &path, files::PRIVATE, context, content)?;
            link.account.chown_from_root(&path, Kind::Secret)
        };
        if self.kind == DeviceKind::AwsKms {
            let Some(path) = self.environment.get(CREDENTIALS_VARIABLE) else { return Ok(()) };
            return store("credentials", &|| read(Path::new(path)));
        }
        if !self.needs_pin() {
            return Ok(());
        }
        store("pin", &|| match &self.pin_file {
            Some(path) => read(path),
            None if self.kind == DeviceKind::Tpm => {
                Ok(Zeroizing::new(files::random_secret()?.as_bytes().to_vec()))
            }
            None => prompt_pin(link),
        })
    }

    fn configuration(&self, link: &Link, sockets: Option<&Path>) -> String {
        let path = |path: &Path| Value::from(path.display().to_string());
        let mut settings = Table::new();
        settings.insert("name".into(), link.name.as_str().into());
        settings.insert("uri".into(), self.uri.as_str().into());
        if self.needs_pin() {
            settings.insert("pin-file".into(), path(&link.file("pin")));
        }
        if let Some(sockets) = sockets {
            settings.insert("socket-dir".into(), path(sockets));
        }
        let mut table = Table::new();
        if self.kind == DeviceKind::Tpm {
            table.insert("TPM2_PKCS11_STORE".into(), STATE_DIRECTORY.into());
            table.insert("TPM2_PKCS11_BACKEND".into(), "esysdb".into());
        }
        for (name, value) in &self.environment {
            table.insert(name.clone(), value.as_str().into());
        }
        if self.kind == DeviceKind::AwsKms && table.contains_key(CREDENTIALS_VARIABLE) {
            table.insert(CREDENTIALS_VARIABLE.into(), path(&link.file("credentials")));
        }
        if !table.is_empty() {
            settings.insert("env".into(), table.into());
        }
        format!("{}{settings}", files::reference_comment("link-settings.md"))
    }

    /// Creates the TPM's token, and has the link sign with the configuration `draft`.
    fn test(&self, link: &Link, draft: &Path, context: &Context) -> Result<Option<f64>, CliError> {
        let advice = self.advice(link);
        if self.kind == DeviceKind::Tpm {
            run(&mut link.command("init-token", draft), &advice)?;
        }
        let mut check = link.command("check", draft);
        let output = output_with_input(check.args(["--json", "--seconds=1"]), &[])?;
        let result = serde_json::from_slice::<CheckResult>(&output.stdout).unwrap_or_default();
        if !output.status.success() {
            let mut problem = format!("device {} does not work:", link.name);
            let keys = result.keys.iter().filter_map(CheckedKey::problem);
            for line in keys.chain([messages(&output)]).filter(|line| !line.is_empty()) {
                problem += &format!("\n{line}");
            }
            return Err(CliError::setup(CliError::REFUSED, problem, advice));
        }
        let rate = result.rate.filter(|rate| *rate > 0.0);
        if let Some(rate) = rate {
            context.note(format_args!(
                "device {} makes {rate:.0} signatures a second; each full handshake needs one",
                link.name
            ));
        }
        Ok(rate)
    }

    fn advice(&self, link: &Link) -> String {
        let [pin, credentials] = ["pin", "credentials"].map(|extension| link.file(extension));
        match self.kind {
            DeviceKind::Tpm => "see docs/device-tpm.md, and run this command again".to_owned(),
            DeviceKind::AwsKms if files::exists(&credentials) => format!(
                "see docs/device-aws-kms.md; the link reads the credentials from {}",
                credentials.display()
            ),
            DeviceKind::AwsKms => "see docs/device-aws-kms.md".to_owned(),
            DeviceKind::Pkcs11 if self.needs_pin() => format!(
                "see docs/device-pkcs11.md. If the PIN was wrong, remove {} before you run this \
                 command again; a few wrong PINs lock most devices",
                pin.display()
            ),
            DeviceKind::Pkcs11 => "see docs/device-pkcs11.md".to_owned(),
        }
    }
}

/// An environment variable for the vendor's library.
#[derive(Clone)]
pub(crate) struct Variable(String, String);

impl FromStr for Variable {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        };
        match text.split_once('=') {
            Some((name, value)) if is_name(name) => Ok(Self(name.to_owned(), value.to_owned())),
            _ => Err("expected NAME=VALUE"),
        }
    }
}

/// The parts of the report of `hsm-device-link check --json` that setup uses.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CheckResult {
    rate: Option<f64>,
    keys: Vec<CheckedKey>,
}

#[derive(Deserialize)]
struct CheckedKey {
    algorithm: Option<String>,
    error: Option<String>,
}

impl CheckedKey {
    fn problem(&self) -> Option<String> {
        let algorithm = self.algorithm.as_deref().unwrap_or("key");
        Some(keycore_files::printable(&format!("{algorithm}: {}", self.error.as_ref()?)))
    }
}

fn prompt_pin(link: &Link) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let question = format!("PIN of device {} (CloudHSM: USER:PASSWORD): ", link.name);
    let not_empty = |pin: &keycore_wire::Secret| match pin.expose() {
        [] => Err(CliError::Usage(
            "the PIN is empty; for a token with its own keypad, give an empty --pin-file"
                .to_owned(),
        )),
        _ => Ok(()),
    };
    // Ask twice, because a typo would count towards the device's lockout.
    match password::prompt_twice(&question, "PINs", not_empty) {
        Ok(pin) => Ok(Zeroizing::new(pin.expose().to_vec())),
        Err(CliError::NotLoggedIn { .. }) => Err(CliError::Usage(
            "there is no terminal to prompt for the PIN: give --pin-file".to_owned(),
        )),
        Err(error) => Err(error),
    }
}

fn configured_uri(path: &Path) -> Result<Option<String>, CliError> {
    #[derive(Deserialize)]
    struct Existing {
        uri: Option<String>,
    }

    Ok(files::read_toml::<Existing>(path)?.uri)
}

/// Fails if a device in `directory` has the TPM's token. A new device would get another random PIN,
/// which the TPM would count as a wrong one.
fn check_tpm_is_unused(directory: &Path) -> Result<(), CliError> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths = entries.map(|entry| entry.path());
    let user = paths.find(|path| {
        path.extension().is_some_and(|extension| extension == "toml")
            && configured_uri(path).is_ok_and(|uri| uri.as_deref() == Some(TPM_URI))
    });
    user.map_or(Ok(()), |path| {
        Err(CliError::setup(
            CliError::REFUSED,
            format!("the TPM is already a device on this machine: see {}", path.display()),
            "use that device; several users can be bound to it",
        ))
    })
}

/// Adds the link's user to the group that may use the TPM, which is usually `tss`.
fn grant_tpm_access(link: &Link, context: &Context) -> Result<(), CliError> {
    let metadata = std::fs::metadata(TPM_DEVICE).map_err(|error| {
        CliError::setup(
            CliError::READ,
            format!("can't find a TPM 2.0 at {TPM_DEVICE}: {error}"),
            "enable it in the firmware, or in the settings of the virtual machine",
        )
    })?;
    if metadata.gid() == 0 || metadata.mode() & 0o060 != 0o060 {
        return Err(CliError::setup(
            CliError::PERMISSION,
            format!("no group of its own may use {TPM_DEVICE}"),
            "install the udev rules that give it to the group tss (Debian: tpm-udev; RHEL: \
             tpm2-tss)",
        ));
    }
    link.account.join_group(metadata.gid(), context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_options_are_rejected_without_quoting_secrets() {
        let pin_file = Some(Path::new("/pin"));
        for (uri, variable, pin_file, expected) in [
            ("/usr/lib/libsofthsm2.so", None, None, "a device is"),
            ("tpm:hunter2", None, None, "a device is"),
            ("pkcs11:?module-name=a&PIN-value=hunter2", None, None, "must not contain pin-value"),
            ("pkcs11:?module-name=a&pin-source=/a", None, pin_file, "can't be combined"),
            ("aws-kms:eu-west-1", None, pin_file, "can't be combined"),
            ("aws-kms:eu-west-1", Some("AWS_SECRET_ACCESS_KEY=hunter2"), None, "into a file"),
        ] {
            let variables: Vec<Variable> =
                variable.iter().map(|text| text.parse().unwrap()).collect();
            let message = NewDevice::new(uri, &variables, pin_file).err().unwrap().text();
            assert!(message.contains(expected) && !message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn a_variable_is_split_at_the_first_equals_sign() {
        let Variable(name, value) = "ADDRESS=unix:path=/a".parse().unwrap();
        assert_eq!((&*name, &*value), ("ADDRESS", "unix:path=/a"));
        for text in ["A", "=a", "A B=c"] {
            assert!(text.parse::<Variable>().is_err(), "{text}");
        }
    }
}
