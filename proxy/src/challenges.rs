//! Answers to ACME challenges, by which an authority sees whether a name belongs to this proxy.
//! Shared by all workers and generations.

pub(crate) mod certificate;
mod shared;

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::ServerConfig;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::signing::WatchedKey;
use crate::signing::keys::KeySource;
use shared::PoolAnswers;
pub(crate) use shared::Published;

/// The protocol of TLS-ALPN-01 (RFC 8737, section 6.2).
pub(crate) const ACME_TLS: &[u8] = b"acme-tls/1";

/// The path under which an authority looks for the answer over plain HTTP (RFC 8555, section 8.3).
pub(crate) const HTTP_01_PATH: &str = "/.well-known/acme-challenge/";

/// Lengths of tokens that are answered. 128 random bits have 22 characters (RFC 8555, section 8);
/// the upper limit keeps responses short.
const TOKEN: std::ops::RangeInclusive<usize> = 22..=128;

/// The answers. They are used only when an authority asks, so their locks are on no hot path.
#[derive(Default)]
pub(crate) struct Challenges {
    /// The thumbprint of the account's key, once it is known.
    thumbprint: RwLock<Option<Arc<str>>>,
    /// By name: the TLS configuration for the handshake with an authority that asks for it.
    handshakes: RwLock<HashMap<Box<str>, Arc<ServerConfig>>>,
    pool: Option<PoolAnswers>,
}

/// An answer by TLS-ALPN-01. Dropping it withdraws the answer.
pub(crate) struct Answer {
    challenges: Arc<Challenges>,
    name: Box<str>,
}

impl Challenges {
    /// Answers that are shared with all proxies of the same crypto user.
    pub(crate) fn of_pool(keys: &dyn KeySource) -> Self {
        Self { pool: PoolAnswers::of(keys), ..Self::default() }
    }

    /// Returns the key authorization of HTTP-01 for a path; `None` if the path is not that of a
    /// challenge, or if there is no account yet.
    ///
    /// Every token is answered, not only those that this process asked for. So any proxy of the
    /// same account answers, behind a load balancer and after a restart. The answer only says which
    /// account may prove the name, and only the holder of that account's key can make use of it.
    pub(crate) fn over_http(&self, path: &str) -> Option<String> {
        let token = path.strip_prefix(HTTP_01_PATH).filter(|token| is_token(token))?;
        let thumbprint = self.thumbprint.read().unwrap_or_else(PoisonError::into_inner).clone()?;
        Some(format!("{token}.{thumbprint}"))
    }

    /// Returns the TLS configuration for an authority that asks for `name`; `None` if no proxy has
    /// a challenge for it.
    pub(crate) async fn over_tls(&self, name: &str) -> Option<Arc<ServerConfig>> {
        let own = self.handshakes.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        match own {
            Some(config) => Some(config),
            None => config_with(self.pool.as_ref()?.find(name).await?).ok(),
        }
    }

    /// Lets the other proxies answer for `name`, too, until the result is dropped. Blocks.
    pub(crate) fn publish(&self, name: &str, digest: [u8; 32]) -> Option<Published> {
        self.pool.as_ref()?.publish(name, digest).unwrap_or_else(|error| {
            tracing::warn!(name, %error, "only this proxy can answer a challenge");
            None
        })
    }

    pub(crate) fn has_account(&self) -> bool {
        self.thumbprint.read().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Answers for the account with this thumbprint from now on.
    pub(crate) fn account(&self, thumbprint: &Arc<str>) {
        *self.thumbprint.write().unwrap_or_else(PoisonError::into_inner) =
            Some(Arc::clone(thumbprint));
    }

    /// Answers for `name` with this certificate, until the result is dropped.
    pub(crate) fn answer(
        self: &Arc<Self>,
        name: &str,
        certificate: CertifiedKey,
    ) -> Result<Answer, rustls::Error> {
        let config = config_with(certificate)?;
        self.handshakes.write().unwrap_or_else(PoisonError::into_inner).insert(name.into(), config);
        Ok(Answer { challenges: Arc::clone(self), name: name.into() })
    }
}

/// Whether the client speaks only `acme-tls/1`.
pub(crate) fn is_of_an_authority(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|protocols| protocols.eq([ACME_TLS]))
}

fn config_with(mut certificate: CertifiedKey) -> Result<Arc<ServerConfig>, rustls::Error> {
    certificate.key = Arc::new(WatchedKey(certificate.key));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Only(Arc::new(certificate))));
    config.alpn_protocols = vec![ACME_TLS.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Whether this can be a challenge's token (RFC 8555, section 8.1).
pub(crate) fn is_token(text: &str) -> bool {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    TOKEN.contains(&text.len()) && text.bytes().all(is_base64url)
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.challenges
            .handshakes
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&self.name);
    }
}

#[derive(Debug)]
struct Only(Arc<CertifiedKey>);

impl ResolvesServerCert for Only {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_answered_and_nothing_else_is_said_back() {
        let challenges = Challenges::default();
        let token = "LoqXcYV8q5ONbJQxbmR7SCTNo3tiAXDfowyjxAjEuX0";
        let path = format!("{HTTP_01_PATH}{token}");
        assert_eq!(challenges.over_http(&path), None, "no account yet");
        challenges.account(&"thumb".into());
        assert_eq!(challenges.over_http(&path), Some(format!("{token}.thumb")));
        for bad in [
            "",
            "short",
            "../../../../etc/passwd-and-more",
            "<script>alert(1)</script>",
            "a%41aaaaaaaaaaaaaaaaaaaaaaa",
        ] {
            assert_eq!(challenges.over_http(&format!("{HTTP_01_PATH}{bad}")), None, "{bad}");
        }
        assert_eq!(challenges.over_http(&format!("{HTTP_01_PATH}{}", "a".repeat(129))), None);
        assert_eq!(challenges.over_http(&format!("/other/{token}")), None);
    }
}
