//! How the proxy speaks TLS with clients.

pub(crate) mod handshake;
mod sha256;
mod tickets;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use quinn_proto::crypto::rustls::QuicServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ProducesTickets, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, SupportedCipherSuite};

pub(crate) use tickets::TicketKeys;

use crate::signing;
use crate::sites::policy::TlsPolicy;
use crate::sites::{Site, Sites};

/// The TLS configurations of all sites: one value for the process, shared by all workers, so that
/// session tickets are good on each of them.
///
/// TLS 1.2 is never on without 1.3: see "What is not configurable" in `docs/configuration.md`.
pub(crate) struct Tls {
    pub(crate) sites: Arc<Sites>,
    /// For TCP, and for QUIC.
    by_policy: HashMap<TlsPolicy, [Configs; 2]>,
    /// Protects the first packets of QUIC, before a site is known.
    quic_initial: Arc<QuicServerConfig>,
}

/// What carries a client's TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Carrier {
    Tcp,
    Quic,
}

/// The configurations for sites with the same policy.
struct Configs {
    /// Uses the client's cipher suite that comes first in [`SUITES`].
    by_our_order: Arc<ServerConfig>,
    /// Uses the cipher suite that the client prefers. Otherwise it is the same as the other.
    by_their_order: Arc<ServerConfig>,
}

/// The cheapest first, on processors with instructions for AES and SHA-256. The key schedule of a
/// TLS 1.3 handshake is some thirty HMACs. With SHA-384, for which there are no instructions, they
/// cost a third of the proxy's work for a handshake.
static SUITES: [SupportedCipherSuite; 9] = [
    sha256::TLS13_AES_128_GCM_SHA256,
    cipher_suite::TLS13_AES_256_GCM_SHA384,
    cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

impl Tls {
    /// The configurations for these sites, with tickets encrypted by these keys.
    pub(crate) fn new(
        sites: &Arc<Sites>,
        tickets: &Arc<TicketKeys>,
    ) -> Result<Self, rustls::Error> {
        let mut by_policy = HashMap::new();
        for site in sites.iter() {
            if !by_policy.contains_key(&site.policy) {
                let configs =
                    Configs::new(&site.policy, Arc::clone(sites), tickets.ticketer(&site.policy))?;
                let of_quic = configs.for_quic();
                by_policy.insert(site.policy.clone(), [configs, of_quic]);
            }
        }
        let policy = TlsPolicy::default();
        let any = Configs::new(&policy, Arc::default(), tickets.ticketer(&policy))?.by_our_order;
        let quic_initial = QuicServerConfig::try_from(any)
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(Self { sites: Arc::clone(sites), by_policy, quic_initial: Arc::new(quic_initial) })
    }

    /// The configuration for a client of this site; `None` if the site is not one of
    /// [`Tls::sites`].
    fn for_client(
        &self,
        hello: &ClientHello<'_>,
        site: &Site,
        carrier: Carrier,
    ) -> Option<Arc<ServerConfig>> {
        self.by_policy.get(&site.policy).map(|configs| configs[carrier as usize].for_client(hello))
    }
}

impl Configs {
    fn new(
        policy: &TlsPolicy,
        sites: Arc<Sites>,
        ticketer: Arc<dyn ProducesTickets>,
    ) -> Result<Self, rustls::Error> {
        // The key exchange groups begin with X25519MLKEM768 (feature `prefer-post-quantum`).
        let provider =
            CryptoProvider { cipher_suites: SUITES.to_vec(), ..aws_lc_rs::default_provider() };
        let verifier = policy
            .client_certificates
            .as_ref()
            .map_or_else(WebPkiClientVerifier::no_client_auth, |clients| clients.verifier());
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(policy.versions())?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(BySni { sites }));
        // `http/1.0` is for clients that offer only the version of their request, such as curl 7.88
        // to 8.4 with `--http1.0`.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        // Tickets instead of a cache: they work on every worker, and cost no memory and no lock.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = ticketer;
        // One ticket, where rustls sends two: a browser that speaks HTTP/2 opens one connection,
        // and each resumed connection brings the next ticket. Clients that need more can ask for
        // them (RFC 9149).
        config.send_tls13_tickets = 1;
        config.max_tls13_tickets = 4;
        let by_their_order = Arc::new(config.clone());
        config.ignore_client_order = true;
        Ok(Self { by_our_order: Arc::new(config), by_their_order })
    }

    fn for_quic(&self) -> Self {
        let of = |config: &ServerConfig| {
            let mut config = config.clone();
            config.alpn_protocols = vec![b"h3".to_vec()];
            Arc::new(config)
        };
        Self { by_our_order: of(&self.by_our_order), by_their_order: of(&self.by_their_order) }
    }

    /// Returns the configuration for a client. A client that puts ChaCha20-Poly1305 first has no
    /// AES instructions, so its own order is used. For all others, the order of [`SUITES`] is used.
    fn for_client(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        use rustls::CipherSuite::{
            TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
            TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, TLS13_CHACHA20_POLY1305_SHA256,
        };
        // The first suite may be a reserved value without meaning (RFC 8701).
        let first = hello.cipher_suites().iter().find(|suite| suite.as_str().is_some());
        let config = match first {
            Some(
                TLS13_CHACHA20_POLY1305_SHA256
                | TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
                | TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
            ) => &self.by_their_order,
            _ => &self.by_our_order,
        };
        Arc::clone(config)
    }
}

/// Finds the certificate by the name that the client asks for. Clients with an unknown name never
/// get here: [`Handshaker`](handshake::Handshaker) has refused them with the right alert.
struct BySni {
    sites: Arc<Sites>,
}

impl ResolvesServerCert for BySni {
    fn resolve(&self, client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let site = self.sites.for_sni(client_hello.server_name())?;
        if site.certificates.lookup().is_some() {
            // It was looked up before the handshake began.
            return signing::in_progress::current()?.certificate.clone();
        }
        site.certificates.for_client(client_hello.signature_schemes()).cloned()
    }
}

impl fmt::Debug for BySni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BySni")
    }
}
