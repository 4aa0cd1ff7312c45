//! The server under test: its address, trusted certificates and TLS settings.

mod base_point;
pub(crate) mod names;
pub(crate) mod request_path;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::ValueEnum;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};
use rustls::{ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{self, PemObject};
use tokio_rustls::TlsConnector;

use crate::target::base_point::{BasePoint, HybridBasePoint};
use crate::target::names::{Numbers, ServerNames};
use crate::target::request_path::RequestPath;
use crate::trust::Verifier;

/// The size of each client's session cache. A client talks to only one server.
const SESSION_CACHE_SIZE: usize = 1;

/// A TLS server and the client configuration for it. Cheap to clone.
#[derive(Clone)]
pub struct Target {
    pub(crate) address: SocketAddr,
    fallbacks: Arc<[SocketAddr]>,
    /// Round-robin counter that selects the first address to try. Unused without fallbacks.
    next_address: Arc<AtomicUsize>,
    pub(crate) server_names: ServerNames,
    pub(crate) connector: TlsConnector,
    pub(crate) verifier: Arc<Verifier>,
    /// Whether every handshake but a client's first must resume a session.
    pub(crate) resume: bool,
    /// The path to request on each connection, if any.
    pub(crate) request: Option<RequestPath>,
    /// One in this many signatures is verified.
    pub(crate) verify_one_in: u32,
}

/// The options of a [`Target`].
#[derive(Clone, Debug)]
pub(crate) struct TargetOptions {
    /// `host:port` or `address:port`; resolved once.
    pub(crate) connect: String,
    /// PEM file of the only trusted certificates. Each is trusted as an issuer and as a server's
    /// own certificate.
    pub(crate) ca: PathBuf,
    /// The server name to send (SNI) and to verify.
    pub(crate) server_name: String,
    /// If set, each handshake replaces `{}` in the name with one of these numbers. All are used
    /// before any is repeated.
    pub(crate) numbers: Option<Numbers>,
    /// How many numbered names to skip, because an earlier run has used them.
    pub(crate) skip: u64,
    /// The only version to offer. By default, all supported versions are offered.
    pub(crate) version: Option<TlsVersion>,
    /// The key exchange groups to offer. If there are none, rustls chooses, and prefers
    /// X25519MLKEM768.
    pub(crate) key_exchange: Vec<KeyExchange>,
    /// Whether to resume sessions, which requires a single server name. Each client makes one full
    /// handshake and then resumes with the previous ticket.
    pub(crate) resume: bool,
    /// The path to request on each connection, if any.
    pub(crate) request: Option<RequestPath>,
    /// The signature of only one in this many handshakes is verified, so that a client with no more
    /// CPU time than the server can keep it busy.
    pub(crate) verify_one_in: NonZeroU32,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum TlsVersion {
    /// RFC 5246.
    #[value(help = None::<&'static str>, name = "1.2")]
    V12,
    /// RFC 8446.
    #[value(help = None::<&'static str>, name = "1.3")]
    V13,
}

/// A key exchange group.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
#[value(rename_all = "lower")]
pub enum KeyExchange {
    /// RFC 7748.
    #[value(help = None::<&'static str>)]
    X25519,
    /// NIST P-256.
    #[value(help = None::<&'static str>)]
    Secp256r1,
    /// NIST P-384.
    #[value(help = None::<&'static str>)]
    Secp384r1,
    /// The post-quantum hybrid of X25519 and ML-KEM-768.
    #[value(help = None::<&'static str>)]
    X25519Mlkem768,
}

impl Target {
    /// Resolves the address, loads the certificates and builds the client configuration. Also
    /// trusts the certificates in `cas`.
    pub(crate) fn with_other_cas(
        options: &TargetOptions,
        cas: &[PathBuf],
    ) -> Result<Self, TargetError> {
        let groups: Vec<_> = options.key_exchange.iter().map(|it| it.group()).collect();
        Self::with_groups(options, &groups, cas)
    }

    /// Like [`Self::with_other_cas`], but offers only X25519, with a key share that costs nothing.
    pub(crate) fn with_insecure_key_share(
        options: &TargetOptions,
        cas: &[PathBuf],
    ) -> Result<Self, TargetError> {
        Self::with_groups(options, &[&BasePoint], cas)
    }

    fn with_groups(
        options: &TargetOptions,
        groups: &[&'static dyn SupportedKxGroup],
        other_cas: &[PathBuf],
    ) -> Result<Self, TargetError> {
        let server_names =
            ServerNames::new(&options.server_name, options.numbers.as_ref(), options.skip)?;
        let provider = Arc::new(provider(groups));
        let verifier = load_verifier(&options.ca, other_cas, &provider, options.verify_one_in)?;
        let verifier = Arc::new(verifier);
        let config = client_config(provider, Arc::clone(&verifier), options.version)
            .map_err(TargetError::Tls)?;
        Ok(Self {
            address: resolve(&options.connect)?,
            fallbacks: Arc::new([]),
            next_address: Arc::default(),
            server_names,
            connector: TlsConnector::from(Arc::new(config)),
            verifier,
            resume: options.resume,
            request: options.request.clone(),
            verify_one_in: options.verify_one_in.get(),
        })
    }

    /// Like [`Self::with_insecure_key_share`], for X25519MLKEM768.
    pub(crate) fn with_cheap_hybrid_key_share(
        options: &TargetOptions,
        cas: &[PathBuf],
    ) -> Result<Self, TargetError> {
        Self::with_groups(options, &[&HybridBasePoint], cas)
    }

    /// Adds further addresses, which handshakes use in round-robin order. A handshake that gets no
    /// response within a second, or loses its connection, tries the next address.
    ///
    /// # Errors
    ///
    /// Fails if an address can't be resolved.
    pub(crate) fn with_fallbacks(mut self, addresses: &[String]) -> Result<Self, TargetError> {
        self.fallbacks =
            addresses.iter().map(|address| resolve(address)).collect::<Result<_, _>>()?;
        Ok(self)
    }

    /// The addresses in the order in which the next handshake tries them.
    pub(crate) fn addresses(&self) -> impl ExactSizeIterator<Item = SocketAddr> + use<'_> {
        let count = 1 + self.fallbacks.len();
        let first = if count == 1 { 0 } else { self.next_address.fetch_add(1, Ordering::Relaxed) };
        (0..count).map(move |attempt| match (first + attempt) % count {
            0 => self.address,
            index => self.fallbacks[index - 1],
        })
    }

    /// Returns a copy for a new client, with its own session cache if resumption is enabled.
    pub(crate) fn for_new_client(&self) -> Self {
        let mut target = self.clone();
        if self.resume {
            let mut config = ClientConfig::clone(self.connector.config());
            config.resumption = Resumption::in_memory_sessions(SESSION_CACHE_SIZE);
            target.connector = TlsConnector::from(Arc::new(config));
        }
        target
    }

    /// Seeds the random number generator before the measurement starts. In a build that collects
    /// CPU jitter, that takes 30 ms, which must not count as server latency.
    pub(crate) fn warm_up(&self) {
        let random = self.connector.config().crypto_provider().secure_random;
        // If this fails, the handshakes will report the error.
        let _ = random.fill(&mut [0; 32]);
    }

    /// Returns the primary address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

fn resolve(connect: &str) -> Result<SocketAddr, TargetError> {
    let failed = |source| TargetError::Address { connect: connect.to_owned(), source };
    connect
        .to_socket_addrs()
        .map_err(failed)?
        .next()
        .ok_or_else(|| failed(io::Error::new(io::ErrorKind::NotFound, "the name has no address")))
}

fn load_verifier(
    ca: &Path,
    other_cas: &[PathBuf],
    provider: &Arc<CryptoProvider>,
    verify_one_in: NonZeroU32,
) -> Result<Verifier, TargetError> {
    let mut certificates = read_certificates(ca)?;
    for other in other_cas {
        certificates.extend(read_certificates(other)?);
    }
    Verifier::new(certificates, provider, verify_one_in)
        .map_err(|source| TargetError::Certificate { path: ca.to_owned(), source })
}

fn read_certificates(ca: &Path) -> Result<Vec<CertificateDer<'static>>, TargetError> {
    let failed = |source| TargetError::Ca { path: ca.to_owned(), source };
    let text = keycore_files::read(ca, keycore_files::MAX_CERTIFICATE_FILE)
        .map_err(|error| failed(pem::Error::Io(error)))?;
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(&text) {
        certificates.push(certificate.map_err(failed)?);
    }
    if certificates.is_empty() {
        return Err(TargetError::NoCertificate(ca.to_owned()));
    }
    Ok(certificates)
}

fn provider(groups: &[&'static dyn SupportedKxGroup]) -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    if groups.is_empty() {
        // As in browsers, the second key share is X25519, and not rustls's default of P-384.
        provider.kx_groups.sort_by_key(|group| group.name() == rustls::NamedGroup::secp384r1);
        // For servers with the algorithms of CNSA 2.0 only.
        provider.kx_groups.push(aws_lc_rs::kx_group::MLKEM1024);
    } else {
        provider.kx_groups = groups.to_vec();
    }
    provider
}

fn client_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<Verifier>,
    version: Option<TlsVersion>,
) -> Result<ClientConfig, rustls::Error> {
    let versions: &[&SupportedProtocolVersion] = match version {
        Some(TlsVersion::V12) => &[&rustls::version::TLS12],
        Some(TlsVersion::V13) => &[&rustls::version::TLS13],
        None => rustls::ALL_VERSIONS,
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(config)
}

impl KeyExchange {
    fn group(self) -> &'static dyn SupportedKxGroup {
        match self {
            Self::X25519 => aws_lc_rs::kx_group::X25519,
            Self::Secp256r1 => aws_lc_rs::kx_group::SECP256R1,
            Self::Secp384r1 => aws_lc_rs::kx_group::SECP384R1,
            Self::X25519Mlkem768 => aws_lc_rs::kx_group::X25519MLKEM768,
        }
    }
}

/// An invalid option of a [`Target`].
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The address can't be resolved.
    #[error("--connect {connect}: {source}; write host:port")]
    Address {
        /// The address as given.
        connect: String,
        /// The cause.
        source: io::Error,
    },
    /// The CA file can't be read.
    #[error("--ca {}: {source}", path.display())]
    Ca {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: pem::Error,
    },
    /// The CA file holds a certificate that can't be a trust anchor.
    #[error("--ca {}: {source}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: rustls::Error,
    },
    /// The CA file holds no certificate.
    #[error("--ca {}: it holds no certificate in PEM", .0.display())]
    NoCertificate(PathBuf),
    /// The server name is neither a DNS name nor an IP address.
    #[error("--server-name {0}: not a host name or an IP address")]
    ServerName(String),
    /// With numbers, the name must contain exactly one `{}`.
    #[error("--server-name {0}: with --numbers, the name must contain {{}} exactly once")]
    Pattern(String),
    /// The group has no X25519 key share.
    #[error("--insecure-key-share requires --key-exchange x25519 or x25519mlkem768")]
    KeyShare,
    /// rustls rejects the TLS settings.
    #[error("invalid TLS settings: {0}")]
    Tls(rustls::Error),
}
