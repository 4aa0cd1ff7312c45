//! Configuration of a single-user library without slots: the Windows key storage provider.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cryptoki_sys::CK_SLOT_ID;
use keycore_client::{EngineAddress, TlsName};
use keycore_wire::UserName;
use serde::Deserialize;

use super::{Config, LoginMethod, SlotConfig, invalid, load, missing, unreadable, value};
use crate::fault::Result;
use crate::level::Level;
use crate::system::Destination;

/// The slots of a single-user library, one for each login method.
#[derive(Debug, PartialEq, Eq)]
pub struct SingleUserLogins {
    /// The slot that logs in with a user name and PIN.
    pub by_pin: CK_SLOT_ID,
    /// The slot that logs in automatically, and its password file, if a user is configured.
    pub by_file: Option<(CK_SLOT_ID, PathBuf)>,
    /// The private key of the client certificate, which both slots need.
    pub tls_key: PathBuf,
}

/// The configuration file. Keys that [`Config`] also has mean the same here.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Settings {
    #[serde(deserialize_with = "value::engines")]
    engines: Vec<EngineAddress>,
    tls_ca: Option<PathBuf>,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    #[serde(deserialize_with = "value::tls_name")]
    tls_name: Option<TlsName>,
    #[serde(deserialize_with = "value::timeout")]
    timeout: Duration,
    log: Destination,
    log_level: Level,
    user: Option<UserName>,
    password_file: Option<PathBuf>,
    shared_keys: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let Config { timeout, log, log_level, .. } = Config::default();
        Self {
            engines: Vec::new(),
            tls_ca: None,
            tls_certificate: None,
            tls_key: None,
            tls_name: None,
            timeout,
            log,
            log_level,
            user: None,
            password_file: None,
            // Applications open a key by name, and create it if it is missing. Another user could
            // share a key of that name first.
            shared_keys: false,
        }
    }
}

impl Settings {
    /// Checks the rules that involve several keys.
    fn check(&self) -> core::result::Result<(), String> {
        if let Some(local) =
            self.engines.iter().find(|engine| matches!(engine, EngineAddress::Unix(_)))
        {
            return Err(format!(
                "`engines` has {:?}: write \"tcp://name:port\"",
                local.to_string()
            ));
        }
        let required = [
            (self.engines.is_empty(), "engines = [\"tcp://name:port\"]"),
            (self.tls_ca.is_none(), "tls-ca = '…', the file with the cluster's trust anchor"),
            (self.tls_certificate.is_none(), "tls-certificate = '…', this machine's certificate"),
            (self.tls_key.is_none(), "tls-key = '…', the key of `tls-certificate`"),
            (self.user.is_some() && self.password_file.is_none(), "password-file = '…' for `user`"),
            (
                self.user.is_none() && self.password_file.is_some(),
                "user = \"…\" for `password-file`",
            ),
        ];
        if let Some((_, line)) = required.iter().find(|(is_missing, _)| *is_missing) {
            return Err(format!("add {line}"));
        }
        // In "C:\temp\new", TOML reads a tab and a newline.
        let paths = [&self.tls_ca, &self.tls_certificate, &self.tls_key, &self.password_file];
        let mut paths = paths.into_iter().flatten().map(|path| path.to_string_lossy());
        match paths.find(|path| path.contains(char::is_control)) {
            Some(path) => Err(format!("{path:?}: {}", super::diagnostic::BACKSLASH_ADVICE)),
            None => Ok(()),
        }
    }
}

/// Reads the file. Relative paths are resolved against its directory.
pub(crate) fn read(path: &Path) -> Result<(Config, SingleUserLogins)> {
    let settings: Settings = load(path)?.ok_or_else(|| unreadable(path, &missing()))?;
    settings.check().map_err(|reason| invalid(format!("{}: {reason}", path.display())))?;
    let resolve = |file: Option<PathBuf>| Some(path.parent()?.join(file?));
    let by_pin = SlotConfig { shared_keys: settings.shared_keys, ..SlotConfig::default() };
    let tls_key = resolve(settings.tls_key);
    let password_file = resolve(settings.password_file);
    let logins = SingleUserLogins {
        by_pin: 0,
        by_file: password_file.clone().map(|file| (1, file)),
        tls_key: tls_key.clone().unwrap_or_default(),
    };
    let by_file = password_file.map(|file| SlotConfig {
        user: settings.user,
        login: LoginMethod::File,
        password_file: Some(file),
        ..by_pin.clone()
    });
    let config = Config {
        engines: settings.engines,
        tls_ca: resolve(settings.tls_ca),
        tls_certificate: resolve(settings.tls_certificate),
        tls_key,
        tls_name: settings.tls_name,
        timeout: settings.timeout,
        log: settings.log,
        log_level: settings.log_level,
        slots: [by_pin].into_iter().chain(by_file).collect(),
        ..Config::default()
    };
    Ok((config, logins))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "engines = ['tcp://hsm.example']\ntls-ca = 'ca.pem'\n\
                         tls-certificate = '/a/machine.pem'\ntls-key = 'machine.key'\n";

    fn read_bytes(directory: &Path, content: &[u8]) -> Result<Config> {
        let path = directory.join("ksp.toml");
        std::fs::write(&path, content).unwrap();
        read(&path).map(|(config, _)| config)
    }

    #[test]
    fn relative_paths_and_notepad_encodings_are_supported() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let text = format!("{MINIMAL}user = 'ca'\npassword-file = 'password'\nshared-keys = true");
        let config = read_bytes(directory, text.as_bytes()).unwrap();
        assert_eq!(config.tls_ca, Some(directory.join("ca.pem")));
        assert_eq!(config.tls_certificate, Some("/a/machine.pem".into()));
        assert_eq!(config.slots[1].password_file, Some(directory.join("password")));
        let slots: Vec<_> =
            config.slots.iter().map(|slot| (slot.login, slot.shared_keys)).collect();
        assert_eq!(slots, [(LoginMethod::Pin, true), (LoginMethod::File, true)]);

        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let wide: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [windows.as_bytes(), &wide] {
            assert_eq!(read_bytes(directory, saved).unwrap(), config);
        }
        let minimal = read_bytes(directory, MINIMAL.as_bytes()).unwrap();
        assert_eq!(minimal.slots, [SlotConfig { shared_keys: false, ..SlotConfig::default() }]);
    }

    #[test]
    fn errors_suggest_a_fix() {
        let directory = tempfile::tempdir().unwrap();
        for (text, expected) in [
            (String::new(), "ksp.toml: add engines = [\"tcp://name:port\"]"),
            (MINIMAL.replace("tcp://", ""), "`engines` has \"hsm.example\": write \"tcp://"),
            (MINIMAL.replace("tls-key", "#"), "add tls-key"),
            (format!("{MINIMAL}user = 'ca'"), "add password-file"),
            (format!("{MINIMAL}password-file = 'a'"), "add user"),
            (format!("{MINIMAL}pasword-file = 'a'"), "line 5: unknown key `pasword-file`; did you"),
            (
                MINIMAL.replace("'ca.pem'", r#""C:\Program Files\ca.pem""#),
                "line 2: put a path with",
            ),
            (MINIMAL.replace("'ca.pem'", r#""C:\temp\new.pem""#), "in single quotes"),
            (MINIMAL.replace("'ca.pem'", r#""C:\Users\ca.pem""#), "in single quotes"),
        ] {
            let reason = read_bytes(directory.path(), text.as_bytes()).unwrap_err().reason;
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
