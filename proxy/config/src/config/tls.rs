//! The `[tls]` table.

use rustls::NamedGroup;
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::{DEFAULT_KX_GROUPS, kx_group};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::host::HostPattern;

/// `[tls]`: TLS settings.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct TlsSettings {
    /// The versions and algorithms for clients.
    pub preset: TlsPreset,
    /// The key exchange groups that clients may use. Post-quantum groups are preferred, and then
    /// "secp384r1". Upstreams are offered these first, in this order. Defaults to all but
    /// "mlkem768".
    pub groups: Option<Vec<KeyExchangeGroup>>,
    /// A host of the site that serves clients with a missing or unknown server name (SNI). By
    /// default, they are rejected.
    #[schemars(with = "Option<String>")]
    pub default_site: Option<HostPattern>,
    /// Where the keys of session tickets come from.
    pub ticket_keys: TicketKeySource,
}

impl TlsSettings {
    /// Returns the key exchange groups for clients, unless the preset is `cnsa2`.
    pub fn kx_groups(&self) -> Vec<&'static dyn SupportedKxGroup> {
        match &self.groups {
            Some(groups) => groups.iter().map(|group| group.implementation()).collect(),
            None => default_kx_groups(),
        }
    }
}

/// Returns rustls's groups in its order, and then those for peers that require NIST's curves or
/// follow CNSA 2.0.
pub(crate) fn default_kx_groups() -> Vec<&'static dyn SupportedKxGroup> {
    let others = [kx_group::SECP256R1MLKEM768, kx_group::SECP384R1MLKEM1024, kx_group::MLKEM1024];
    [DEFAULT_KX_GROUPS, &others].concat()
}

/// Whether a group resists quantum computers. rustls's own answer omits one.
pub fn is_post_quantum(group: NamedGroup) -> bool {
    group.post_quantum_secure() || group == NamedGroup::secp384r1MLKEM1024
}

/// A key exchange group, by its name in IANA's registry, in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KeyExchangeGroup {
    /// X25519 with ML-KEM-768, which browsers use.
    X25519Mlkem768,
    /// P-256 with ML-KEM-768.
    Secp256r1Mlkem768,
    /// P-384 with ML-KEM-1024.
    Secp384r1Mlkem1024,
    /// ML-KEM-768 alone.
    Mlkem768,
    /// ML-KEM-1024 alone.
    Mlkem1024,
    /// P-384.
    Secp384r1,
    /// X25519 alone.
    X25519,
    /// P-256.
    Secp256r1,
}

impl KeyExchangeGroup {
    /// Each group with its name, followed by OpenSSL's other names for it.
    pub(crate) const NAMES: [(Self, &[&str]); 8] = [
        (Self::X25519Mlkem768, &["x25519mlkem768"]),
        (Self::Secp256r1Mlkem768, &["secp256r1mlkem768"]),
        (Self::Secp384r1Mlkem1024, &["secp384r1mlkem1024"]),
        (Self::Mlkem768, &["mlkem768"]),
        (Self::Mlkem1024, &["mlkem1024"]),
        (Self::Secp384r1, &["secp384r1", "p-384"]),
        (Self::X25519, &["x25519"]),
        (Self::Secp256r1, &["secp256r1", "p-256", "prime256v1"]),
    ];

    /// Returns rustls's implementation of the group.
    pub fn implementation(self) -> &'static dyn SupportedKxGroup {
        match self {
            Self::X25519Mlkem768 => kx_group::X25519MLKEM768,
            Self::Secp256r1Mlkem768 => kx_group::SECP256R1MLKEM768,
            Self::Secp384r1Mlkem1024 => kx_group::SECP384R1MLKEM1024,
            Self::Mlkem768 => kx_group::MLKEM768,
            Self::Mlkem1024 => kx_group::MLKEM1024,
            Self::Secp384r1 => kx_group::SECP384R1,
            Self::X25519 => kx_group::X25519,
            Self::Secp256r1 => kx_group::SECP256R1,
        }
    }
}

impl<'de> Deserialize<'de> for KeyExchangeGroup {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        for (group, names) in Self::NAMES {
            if names.iter().any(|name| name.eq_ignore_ascii_case(&text)) {
                return Ok(group);
            }
        }
        let known = Self::NAMES.map(|(_, names)| names[0]).join(", ");
        Err(serde::de::Error::custom(format_args!(
            "{text:?} is not a supported group: use one of {known}"
        )))
    }
}

/// The versions and algorithms for clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TlsPreset {
    /// TLS 1.2 and 1.3, as in Mozilla's Server Side TLS guidelines 6.0.
    #[default]
    Intermediate,
    /// TLS 1.3 only.
    Modern,
    /// The algorithms of CNSA 2.0 only: TLS 1.3, MLKEM1024, AES-256-GCM and ML-DSA-87.
    Cnsa2,
}

/// A site's minimum TLS version. TLS 1.3 is always enabled: see "The engine parses what it signs"
/// in ARCHITECTURE.md.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, JsonSchema,
)]
pub enum MinTls {
    /// TLS 1.2 (RFC 5246) and 1.3.
    #[default]
    #[serde(rename = "1.2")]
    Tls12,
    /// TLS 1.3 (RFC 8446) only.
    #[serde(rename = "1.3")]
    Tls13,
}

/// Whether a site's clients need a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAuth {
    /// Without an accepted certificate the handshake fails.
    Require,
    /// A client certificate is optional. The handshake fails if the client sends one that is not
    /// accepted.
    Request,
}

/// Where the keys of session tickets come from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TicketKeySource {
    /// Keys of the engines, shared by all proxies of the same user.
    #[default]
    Engines,
    /// Random keys of this process.
    Process,
    /// No tickets are sent or accepted, so every handshake needs a signature.
    Off,
}
