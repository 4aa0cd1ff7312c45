//! The `[acme]` table.

mod dns;
mod http_proxy;
mod site;

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use hsm_certs::CertificateKind;
use http::Uri;
use keycore_wire::{KeyAlgorithm, KeyLabel};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::site::SiteSettings;
use super::violation::Violation;
use super::{Config, HostPattern, units};
pub use dns::{NameServer, TsigHash};
pub use http_proxy::HttpProxy;
pub use site::SiteAcmeSettings;

/// `[acme]`: ACME (RFC 8555) settings for sites with `cert = "acme"`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct AcmeSettings {
    /// The CA's ACME directory URL.
    #[schemars(with = "String")]
    pub directory: AcmeUrl,
    /// Whether you agree to the CA's terms of service.
    pub terms_agreed: bool,
    /// Contact addresses for the CA, as "mailto:" URIs.
    pub contact: Vec<Contact>,
    /// Directory in which certificates are stored.
    pub state_dir: PathBuf,
    /// PEM file of trust anchors for the ACME server. Defaults to the system trust store.
    pub ca: Option<PathBuf>,
    /// The HTTP proxy for connections to the CA, like `http://proxy.example.org:3128`.
    pub http_proxy: HttpProxy,
    /// The common name of the root to which the chain should lead, if the CA offers several.
    pub preferred_chain: Option<String>,
    /// The challenge type. By default, "http-01" is tried if "tls-alpn-01" fails. Wildcards always
    /// use "dns-01".
    pub challenge: Option<ChallengeKind>,
    /// The CA's certificate profile, like "shortlived". By default, the CA chooses.
    pub profile: Option<String>,
    /// The CA's profile for Merkle Tree Certificates. If set, each site also orders a certificate
    /// with an ML-DSA-44 key, for the clients that name its CA.
    pub post_quantum_profile: Option<String>,
    /// The type of sites' keys. Only private CAs accept ML-DSA. By default, new keys are "p384",
    /// and a "p256" key stays until a renewal replaces it.
    pub key_type: Option<AcmeKeyAlgorithm>,
    /// Whether each renewal generates a new key.
    pub renew_key: bool,
    /// The label of the account's key in the engines.
    #[schemars(with = "String")]
    pub account_key: KeyLabel,
    /// The key identifier for external account binding (EAB).
    pub eab_kid: Option<String>,
    /// File with the external account binding's MAC key, in base64url.
    pub eab_key_file: Option<PathBuf>,
    /// Initial retry delay after a failure. Doubles each time, up to six hours.
    #[serde(with = "units::duration")]
    #[schemars(with = "units::Duration")]
    pub retry: Duration,
    /// For "dns-01" by RFC 2136: the label of the TSIG key in the engines.
    #[schemars(with = "Option<String>")]
    pub dns_tsig_key: Option<KeyLabel>,
    /// The TSIG key's name on the name server. Defaults to the label.
    pub dns_tsig_name: Option<String>,
    /// The TSIG key's algorithm on the name server. Defaults to "hmac-sha256".
    pub dns_tsig_algorithm: TsigHash,
    /// The server that receives DNS updates. Defaults to the primary in the zone's SOA record.
    pub dns_server: Option<NameServer>,
    /// For "dns-01" through a provider's API: a program called with "present" or "cleanup", the
    /// record's name, and its value. Or "unix:PATH", the socket of `hsm-proxy acme dns-helper`.
    pub dns_program: Option<PathBuf>,
    /// Resolvers for CNAME, zone and name server lookups. If empty, the system's resolvers.
    pub dns_resolvers: Vec<NameServer>,
    /// Name servers that must serve the record before validation is requested. If empty, all of the
    /// zone's name servers.
    pub dns_name_servers: Vec<NameServer>,
    /// Timeout for a record to propagate to the name servers.
    #[serde(with = "units::duration")]
    #[schemars(with = "units::Duration")]
    pub dns_timeout: Duration,
    /// How long to wait after creating a record, before checking it.
    #[serde(with = "units::duration")]
    #[schemars(with = "units::Duration")]
    pub dns_delay: Duration,
    /// Whether to check that the name servers have the record before validation is requested.
    pub dns_check: bool,
    /// Whether to look up the record's name first, to follow a delegation by a CNAME or NS record.
    pub dns_follow_cname: bool,
    /// Whether to validate one name at a time, for providers that store only one TXT value.
    pub dns_sequential: bool,
}

/// The challenge with which the CA validates control of a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub enum ChallengeKind {
    /// A plain HTTP request (RFC 8555, section 8.3).
    #[serde(rename = "http-01")]
    Http01,
    /// A TLS handshake with the protocol `acme-tls/1` (RFC 8737).
    #[default]
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn01,
    /// A TXT record lookup (RFC 8555, section 8.4).
    #[serde(rename = "dns-01")]
    Dns01,
}

/// The type of a site's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
pub enum AcmeKeyAlgorithm {
    /// ECDSA on P-256.
    #[serde(rename = "p256")]
    P256,
    /// ECDSA on P-384.
    #[serde(rename = "p384")]
    P384,
    /// RSA, 2,048 bits.
    #[serde(rename = "rsa-2048")]
    Rsa2048,
    /// RSA, 3,072 bits.
    #[serde(rename = "rsa-3072")]
    Rsa3072,
    /// RSA, 4,096 bits.
    #[serde(rename = "rsa-4096")]
    Rsa4096,
    /// ML-DSA-44.
    #[serde(rename = "ml-dsa-44")]
    MlDsa44,
    /// ML-DSA-65.
    #[serde(rename = "ml-dsa-65")]
    MlDsa65,
    /// ML-DSA-87.
    #[serde(rename = "ml-dsa-87")]
    MlDsa87,
}

impl AcmeKeyAlgorithm {
    /// Returns the engines' name for the type.
    pub fn algorithm(self) -> KeyAlgorithm {
        match self {
            Self::P256 => KeyAlgorithm::P256,
            Self::P384 => KeyAlgorithm::P384,
            Self::Rsa2048 => KeyAlgorithm::Rsa2048,
            Self::Rsa3072 => KeyAlgorithm::Rsa3072,
            Self::Rsa4096 => KeyAlgorithm::Rsa4096,
            Self::MlDsa44 => KeyAlgorithm::MlDsa44,
            Self::MlDsa65 => KeyAlgorithm::MlDsa65,
            Self::MlDsa87 => KeyAlgorithm::MlDsa87,
        }
    }
}

impl ChallengeKind {
    /// Returns the challenge's name in ACME.
    pub fn name(self) -> &'static str {
        match self {
            Self::Http01 => "http-01",
            Self::TlsAlpn01 => "tls-alpn-01",
            Self::Dns01 => "dns-01",
        }
    }
}

/// An `https://` URL with a host, at most 2,048 characters long. ACME requires HTTPS (RFC 8555,
/// section 6.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeUrl(Uri);

/// Error parsing an [`AcmeUrl`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not an https:// URL of at most {MAX_URL_LEN} characters: ACME requires HTTPS, as \
     in {DEFAULT_DIRECTORY:?}"
)]
pub struct InvalidAcmeUrl {
    text: String,
}

/// An e-mail address, as a `mailto:` URI.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline, with = "String")]
pub struct Contact(String);

/// The Let's Encrypt directory.
const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Maximum URL length in characters. The proxy signs, sends, stores and logs URLs supplied by the
/// CA.
const MAX_URL_LEN: usize = 2048;

impl AcmeUrl {
    pub fn uri(&self) -> &Uri {
        &self.0
    }

    pub fn host(&self) -> &str {
        self.0.host().unwrap_or_default()
    }

    pub fn port(&self) -> u16 {
        self.0.port_u16().unwrap_or(443)
    }

    /// Whether both URLs have the same host and port (RFC 6454, section 4).
    pub fn same_origin(&self, other: &Self) -> bool {
        self.host().eq_ignore_ascii_case(other.host()) && self.port() == other.port()
    }
}

impl fmt::Display for AcmeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for AcmeUrl {
    type Err = InvalidAcmeUrl;

    fn from_str(text: &str) -> Result<Self, InvalidAcmeUrl> {
        let invalid = || InvalidAcmeUrl { text: text.chars().take(MAX_URL_LEN).collect() };
        if text.len() > MAX_URL_LEN {
            return Err(invalid());
        }
        let uri: Uri = text.parse().map_err(|_| invalid())?;
        let has_user = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
        let is_https =
            uri.scheme_str() == Some("https") && uri.host().is_some_and(|host| !host.is_empty());
        if is_https && !has_user { Ok(Self(uri)) } else { Err(invalid()) }
    }
}

impl<'de> Deserialize<'de> for AcmeUrl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl Contact {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for Contact {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let address = text.strip_prefix("mailto:").and_then(|address| address.split_once('@'));
        let printable =
            text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.contains([',', '?']);
        match address {
            Some((local, domain)) if printable && !local.is_empty() && domain.contains('.') => {
                Ok(Self(text))
            }
            _ => Err(serde::de::Error::custom(format_args!(
                "{text:?} is not a valid contact: write one address as \
                 \"mailto:operator@example.org\""
            ))),
        }
    }
}

#[expect(clippy::unwrap_used, reason = "constants, covered by a test")]
impl Default for AcmeSettings {
    fn default() -> Self {
        Self {
            directory: DEFAULT_DIRECTORY.parse().unwrap(),
            terms_agreed: false,
            contact: Vec::new(),
            state_dir: PathBuf::from("/var/lib/hsm-proxy/acme"),
            ca: None,
            http_proxy: HttpProxy::default(),
            preferred_chain: None,
            challenge: None,
            profile: None,
            post_quantum_profile: None,
            key_type: None,
            renew_key: true,
            account_key: "hsm-proxy-acme-account".parse().unwrap(),
            eab_kid: None,
            eab_key_file: None,
            retry: Duration::from_secs(60),
            dns_tsig_key: None,
            dns_tsig_name: None,
            dns_tsig_algorithm: TsigHash::default(),
            dns_server: None,
            dns_program: None,
            dns_resolvers: Vec::new(),
            dns_name_servers: Vec::new(),
            dns_timeout: Duration::from_secs(300),
            dns_delay: Duration::ZERO,
            dns_check: true,
            dns_follow_cname: true,
            dns_sequential: false,
        }
    }
}

impl AcmeSettings {
    /// Returns the path of a site's certificate, named after the site's first host, which can't
    /// contain path separators. Streams with that first host share the file.
    pub fn certificate_file(&self, site: &SiteSettings) -> PathBuf {
        self.state_dir.join(file_name(site))
    }

    /// Returns the directory of the post-quantum certificates. It keeps them from standing in for
    /// classical ones.
    pub fn post_quantum_dir(&self) -> PathBuf {
        self.state_dir.join("post-quantum")
    }

    /// Like [`Self::certificate_file`], for the site's post-quantum certificate.
    pub fn post_quantum_file(&self, site: &SiteSettings) -> PathBuf {
        self.post_quantum_dir().join(file_name(site))
    }

    /// Returns these settings as they apply to the order of this kind of certificate.
    pub fn for_kind(self, kind: CertificateKind) -> Self {
        match kind {
            CertificateKind::Classical => self,
            CertificateKind::PostQuantum => Self {
                profile: self.post_quantum_profile.clone(),
                key_type: Some(AcmeKeyAlgorithm::MlDsa44),
                preferred_chain: None,
                ..self
            },
        }
    }

    /// Whether the proxy chooses between "tls-alpn-01" and "http-01".
    pub fn chooses_challenge(&self) -> bool {
        self.challenge.is_none()
    }

    /// Returns the configured challenge type, or the one that is tried first.
    pub fn challenge(&self) -> ChallengeKind {
        self.challenge.unwrap_or_default()
    }

    /// Whether a method for creating DNS records is configured.
    pub fn can_update_dns(&self) -> bool {
        self.dns_tsig_key.is_some() || self.dns_program.is_some()
    }

    /// Returns the socket of the DNS helper, if `dns-program` names one.
    pub fn dns_socket(&self) -> Option<&Path> {
        self.dns_program.as_ref()?.to_str()?.strip_prefix("unix:").map(Path::new)
    }

    /// Returns the TSIG key's label in the engines and its DNS name.
    pub fn tsig(&self) -> Option<(&KeyLabel, hsm_certs::DnsName)> {
        let label = self.dns_tsig_key.as_ref()?;
        let name = self.dns_tsig_name.clone().unwrap_or_else(|| label.to_string());
        Some((label, name.strip_suffix('.').unwrap_or(&name).parse().ok()?))
    }

    /// Returns the first invalid DNS-01 key and the error message.
    fn dns_violation(&self) -> Option<(&'static str, &'static str)> {
        let has_key = self.dns_tsig_key.is_some();
        let violations = [
            (
                self.challenge() == ChallengeKind::Dns01 && !self.can_update_dns(),
                ("challenge", "\"dns-01\" needs acme.dns-tsig-key or acme.dns-program"),
            ),
            (
                has_key && self.dns_program.is_some(),
                ("dns-program", "set acme.dns-program or acme.dns-tsig-key, not both"),
            ),
            (
                self.dns_socket().or(self.dns_program.as_deref()).is_some_and(Path::is_relative),
                ("dns-program", "acme.dns-program must be an absolute path, without arguments"),
            ),
            (
                has_key && self.tsig().is_none(),
                ("dns-tsig-key", "the key's name is not a valid DNS name: set acme.dns-tsig-name"),
            ),
            (
                !has_key && self.dns_server.is_some(),
                ("dns-server", "acme.dns-server needs acme.dns-tsig-key: updates are signed"),
            ),
            (
                !has_key && self.dns_tsig_name.is_some(),
                ("dns-tsig-name", "acme.dns-tsig-name needs acme.dns-tsig-key"),
            ),
        ];
        violations.into_iter().find_map(|(applies, violation)| applies.then_some(violation))
    }
}

fn file_name(site: &SiteSettings) -> String {
    format!("{}.pem", site.certified_name().replacen('*', "_", 1))
}

/// Checks constraints that involve `[acme]`.
pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    use AcmeKeyAlgorithm::{MlDsa44, MlDsa65, MlDsa87};

    let settings = &config.acme;
    let acme_error = |key, message| Err(Violation::at_key("acme", key, message));
    match (&settings.eab_kid, &settings.eab_key_file) {
        (Some(_), None) => return acme_error("eab-kid", "acme.eab-kid needs acme.eab-key-file"),
        (None, Some(_)) => {
            return acme_error("eab-key-file", "acme.eab-key-file needs acme.eab-kid");
        }
        _ => {}
    }
    if settings.retry < Duration::from_secs(1) {
        return acme_error("retry", "acme.retry is less than a second: CAs rate-limit failures");
    }
    // `[acme]` may be incomplete if every site that uses it adds keys.
    let acme_sites = || config.sites.iter().filter(|site| config.may_order(site));
    let is_used_alone =
        acme_sites().next().is_none() || acme_sites().any(|site| site.acme.is_empty());
    if let Some((key, message)) = settings.dns_violation().filter(|_| is_used_alone) {
        return acme_error(key, message);
    }
    let is_misplaced = |site: &SiteSettings| !site.acme.is_empty() && !site.cert.may_be_ordered();
    if let Some(index) = config.sites.iter().position(is_misplaced) {
        let message = "a site's acme keys need cert = \"acme\" or \"cluster\"";
        return Err(Violation::at_table("site", index, message));
    }
    validate_authorities(config)?;
    let orders = config.acme_sites();
    let orders: HashMap<_, _> = orders.iter().map(|order| (order.first_host(), order)).collect();
    for (index, site) in config.sites.iter().enumerate().filter(|(_, site)| config.may_order(site))
    {
        let site_error = |reason: String| Err(Violation::at_table("site", index, reason));
        let settings = site.acme.apply(settings);
        if let Some((_, message)) = settings.dns_violation() {
            return site_error(message.to_owned());
        }
        if !settings.terms_agreed {
            return site_error(format!(
                "cert = \"acme\" needs `terms-agreed = true` in [acme]: read the terms of service \
                 of {} first",
                settings.directory.host()
            ));
        }
        let is_ml_dsa = matches!(settings.key_type, Some(MlDsa44 | MlDsa65 | MlDsa87));
        if settings.post_quantum_profile.is_some() && (is_ml_dsa || config.is_cnsa2()) {
            return site_error(
                "acme.post-quantum-profile adds a certificate to a classical one: remove it, or \
                 use neither an ML-DSA acme.key-type nor tls.preset = \"cnsa2\""
                    .to_owned(),
            );
        }
        // A controller can't know the challenge type, so only the order fails.
        let lacks_listener = config.proxy.redirect_listen.is_empty() && config.control.is_none();
        if settings.challenge() == ChallengeKind::Http01 && lacks_listener {
            return site_error(
                "acme.challenge = \"http-01\" needs proxy.plain-listen, which the CA connects to \
                 on port 80"
                    .to_owned(),
            );
        }
        let Some(order) = orders.get(site.certified_name()).filter(|_| site.cert.is_acme()) else {
            continue;
        };
        if order.acme != site.acme {
            return site_error(format!(
                "this {} shares the certificate of {}, so both need the same acme keys",
                if site.stream.is_some() { "stream" } else { "site" },
                order.name()
            ));
        }
        let wildcard = site.host.iter().find(|host| host.wildcard_suffix().is_some());
        if let Some(wildcard) = wildcard.filter(|_| !settings.can_update_dns()) {
            return site_error(format!(
                "cert = \"acme\" can't validate the wildcard {wildcard} without a DNS record: \
                 set acme.dns-tsig-key or acme.dns-program, or list the hosts individually"
            ));
        }
        if order.host.len() > hsm_certs::ServerNames::MAX {
            return site_error(format!(
                "cert = \"acme\" allows at most {} hosts per site",
                hsm_certs::ServerNames::MAX
            ));
        }
        let address = site.host.iter().find(|host| host.address().is_some());
        if let Some(address) = address.filter(|_| settings.challenge() == ChallengeKind::Dns01) {
            return site_error(format!(
                "\"dns-01\" can't validate the address {address}: set the site's acme.challenge \
                 to \"tls-alpn-01\" or \"http-01\""
            ));
        }
        if let Some(Err(error)) = site
            .host
            .iter()
            .map(|host| host.certified_name().parse::<hsm_certs::AlternativeName>())
            .find(Result::is_err)
        {
            return site_error(format!("cert = \"acme\": {error}"));
        }
    }
    Ok(())
}

/// Checks that each CA has one set of connection and account settings, and each name one CA.
fn validate_authorities(config: &Config) -> Result<(), Violation> {
    let authorities = config.acme_authorities();
    let mut directories = HashMap::new();
    for (index, site) in config.sites.iter().enumerate().filter(|(_, it)| config.may_order(it)) {
        let own = site.acme.authority(&config.acme);
        let directory = site.acme.directory(&config.acme);
        let mut names = site.host.iter().map(HostPattern::certified_name);
        let message = if own.eab_kid.is_some() != own.eab_key_file.is_some() {
            "a site needs both acme.eab-kid and acme.eab-key-file, or neither".to_owned()
        } else if !authorities.contains(&own) {
            format!("all sites of {directory} need the same acme.ca, http-proxy and eab keys")
        } else if let Some(name) =
            names.find(|name| *directories.entry(*name).or_insert(directory) != directory)
        {
            format!("{name} is ordered from two CAs: give its sites the same acme.directory")
        } else {
            continue;
        };
        return Err(Violation::at_table("site", index, message));
    }
    Ok(())
}

/// Whether `path` is the keyword `acme` rather than a file name.
pub(super) fn is_acme(path: &Path) -> bool {
    path == Path::new("acme")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_outside_a_configuration_get_their_challenge() {
        let settings: AcmeSettings = toml::from_str("challenge = 'dns-01'").unwrap();
        assert_eq!(settings.challenge(), ChallengeKind::Dns01);
    }
}
