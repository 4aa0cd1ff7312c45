//! Responses to ACME challenges, with which a CA validates control of a name. Shared by all workers
//! and generations.

pub(crate) mod certificate;
mod shared;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, PoisonError, RwLock};

use rustls::ServerConfig;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::signing::BudgetedKey;
use crate::signing::keys::KeySource;
pub(crate) use shared::Published;
use shared::SharedAnswers;

/// The protocol of TLS-ALPN-01 (RFC 8737, section 6.2).
pub(crate) const ACME_TLS: &[u8] = b"acme-tls/1";

/// The path prefix of HTTP-01 challenges (RFC 8555, section 8.3).
pub(crate) const HTTP_01_PATH: &str = "/.well-known/acme-challenge/";

/// Accepted token lengths. 128 random bits take 22 characters (RFC 8555, section 8); the upper
/// limit keeps responses short.
const TOKEN_LENGTHS: std::ops::RangeInclusive<usize> = 22..=128;

/// The active challenge responses. Only validation requests use them, so the locks are not on a hot
/// path.
#[derive(Default)]
pub(crate) struct Challenges {
    /// The thumbprint of each account's key once it is known, by the URL of the CA's directory.
    thumbprints: RwLock<HashMap<Box<str>, Arc<str>>>,
    /// The TLS configuration for each name with a pending TLS-ALPN-01 challenge.
    handshakes: RwLock<HashMap<Box<str>, Arc<ServerConfig>>>,
    shared: Option<SharedAnswers>,
}

/// Guard for a TLS-ALPN-01 response. Dropping it withdraws the response.
pub(crate) struct ResponseGuard {
    challenges: Arc<Challenges>,
    name: Box<str>,
    config: Arc<ServerConfig>,
}

impl Challenges {
    /// Creates a set of responses that is shared with all proxies of the same crypto user.
    pub(crate) fn new(keys: &dyn KeySource) -> Self {
        Self { shared: SharedAnswers::new(keys), ..Self::default() }
    }

    /// Returns the key authorization of HTTP-01 for a path; `None` if the path is not that of a
    /// challenge, or if there is no account yet.
    ///
    /// Every token is answered, not only those of this process's orders. So any proxy with the same
    /// account can respond, behind a load balancer or after a restart. The response only identifies
    /// the account that may validate the name, and is useless without that account's key.
    pub(crate) fn http_01_response(&self, directory: &str, path: &str) -> Option<String> {
        let token = path.strip_prefix(HTTP_01_PATH).filter(|token| is_token(token))?;
        let thumbprints = self.thumbprints.read().unwrap_or_else(PoisonError::into_inner);
        let thumbprint = thumbprints.get(directory)?;
        Some(format!("{token}.{thumbprint}"))
    }

    /// Returns the TLS configuration for a TLS-ALPN-01 validation of `name`; `None` if no proxy has
    /// a pending challenge for it.
    pub(crate) async fn tls_alpn_01_config(&self, name: &str) -> Option<Arc<ServerConfig>> {
        let local =
            self.handshakes.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        match local {
            Some(config) => Some(config),
            None => challenge_config(self.shared.as_ref()?.find(name).await?).ok(),
        }
    }

    /// Lets the other proxies answer for `name`, too, until the result is dropped. Blocks.
    pub(crate) fn publish(&self, name: &str, digest: [u8; 32]) -> Option<Published> {
        self.shared.as_ref()?.publish(name, digest).unwrap_or_else(|error| {
            tracing::warn!(name, %error, "only this proxy can answer a challenge");
            None
        })
    }

    /// Whether the proxies order the certificate of the cluster's site `name`.
    pub(crate) async fn orders_stored_site(&self, name: &str) -> bool {
        // Without `[acme]`, another process orders the cluster's certificates.
        let has_account =
            !self.thumbprints.read().unwrap_or_else(PoisonError::into_inner).is_empty();
        let Some(shared) = self.shared.as_ref().filter(|_| has_account) else { return false };
        shared.is_renewed(name).await
    }

    /// Sets the account key thumbprint for HTTP-01 responses.
    pub(crate) fn set_account(&self, directory: &str, thumbprint: &Arc<str>) {
        let mut thumbprints = self.thumbprints.write().unwrap_or_else(PoisonError::into_inner);
        thumbprints.insert(directory.into(), Arc::clone(thumbprint));
    }

    /// Serves this challenge certificate for `name` until the guard is dropped.
    pub(crate) fn register(
        self: &Arc<Self>,
        name: &str,
        certificate: CertifiedKey,
    ) -> Result<ResponseGuard, rustls::Error> {
        let config = challenge_config(certificate)?;
        let mut handshakes = self.handshakes.write().unwrap_or_else(PoisonError::into_inner);
        handshakes.insert(name.into(), Arc::clone(&config));
        Ok(ResponseGuard { challenges: Arc::clone(self), name: name.into(), config })
    }
}

/// Whether the client offers only `acme-tls/1`.
pub(crate) fn is_acme_validation(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|protocols| protocols.eq([ACME_TLS]))
}

/// Returns the IP address that a CA validates if it sends this reverse DNS name as SNI (RFC 8738,
/// section 6).
pub(crate) fn validated_address(sni: &str) -> Option<IpAddr> {
    if let Some(reversed) = sni.strip_suffix(".in-addr.arpa") {
        let reversed: Ipv4Addr = reversed.parse().ok()?;
        return Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()).into());
    }
    let reversed = sni.strip_suffix(".ip6.arpa")?;
    let nibbles: Vec<_> = reversed.rsplit('.').collect();
    let is_nibble = |label: &&str| matches!(label.as_bytes(), [digit] if digit.is_ascii_hexdigit());
    if nibbles.len() != 32 || !nibbles.iter().all(is_nibble) {
        return None;
    }
    Some(Ipv6Addr::from_bits(u128::from_str_radix(&nibbles.concat(), 16).ok()?).into())
}

fn challenge_config(mut certificate: CertifiedKey) -> Result<Arc<ServerConfig>, rustls::Error> {
    certificate.key = Arc::new(BudgetedKey(certificate.key));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCert(Arc::new(certificate))));
    config.alpn_protocols = vec![ACME_TLS.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Whether this can be a challenge's token (RFC 8555, section 8.1).
pub(crate) fn is_token(text: &str) -> bool {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    TOKEN_LENGTHS.contains(&text.len()) && text.bytes().all(is_base64url)
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        let mut all = self.challenges.handshakes.write().unwrap_or_else(PoisonError::into_inner);
        // The site's other order may have replaced it.
        if all.get(&self.name).is_some_and(|current| Arc::ptr_eq(current, &self.config)) {
            all.remove(&self.name);
        }
    }
}

#[derive(Debug)]
struct SingleCert(Arc<CertifiedKey>);

impl ResolvesServerCert for SingleCert {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_tokens_are_answered() {
        let challenges = Challenges::default();
        let token = "LoqXcYV8q5ONbJQxbmR7SCTNo3tiAXDfowyjxAjEuX0";
        let path = format!("{HTTP_01_PATH}{token}");
        assert_eq!(challenges.http_01_response("ca", &path), None, "no account yet");
        challenges.set_account("ca", &"thumb".into());
        challenges.set_account("another", &"other".into());
        assert_eq!(challenges.http_01_response("ca", &path), Some(format!("{token}.thumb")));
        for bad in [
            "",
            "short",
            "../../../../etc/passwd-and-more",
            "<script>alert(1)</script>",
            "a%41aaaaaaaaaaaaaaaaaaaaaaa",
        ] {
            assert_eq!(
                challenges.http_01_response("ca", &format!("{HTTP_01_PATH}{bad}")),
                None,
                "{bad}"
            );
        }
        assert_eq!(
            challenges.http_01_response("ca", &format!("{HTTP_01_PATH}{}", "a".repeat(129))),
            None
        );
        assert_eq!(challenges.http_01_response("ca", &format!("/other/{token}")), None);
    }
}
