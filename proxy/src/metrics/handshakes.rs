//! Handshake counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use keycore_wire::SignatureScheme;
use rustls::crypto::aws_lc_rs::ALL_KX_GROUPS;

use super::{Collector, Counters, Page};
use crate::config::is_post_quantum;
use crate::labels::labels;

labels! {
    /// The outcome of a handshake.
    pub(crate) enum HandshakeResult {
        /// A full handshake, with a signature.
        Full = "full",
        /// Resumed with a session ticket.
        Resumed = "resumed",
        /// The handshake timeout expired.
        TimedOut = "timed-out",
        /// The client closed the connection.
        ClientGone = "client-gone",
        /// A load balancer sent no valid PROXY header.
        ProxyHeader = "proxy-header",
        /// The server name (SNI) is missing, invalid or unknown.
        UnknownSite = "unknown-site",
        /// Negotiation failed, or the client does not speak TLS.
        NotTls = "tls-error",
        /// The site has no certificate yet.
        NoCertificate = "no-certificate",
        /// The site's signature queue is full.
        SigningBudget = "signing-budget",
        /// No engine signed.
        NoSignature = "no-signature",
        /// No fiber stack could be allocated.
        NoStack = "no-stack",
        /// A stream's `allow` or `deny` refused the client.
        Denied = "denied",
        /// The connection closed before its first byte of TLS, which is no failure.
        Empty = "empty",
    }
}

/// Handshakes by outcome.
pub(crate) type Handshakes = Counters<HandshakeResult, { HandshakeResult::ALL.len() }>;

impl Collector for Handshakes {
    fn write(&self, page: &mut Page) {
        let family = page.counter("hsm_proxy_handshakes_total", "TLS handshakes by result.");
        self.write_series("result", family);
    }
}

/// Full handshakes by signature scheme, in the order of [`SignatureScheme::ALL`].
#[derive(Default)]
pub(crate) struct Signatures([AtomicU64; SignatureScheme::ALL.len()]);

impl Signatures {
    pub(crate) fn count(&self, scheme: SignatureScheme) {
        if let Some(index) = SignatureScheme::ALL.iter().position(|known| *known == scheme) {
            self.0[index].fetch_add(1, Relaxed);
        }
    }
}

impl Collector for Signatures {
    fn write(&self, page: &mut Page) {
        let mut family = page.counter(
            "hsm_proxy_handshake_signatures_total",
            "Full TLS handshakes by the signature scheme of the site's key.",
        );
        for (scheme, count) in SignatureScheme::ALL.into_iter().zip(&self.0) {
            // TLS does not have this curve.
            if scheme != SignatureScheme::EcdsaSecp256k1Sha256 {
                family.series(&[("scheme", scheme.name())], count.load(Relaxed));
            }
        }
    }
}

/// Handshakes by key exchange group, in the order of [`ALL_KX_GROUPS`].
pub(crate) struct KeyExchanges(Box<[AtomicU64]>);

impl KeyExchanges {
    /// Counts a handshake. `group` is rustls's name, or empty if there was no key exchange.
    pub(crate) fn count(&self, group: &str) {
        let index = ALL_KX_GROUPS.iter().position(|known| known.name().as_str() == Some(group));
        if let Some(index) = index {
            self.0[index].fetch_add(1, Relaxed);
        }
    }
}

impl Default for KeyExchanges {
    fn default() -> Self {
        Self(ALL_KX_GROUPS.iter().map(|_| AtomicU64::new(0)).collect())
    }
}

impl Collector for KeyExchanges {
    fn write(&self, page: &mut Page) {
        let mut family = page.counter(
            "hsm_proxy_handshake_key_exchanges_total",
            "TLS handshakes by key exchange group, and whether that is post-quantum.",
        );
        for (group, count) in ALL_KX_GROUPS.iter().zip(&self.0) {
            let name = group.name().as_str().unwrap_or_default().to_ascii_lowercase();
            let post_quantum = if is_post_quantum(group.name()) { "true" } else { "false" };
            family.series(&[("group", &name), ("post_quantum", post_quantum)], count.load(Relaxed));
        }
    }
}
