//! TLS termination for client connections.

mod compression;
pub(crate) mod handshake;
mod sha256;
mod streams;
mod tickets;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use ::aws_lc_rs::digest::{SHA256, digest};
use quinn_proto::crypto::rustls::QuicServerConfig;
use rustls::crypto::aws_lc_rs::kx_group::MLKEM1024;
use rustls::crypto::aws_lc_rs::{self, cipher_suite};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ProducesTickets, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, SupportedCipherSuite};

pub(crate) use tickets::TicketKeys;

use crate::certs::negotiated::Negotiated;
use crate::certs::selection::{KeyKinds, missing_curve};
use crate::config::{TicketKeySource, TlsSettings};
use crate::signing;
use crate::sites::policy::TlsPolicy;
use crate::sites::{Site, Sites};

/// The TLS configurations of all sites. One instance is shared by all workers, so that session
/// tickets are valid on each of them.
///
/// TLS 1.2 is never enabled without TLS 1.3: see "What is not configurable" in
/// `docs/configuration.md`.
pub(crate) struct Tls {
    pub(crate) sites: Arc<Sites>,
    by_policy: HashMap<TlsPolicy, ByKeyKinds>,
    /// The same for sites and streams with `listen`, by name. The server name alone does not
    /// identify them, so each has configurations of its own.
    by_name: HashMap<Box<str>, ByKeyKinds>,
    /// Protects QUIC Initial packets, before the site is known.
    quic_initial: Arc<QuicServerConfig>,
}

/// Configurations, indexed by [`KeyKinds`] and by [`TransportKind`].
type ByKeyKinds = [Option<[Configs; 2]>; 3];

/// The transport that carries a client's handshake.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TransportKind {
    Tcp,
    Quic,
}

/// The cipher suites and groups of a configuration.
#[derive(Clone, Copy)]
enum Algorithms<'a> {
    /// All cipher suites, and these groups. rustls ranks the groups, whatever their order.
    Groups(&'a [&'static dyn SupportedKxGroup]),
    Cnsa2,
    /// rustls requires AES-128 in a configuration for QUIC. It is never negotiated: the server's
    /// order applies, and clients without AES-256 are refused before they get a configuration.
    Cnsa2Quic,
}

/// The configurations for sites with the same policy.
struct Configs {
    /// Picks the cipher suite by the server's order.
    server_order: Arc<ServerConfig>,
    /// The same configuration, but picks the cipher suite by the client's order.
    client_order: Arc<ServerConfig>,
}

/// The cipher suites after `TLS13_AES_128_GCM_SHA256`, cheapest first on processors with AES and
/// SHA-256 instructions. The TLS 1.3 key schedule takes about thirty HMACs. With SHA-384, which has
/// no such instructions, they are a third of the proxy's cost for a handshake.
static OTHER_SUITES: [SupportedCipherSuite; 8] = [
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
        settings: &TlsSettings,
        tickets: &Arc<TicketKeys>,
    ) -> Result<Self, rustls::Error> {
        let is_cnsa2 = sites.is_cnsa2;
        let groups = settings.kx_groups();
        let configured = Algorithms::Groups(&groups);
        let ticketer_for = |mut context: [u8; 32], kinds| {
            if settings.ticket_keys == TicketKeySource::Off {
                return None;
            }
            // A session that another preset, or another kind of key, authenticated must not be
            // resumed.
            let kinds: Option<&[u8]> = match kinds {
                KeyKinds::Classical => None,
                KeyKinds::MlDsa => Some(b"ml-dsa"),
                KeyKinds::Both => Some(b"ml-dsa and classical"),
            };
            for label in is_cnsa2.then_some(&b"cnsa2"[..]).into_iter().chain(kinds) {
                let bound = digest(&SHA256, &[&context[..], label].concat());
                context.copy_from_slice(bound.as_ref());
            }
            Some(tickets.ticketer_for(context))
        };
        #[allow(clippy::mutable_key_type, reason = "client policies are hashed by their digest")]
        let mut by_policy = HashMap::<_, ByKeyKinds>::new();
        let mut by_name = HashMap::<_, ByKeyKinds>::new();
        for site in sites.iter() {
            let all = if site.listen.is_empty() {
                by_policy.entry(site.policy.clone()).or_default()
            } else {
                by_name.entry(site.name().into()).or_default()
            };
            // With a lookup, each name has a certificate of either kind.
            let looked_up = site.certificates.lookup().map(|_| KeyKinds::MlDsa);
            let negotiated =
                site.certificates.negotiated().into_iter().flat_map(Negotiated::key_kinds);
            for kinds in
                [site.certificates.key_kinds()].into_iter().chain(looked_up).chain(negotiated)
            {
                if all[kinds as usize].is_some() {
                    continue;
                }
                let resolver = if site.listen.is_empty() {
                    SniResolver::Sites(Arc::clone(sites))
                } else {
                    SniResolver::Site(Arc::clone(site))
                };
                let ticketer = ticketer_for(streams::ticket_context(site), kinds);
                let resolver = Arc::new(resolver);
                let new = |algorithms| {
                    Configs::new(&site.policy, algorithms, &resolver, ticketer.as_ref())
                };
                let mut configs = new(if is_cnsa2 { Algorithms::Cnsa2 } else { configured })?;
                if let Some(stream) = &site.stream {
                    configs = configs.with_alpn(&stream.options.alpn);
                }
                let quic = if is_cnsa2 {
                    new(Algorithms::Cnsa2Quic)?.for_quic()
                } else {
                    configs.for_quic()
                };
                all[kinds as usize] = Some([configs, quic]);
            }
        }
        let policy = TlsPolicy::default();
        let resolver = Arc::new(SniResolver::Sites(Arc::default()));
        // Initial packets use AES-128-GCM under any preset (RFC 9001, section 5.2).
        let fallback = Configs::new(&policy, configured, &resolver, None)?.server_order;
        let quic_initial = QuicServerConfig::try_from(fallback)
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(Self {
            sites: Arc::clone(sites),
            by_policy,
            by_name,
            quic_initial: Arc::new(quic_initial),
        })
    }

    /// The configuration for a client of this site; `None` if the site is not one of
    /// [`Tls::sites`].
    fn for_client(
        &self,
        hello: &ClientHello<'_>,
        site: &Site,
        kinds: KeyKinds,
        transport: TransportKind,
    ) -> Option<Arc<ServerConfig>> {
        let configs = if site.listen.is_empty() {
            self.by_policy.get(&site.policy)
        } else {
            self.by_name.get(site.name())
        };
        Some(configs?[kinds as usize].as_ref()?[transport as usize].for_client(hello))
    }
}

impl Configs {
    fn new(
        policy: &TlsPolicy,
        algorithms: Algorithms<'_>,
        resolver: &Arc<SniResolver>,
        ticketer: Option<&Arc<dyn ProducesTickets>>,
    ) -> Result<Self, rustls::Error> {
        let aes_256 = cipher_suite::TLS13_AES_256_GCM_SHA384;
        let (cipher_suites, kx_groups) = match algorithms {
            Algorithms::Groups(groups) => {
                ([&[sha256::fastest_suite()], &OTHER_SUITES[..]].concat(), groups.to_vec())
            }
            Algorithms::Cnsa2 => (vec![aes_256], vec![MLKEM1024]),
            Algorithms::Cnsa2Quic => (vec![aes_256, sha256::fastest_suite()], vec![MLKEM1024]),
        };
        let provider = CryptoProvider { cipher_suites, kx_groups, ..aws_lc_rs::default_provider() };
        let resolver = Arc::clone(resolver);
        let verifier = policy
            .client_certificates
            .as_ref()
            .map_or_else(WebPkiClientVerifier::no_client_auth, |client_auth| {
                client_auth.verifier()
            });
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(policy.versions())?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(resolver);
        // `http/1.0` is for clients that offer only the version of their request, such as curl 7.88
        // to 8.4 with `--http1.0`.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        // Tickets instead of a cache: they work on every worker, and cost no memory and no lock.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if let Some(ticketer) = ticketer.cloned() {
            config.ticketer = match policy.client_certificates.clone() {
                Some(clients) => Arc::new(handshake::VerifyingTicketer::new(ticketer, clients)),
                None => ticketer,
            };
        }
        // One ticket instead of rustls's default of two: an HTTP/2 browser opens one connection,
        // and each resumption issues the next ticket. Clients that need more can request them (RFC
        // 9149).
        config.send_tls13_tickets = 1;
        config.max_tls13_tickets = 4;
        compression::enable(&mut config);
        config.ignore_client_order = matches!(algorithms, Algorithms::Cnsa2Quic);
        let client_order = Arc::new(config.clone());
        config.ignore_client_order = true;
        Ok(Self { server_order: Arc::new(config), client_order })
    }

    fn for_quic(&self) -> Self {
        self.with_alpn(&["h3"])
    }

    fn with_alpn(&self, protocols: &[impl AsRef<[u8]>]) -> Self {
        let replace = |config: &ServerConfig| {
            let mut config = config.clone();
            config.alpn_protocols = protocols.iter().map(|id| id.as_ref().to_vec()).collect();
            Arc::new(config)
        };
        Self {
            server_order: replace(&self.server_order),
            client_order: replace(&self.client_order),
        }
    }

    /// Returns the configuration for a client. A client that puts ChaCha20-Poly1305 first has no
    /// AES instructions, so its own order is used. For all others, the server's order is used.
    fn for_client(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        use rustls::CipherSuite::{
            TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
            TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, TLS13_CHACHA20_POLY1305_SHA256,
        };
        // Skip GREASE values (RFC 8701).
        let first = hello.cipher_suites().iter().find(|suite| suite.as_str().is_some());
        let config = match first {
            Some(
                TLS13_CHACHA20_POLY1305_SHA256
                | TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
                | TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
            ) => &self.client_order,
            _ => &self.server_order,
        };
        Arc::clone(config)
    }
}

/// Resolves the certificate by SNI. Clients with an unknown name never get here:
/// [`Handshaker`](handshake::Handshaker) has already rejected them with the right alert.
enum SniResolver {
    Sites(Arc<Sites>),
    /// The site has been selected already.
    Site(Arc<Site>),
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let handshake = signing::in_progress::current()?;
        let site = match self {
            Self::Sites(sites) => match client_hello.server_name() {
                Some(name) => sites.for_sni(Some(name))?,
                // The site may have been selected by the address that the client connected to.
                None => sites.named(&handshake.site)?,
            },
            Self::Site(site) => site,
        };
        let certificate = match &handshake.certificate {
            Some(selected) => selected,
            None => site.certificates.for_client(&client_hello, handshake.version)?,
        };
        handshake.missing_curve.set(missing_curve(certificate, &client_hello, handshake.version));
        Some(Arc::clone(certificate))
    }
}

impl fmt::Debug for SniResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SniResolver")
    }
}
