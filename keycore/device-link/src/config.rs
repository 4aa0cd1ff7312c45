//! The configuration file: TOML with keys in kebab-case. Unknown keys are refused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use keycore_files::{LoadError, TomlError, whole_number};
use keycore_link::device::MAX_SESSIONS;
use keycore_service::log::LogFormat;
use keycore_wire::{DeviceName, InvalidName};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::kms::{self, EnvironmentError};
use crate::pin::PinRecords;
use crate::protocol::Settings;
use crate::uri::{DeviceUri, UriError};

/// The variable that tells tpm2-pkcs11 how to reach the TPM.
const TPM_INTERFACE: &str = "TPM2_PKCS11_TCTI";

const MIN_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of one device. `device.sample.toml` describes them.
#[derive(Clone)]
pub(crate) struct Config {
    pub(crate) name: DeviceName,
    pub(crate) uri: DeviceUri,
    pub(crate) socket_dir: PathBuf,
    /// The engines' user; `None` for the owner of `socket_dir`.
    pub(crate) engine_uid: Option<u32>,
    pub(crate) timeouts: Timeouts,
    /// The limit of the child's resident memory, in bytes.
    pub(crate) max_memory: u64,
    /// The child's environment variables.
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) child: Settings,
    /// The wrapped unseal secret. The file need not exist.
    pub(crate) unseal_file: PathBuf,
    /// The program that prints the key of `unseal_file`, and its arguments; empty if there is none.
    pub(crate) unwrap_program: Vec<String>,
    pub(crate) log: String,
    pub(crate) log_format: LogFormat,
}

impl Config {
    /// Reads a configuration file. Opens none of the files that it names.
    pub(crate) fn load(path: &Path) -> Result<Self, LoadError<ConfigError>> {
        let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
        keycore_files::load_config(path, |text| Self::parse(text, path, variable))
    }

    /// Returns whether the device's keys exist only on this machine.
    pub(crate) fn is_machine_bound(&self) -> bool {
        is_tpm(&self.uri)
    }

    /// `variable` looks up what systemd or a container platform passes in the environment.
    fn parse(
        text: &str,
        path: &Path,
        variable: impl Fn(&str) -> Option<PathBuf>,
    ) -> Result<Self, ConfigError> {
        let file: File =
            toml::from_str(text).map_err(|error| TomlError::new::<File>(text, &error))?;
        let uri_text = file.uri.ok_or(ConfigError::NoUri)?;
        let uri = uri_text.parse()?;
        let name = match file.name {
            Some(name) => name,
            None => path.file_stem().unwrap_or_default().to_string_lossy().parse()?,
        };
        match file.unwrap_program.first() {
            Some(program) if !program.starts_with('/') => return Err(ConfigError::UnwrapProgram),
            None if uri == DeviceUri::None => return Err(ConfigError::UnwrapProgram),
            _ => {}
        }
        let resolve = |relative: PathBuf| path.parent().unwrap_or(path).join(relative);
        let pin_source = match &uri {
            DeviceUri::Pkcs11(uri) => uri.pin_source.clone(),
            DeviceUri::AwsKms { .. } | DeviceUri::None => None,
        };
        let credential = variable("CREDENTIALS_DIRECTORY").map(|directory| directory.join("pin"));
        let pin_file = file.pin_file.map(resolve).or(pin_source);
        let state_dir = file.state_dir.map(resolve).or_else(|| variable("STATE_DIRECTORY"));
        let state_dir = state_dir.unwrap_or_else(|| "/var/lib/hsm-device-link".into());
        Ok(Self {
            socket_dir: resolve(file.socket_dir),
            engine_uid: file.engine_uid,
            timeouts: Timeouts {
                call: file.call_timeout,
                max_wait: file.max_wait,
                restart_wait: file.restart_wait,
                start: file.start_timeout,
                generate: file.generate_timeout,
                probe_interval: file.probe_interval,
            },
            max_memory: file.max_memory_mib << 20,
            env: environment(file.env, &uri, &variable)?,
            child: Settings {
                uri: uri_text,
                pin_file: pin_file.or(credential.filter(|path| path.exists())),
                last_good_login: None,
                pin_records: PinRecords::new(&state_dir, &name),
                sessions: file.sessions,
                session_retry_interval: file.probe_interval,
                exit_timeout: (file.call_timeout / 2).max(MIN_EXIT_TIMEOUT),
                generate_timeout: file.generate_timeout,
                search_timeout: file.start_timeout,
                creates_token: false,
            },
            unseal_file: file.unseal_file.map_or_else(|| path.with_extension("unseal"), resolve),
            unwrap_program: file.unwrap_program,
            log: file.log,
            log_format: file.log_format,
            name,
            uri,
        })
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// For one signature in the device.
    pub(crate) call: Duration,
    /// For a signature's turn.
    pub(crate) max_wait: Duration,
    /// For a new child, before requests are refused.
    pub(crate) restart_wait: Duration,
    /// For loading the library and logging in, and for calls that neither sign nor generate.
    pub(crate) start: Duration,
    pub(crate) generate: Duration,
    pub(crate) probe_interval: Duration,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error(transparent)]
    Toml(#[from] TomlError),
    #[error("`uri` is missing: set it to a PKCS#11 URI, or to \"aws-kms:REGION\"")]
    NoUri,
    #[error("`uri`: {0}")]
    Uri(#[from] UriError),
    #[error("set `name`, because the file's name is not a valid default: {0}")]
    Name(#[from] InvalidName),
    #[error("[env]: {0:?} is not a valid variable: it has no name, `=` in its name, or a NUL")]
    Variable(String),
    #[error(
        "[env]: {TPM_INTERFACE} bypasses the kernel's resource manager, without which a TPM runs \
         out of space for keys and sessions: use \"device:/dev/tpmrm0\""
    )]
    NoResourceManager,
    #[error("[env]: {0}")]
    Aws(#[from] EnvironmentError),
    #[error("`unwrap-program` must be an array with a program's absolute path and its arguments")]
    UnwrapProgram,
}

/// The content of the file, with defaults for missing keys.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct File {
    name: Option<DeviceName>,
    /// Parsed later, because errors of the TOML parser may quote the value, and so a PIN.
    uri: Option<String>,
    pin_file: Option<PathBuf>,
    socket_dir: PathBuf,
    engine_uid: Option<u32>,
    state_dir: Option<PathBuf>,
    #[serde(deserialize_with = "whole_number::<1, { MAX_SESSIONS as usize }, _, _>")]
    sessions: u16,
    #[serde(deserialize_with = "duration::<100, 60_000, _>")]
    call_timeout: Duration,
    #[serde(deserialize_with = "duration::<10, 60_000, _>")]
    max_wait: Duration,
    #[serde(deserialize_with = "duration::<0, 60_000, _>")]
    restart_wait: Duration,
    #[serde(deserialize_with = "duration::<100, 240_000, _>")]
    start_timeout: Duration,
    #[serde(deserialize_with = "duration::<100, 240_000, _>")]
    generate_timeout: Duration,
    #[serde(deserialize_with = "duration::<100, 3_600_000, _>")]
    probe_interval: Duration,
    #[serde(deserialize_with = "whole_number::<32, 1_048_576, _, _>")]
    max_memory_mib: u64,
    unseal_file: Option<PathBuf>,
    unwrap_program: Vec<String>,
    #[serde(deserialize_with = "keycore_service::log::deserialize_filter")]
    log: String,
    log_format: LogFormat,
    env: BTreeMap<String, String>,
}

impl Default for File {
    fn default() -> Self {
        Self {
            name: None,
            uri: None,
            pin_file: None,
            socket_dir: "/run/hsm-engine".into(),
            engine_uid: None,
            state_dir: None,
            sessions: 8,
            call_timeout: Duration::from_secs(2),
            max_wait: Duration::from_secs(1),
            restart_wait: Duration::from_secs(2),
            start_timeout: Duration::from_secs(30),
            generate_timeout: Duration::from_mins(2),
            probe_interval: Duration::from_secs(10),
            max_memory_mib: 512,
            unseal_file: None,
            unwrap_program: Vec::new(),
            log: "info".into(),
            log_format: LogFormat::Text,
            env: BTreeMap::new(),
        }
    }
}

fn environment(
    mut env: BTreeMap<String, String>,
    uri: &DeviceUri,
    variable: impl Fn(&str) -> Option<PathBuf>,
) -> Result<BTreeMap<String, String>, ConfigError> {
    for (name, value) in &env {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(ConfigError::Variable(name.clone()));
        }
    }
    if let DeviceUri::AwsKms { region, .. } = uri {
        let inherited = |name: &str| variable(name)?.into_os_string().into_string().ok();
        kms::prepare_environment(&mut env, region, inherited)?;
    }
    if is_tpm(uri) {
        // The library's own default falls back to /dev/tpm0.
        let interface =
            env.entry(TPM_INTERFACE.to_owned()).or_insert_with(|| "device:/dev/tpmrm0".to_owned());
        let (driver, device) = interface.split_once(':').unwrap_or((interface, ""));
        if (driver.is_empty() || driver.contains("device")) && !device.contains("tpmrm") {
            return Err(ConfigError::NoResourceManager);
        }
    }
    Ok(env)
}

fn is_tpm(uri: &DeviceUri) -> bool {
    matches!(uri, DeviceUri::Pkcs11(uri) if uri.module.is_tpm())
}

/// Deserializes a duration of `MIN` to `MAX` milliseconds.
fn duration<'de, const MIN: u64, const MAX: u64, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Duration, D::Error> {
    let bounds = Duration::from_millis(MIN)..=Duration::from_millis(MAX);
    keycore_files::duration(&String::deserialize(deserializer)?, bounds).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests;
