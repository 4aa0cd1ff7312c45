//! AWS credentials from a shared credentials file, or from the role of the EC2 instance.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Method;
use keycore_files::{Readers, SecretFileError};
use serde::Deserialize;

use super::connection::{Connection, Endpoint};
use crate::failure::Fault;
use crate::lock::lock;

const METADATA_URL: &str = "http://169.254.169.254";
const ROLES_PATH: &str = "/latest/meta-data/iam/security-credentials/";
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// EC2 publishes new credentials at least five minutes before the old ones expire.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Credentials {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    pub(super) token: Option<String>,
}

/// Credentials, and when they were loaded.
type Loaded = (Arc<Credentials>, Instant);

/// Loads credentials, and keeps them up to date.
pub(super) struct CredentialSource {
    origin: Origin,
    current: Arc<Mutex<Option<Loaded>>>,
}

impl CredentialSource {
    pub(super) fn new(
        last_good: Option<&[u8]>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, Fault> {
        let is_true = |value: String| value.eq_ignore_ascii_case("true");
        let mut current = None;
        let origin = if let Some(file) = CredentialsFile::from_env(&variable) {
            if let Some(content) = last_good.filter(|_| file.read().is_err()) {
                current = Some((Arc::new(file.parse(content)?), Instant::now()));
            }
            Origin::File(file)
        } else if variable("AWS_EC2_METADATA_DISABLED").is_some_and(is_true) {
            let reason = "there are no AWS credentials: set AWS_SHARED_CREDENTIALS_FILE in [env]";
            return Err(Fault::Device(reason.into()));
        } else {
            let url = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
            let endpoint = Endpoint::new(url.as_deref().unwrap_or(METADATA_URL), None)?;
            Origin::InstanceRole(endpoint.with_timeout(METADATA_TIMEOUT))
        };
        Ok(Self { origin, current: Arc::new(Mutex::new(current)) })
    }

    /// Returns the credentials. Only the first call waits for them; they are refreshed in the
    /// background, and kept if that fails.
    pub(super) fn get(&self) -> Result<Arc<Credentials>, Fault> {
        let mut current = lock(&self.current);
        let (credentials, loaded_at) = match &mut *current {
            Some(loaded) => loaded,
            empty => empty.insert((Arc::new(self.origin.load()?), Instant::now())),
        };
        if loaded_at.elapsed() >= REFRESH_INTERVAL {
            // After an idle period they may have expired. KMS then rejects them, and a new child
            // loads others.
            *loaded_at = Instant::now();
            let origin = self.origin.clone();
            let current = Arc::clone(&self.current);
            std::thread::spawn(move || {
                if let Ok(credentials) = origin.load() {
                    *lock(&current) = Some((Arc::new(credentials), Instant::now()));
                }
            });
        }
        Ok(Arc::clone(credentials))
    }
}

#[derive(Clone)]
enum Origin {
    File(CredentialsFile),
    InstanceRole(Endpoint),
}

impl Origin {
    fn load(&self) -> Result<Credentials, Fault> {
        match self {
            Self::File(file) => file.parse(&file.read()?),
            Self::InstanceRole(endpoint) => from_instance_role(endpoint).map_err(|fault| {
                Fault::Device(format!(
                    "can't get the credentials of the instance's role ({fault}): attach a role, \
                     or set AWS_SHARED_CREDENTIALS_FILE in [env]"
                ))
            }),
        }
    }
}

/// A profile in a shared credentials file.
#[derive(Clone)]
pub(crate) struct CredentialsFile {
    path: PathBuf,
    profile: String,
}

impl CredentialsFile {
    pub(crate) fn from_env(variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let path = variable("AWS_SHARED_CREDENTIALS_FILE")?.into();
        Some(Self { path, profile: variable("AWS_PROFILE").unwrap_or_else(|| "default".into()) })
    }

    /// Returns the file's content, if it has the profile's credentials.
    pub(crate) fn read(&self) -> Result<Vec<u8>, Fault> {
        let content = keycore_files::read_credential_file(&self.path, Readers::OwnerAndGroup);
        let content = content.map_err(|error| {
            let is_too_open = matches!(error, SecretFileError::TooOpen(_));
            let advice = if is_too_open { "; change it to 0600" } else { "" };
            self.invalid(&format!("{error}{advice}"))
        })?;
        self.parse(&content).map(|_| content.to_vec())
    }

    fn parse(&self, content: &[u8]) -> Result<Credentials, Fault> {
        let text =
            keycore_files::text(content).map_err(|_| self.invalid("the file is not text"))?;
        let profile = &self.profile;
        parse_profile(&text, profile).ok_or_else(|| {
            self.invalid(&format!("[{profile}] needs aws_access_key_id and aws_secret_access_key"))
        })
    }

    fn invalid(&self, reason: &str) -> Fault {
        Fault::Device(format!("AWS credentials in {}: {reason}", self.path.display()))
    }
}

fn parse_profile(text: &str, profile: &str) -> Option<Credentials> {
    let header = format!("[{profile}]");
    let lines = text.lines().map(str::trim).skip_while(|line| *line != header).skip(1);
    let settings =
        lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    let find = |wanted: &str| {
        let (_, value) =
            settings.clone().find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    };
    Some(Credentials {
        access_key_id: find("aws_access_key_id")?,
        secret_access_key: find("aws_secret_access_key")?,
        token: find("aws_session_token"),
    })
}

/// Uses version 2 of the instance metadata service.
fn from_instance_role(endpoint: &Endpoint) -> Result<Credentials, Fault> {
    let mut connection = Connection::new(endpoint.clone())?;
    let mut fetch = |method, path: &str, header| {
        let headers = [("host", endpoint.authority().to_owned()), header];
        match connection.send(&method, path, &headers, Bytes::new())? {
            (status, body) if status.is_success() => {
                Ok(String::from_utf8_lossy(&body).into_owned())
            }
            (status, _) => Err(Fault::Device(format!("{path}: {status}"))),
        }
    };
    let lifetime = ("x-aws-ec2-metadata-token-ttl-seconds", "60".to_owned());
    let token = ("x-aws-ec2-metadata-token", fetch(Method::PUT, "/latest/api/token", lifetime)?);
    let roles = fetch(Method::GET, ROLES_PATH, token.clone())?;
    let role = roles.lines().next().unwrap_or_default();
    let document = fetch(Method::GET, &format!("{ROLES_PATH}{role}"), token)?;
    serde_json::from_str(&document).map_err(|_| Fault::Device("the response has none".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_has_only_its_own_settings() {
        let text = "[default]\r\naws_access_key_id = A\r\n# aws_secret_access_key = old\r\n\
                    [link]\r\naws_access_key_id=B\r\naws_secret_access_key = s\r\n\
                    aws_session_token = t==\r\n";
        assert!(parse_profile(text, "default").is_none());
        assert!(parse_profile(text, "other").is_none());
        let link = parse_profile(text, "link").unwrap();
        assert_eq!(
            [link.access_key_id, link.secret_access_key, link.token.unwrap()],
            ["B", "s", "t=="]
        );
    }
}
