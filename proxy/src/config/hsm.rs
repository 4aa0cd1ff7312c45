use std::path::PathBuf;

use keycore_client::EngineAddress;
use keycore_wire::{UserName, ZoneName};
use schemars::JsonSchema;
use serde::Deserialize;

use super::TlsName;

/// `[hsm]`: the engines that hold the keys, and the proxy's user there.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..Default::default()`.")]
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct HsmSettings {
    /// Sockets of the engines, or `tcp://host:port`; if empty, every
    /// `/run/hsm-engine/engine-*.sock`, also those that come later.
    #[serde(deserialize_with = "engine_addresses")]
    #[schemars(with = "Vec<String>")]
    pub engines: Vec<EngineAddress>,
    /// The crypto user that owns the sites' keys.
    #[schemars(with = "String")]
    pub user: UserName,
    /// Its password; `$CREDENTIALS_DIRECTORY/hsm-password` if absent. Without either the proxy logs
    /// in by its uid.
    pub password_file: Option<PathBuf>,
    /// Trust anchor of the cluster, in PEM: for engines at `tcp://`.
    pub tls_ca: Option<PathBuf>,
    /// The certificate that the proxy shows to engines at `tcp://`, in PEM.
    pub tls_certificate: Option<PathBuf>,
    /// Its private key, in PEM, readable by its owner only.
    pub tls_key: Option<PathBuf>,
    /// The name that the certificate of engines at `tcp://` must have; the host in their address if
    /// absent.
    pub tls_name: Option<TlsName>,
    /// The zone whose engines are asked first; that of the engines on this machine if absent.
    #[schemars(with = "Option<String>")]
    pub zone: Option<ZoneName>,
    /// Where the machines of the cluster are kept for the next start;
    /// `$STATE_DIRECTORY/members.json` if absent.
    pub members_file: Option<PathBuf>,
}

fn engine_addresses<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<EngineAddress>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| text.parse().map_err(serde::de::Error::custom)).collect()
}

#[expect(clippy::unwrap_used, reason = "a constant; a test makes the default")]
impl Default for HsmSettings {
    fn default() -> Self {
        Self {
            engines: Vec::new(),
            user: "web".parse().unwrap(),
            password_file: None,
            tls_ca: None,
            tls_certificate: None,
            tls_key: None,
            tls_name: None,
            zone: None,
            members_file: None,
        }
    }
}
