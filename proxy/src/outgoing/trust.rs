//! Decides which servers the proxy trusts when it connects to them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hsm_certs::name_covers;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::aws_lc_rs::kx_group::{
    MLKEM1024, SECP256R1, SECP384R1, X25519, X25519MLKEM768,
};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs as provider};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, ExtendedKeyPurpose, OtherError,
    RootCertStore, SignatureScheme,
};
use x509_parser::extensions::GeneralName;

use keycore_files::{Kind, MAX_CERTIFICATE_FILE, pem_of_kind};

use crate::certs::chain::{ChainError, abbreviate_names, parse};
use crate::certs::pinned::{self, PinnedCertificates};
use crate::config::TlsName;
use crate::signing::keys::KeyError;

/// Why server certificates can't be verified, or the proxy's client certificate can't be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// The file of trust anchors can't be read.
    #[error("can't read {}: {source}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not a PEM file with certificates.
    #[error("{}: {source}", .path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: keycore_files::PemError,
    },
    /// None of the file's certificates can be a trust anchor.
    #[error("{} has no certificate that could be a trust anchor", .0.display())]
    NoAnchors(PathBuf),
    /// The system has no trust anchors.
    #[error(
        "the system has no trust anchors (package ca-certificates): set them with tls-ca, acme.ca \
         or traces.ca"
    )]
    NoSystemAnchors,
    /// The client certificate can't be used.
    #[error("client-cert: {0}")]
    Chain(#[from] ChainError),
    /// The certificate's key can't be used.
    #[error("client-cert: {0}")]
    Key(#[from] KeyError),
    /// A client certificate is configured, but there is no key source for its private key.
    #[error("client-cert: its key is in the engines, but no engines are available")]
    NoKeys,
    /// TLS can't be set up.
    #[error(transparent)]
    Tls(#[from] Error),
}

/// Verifies servers' certificates by trust anchors. Also accepts a certificate that is an anchor
/// itself.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    webpki: Arc<WebPkiServerVerifier>,
    pinned: PinnedCertificates,
    algorithms: WebPkiSupportedAlgorithms,
    roots: Arc<RootCertStore>,
    /// If there are any, certificates must have one of these instead of the server's name.
    names: Vec<TlsName>,
}

/// A trusted certificate has none of the expected names.
#[derive(Debug, thiserror::Error)]
#[error("the certificate is not for {expected}; its {kind}: {presented}")]
struct NameMismatch {
    expected: String,
    kind: &'static str,
    presented: String,
}

impl ServerVerifier {
    /// Trusts the anchors in the file `ca`, or the system's.
    ///
    /// # Errors
    ///
    /// Returns a [`TrustError`] if there are no trust anchors.
    pub(crate) fn from_ca_file(ca: Option<&Path>) -> Result<Arc<Self>, TrustError> {
        Self::new(&anchors(ca)?)?.ok_or_else(|| no_anchors_error(ca))
    }

    /// Trusts these anchors. `None` if none of the certificates can be an anchor.
    pub(crate) fn new(anchors: &[CertificateDer<'static>]) -> Result<Option<Arc<Self>>, Error> {
        Self::with_names(anchors, None, &[])
    }

    /// Like [`Self::new`]. A URI in `tls_name`, or any of `names`, replaces the server name.
    pub(crate) fn with_names(
        anchors: &[CertificateDer<'static>],
        tls_name: Option<&TlsName>,
        names: &[TlsName],
    ) -> Result<Option<Arc<Self>>, Error> {
        let provider: Arc<CryptoProvider> = Arc::new(provider::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let mut roots = RootCertStore::empty();
        // Certificates that can't be parsed are left out.
        roots.add_parsable_certificates(anchors.iter().cloned());
        if roots.is_empty() {
            return Ok(None);
        }
        let roots = Arc::new(roots);
        let webpki =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider).build();
        let webpki = webpki.map_err(|error| Error::General(error.to_string()))?;
        Ok(Some(Arc::new(Self {
            webpki,
            pinned: PinnedCertificates::new(anchors),
            algorithms,
            roots,
            names: names.iter().chain(tls_name.filter(|it| it.uri().is_some())).cloned().collect(),
        })))
    }

    /// Returns a TLS client configuration that uses this verifier. With a client certificate only
    /// TLS 1.3 is enabled, because the engines sign client handshakes only for that version.
    pub(crate) fn client_config(
        self: Arc<Self>,
        client_cert: Option<Arc<CertifiedKey>>,
    ) -> Result<ClientConfig, Error> {
        // The first classical group also gets a key share. That of X25519 is part of the hybrid's,
        // while rustls's default of P-384 costs another key for each connection.
        let kx_groups = vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1, MLKEM1024];
        let provider = CryptoProvider { kx_groups, ..provider::default_provider() };
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = match client_cert {
            Some(_) => builder.with_protocol_versions(&[&TLS13])?,
            None => builder.with_safe_default_protocol_versions()?,
        };
        let builder = builder.dangerous().with_custom_certificate_verifier(self);
        Ok(match client_cert {
            Some(client_cert) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_cert)))
            }
            None => builder.with_no_client_auth(),
        })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.names.is_empty() {
            let verified = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
                let Self { roots, algorithms, .. } = self;
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    roots,
                    intermediates,
                    now,
                    algorithms.all,
                )
            });
            if let Err(tls_error) = verified {
                self.pinned.accept(end_entity, now, tls_error)?;
                pinned::verify_purpose(end_entity, ExtendedKeyPurpose::ServerAuth)?;
            }
            return verify_names(end_entity, &self.names).map(|()| ServerCertVerified::assertion());
        }
        let verified = self.webpki.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        );
        verified.or_else(|tls_error| {
            self.pinned.accept(end_entity, now, tls_error)?;
            pinned::verify_purpose(end_entity, ExtendedKeyPurpose::ServerAuth)?;
            pinned::verify_name(end_entity, server_name)?;
            Ok(ServerCertVerified::assertion())
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        pinned::verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        pinned::verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the proxy's verifier for `hsm-gateway`; `None` if no certificate can be an anchor.
pub fn server_verifier(anchors: &[CertificateDer<'static>]) -> Option<Arc<dyn ServerCertVerifier>> {
    Some(ServerVerifier::new(anchors).ok()??)
}

/// Verifies that a certificate has one of `expected` among its alternative names.
fn verify_names(certificate: &CertificateDer<'_>, expected: &[TlsName]) -> Result<(), Error> {
    let parsed = parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let names = parsed.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let uris = names.clone().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    let hosts = names.filter_map(|name| match name {
        GeneralName::DNSName(host) => Some(*host),
        _ => None,
    });
    let is_present = |name: &TlsName| match (name.server_name(), name.wildcard()) {
        (Some(host), _) => ParsedCertificate::try_from(certificate)
            .is_ok_and(|parsed| verify_server_name(&parsed, host).is_ok()),
        (_, Some(wildcard)) => {
            hosts.clone().any(|host| name_covers(wildcard, &host.to_ascii_lowercase()))
        }
        _ => name.uri().is_some_and(|expected| uris.clone().any(|uri| uri == expected.as_str())),
    };
    if expected.iter().any(is_present) {
        return Ok(());
    }
    let expects_host = expected.iter().any(|name| name.uri().is_none());
    let presented = uris.chain(hosts.filter(|_| expects_host));
    let presented: Vec<Box<str>> =
        presented.map(|it| it.escape_debug().to_string().into()).collect();
    let error = NameMismatch {
        expected: expected.iter().map(TlsName::to_string).collect::<Vec<_>>().join(" or "),
        kind: if expects_host { "names" } else { "URIs" },
        presented: abbreviate_names(&presented),
    };
    Err(Error::Other(OtherError(Arc::new(error))))
}

/// Reads the anchors in the file `ca`, or the system's.
pub(crate) fn anchors(ca: Option<&Path>) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let Some(path) = ca else { return system_anchors() };
    parse_anchors(path, keycore_files::read(path, MAX_CERTIFICATE_FILE))
}

/// Parses the result of reading the file of anchors at `path`.
pub(crate) fn parse_anchors(
    path: &Path,
    text: io::Result<Vec<u8>>,
) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let text = text.map_err(|source| TrustError::File { path: path.to_owned(), source })?;
    let anchors = pem_of_kind(&text, Kind::Certificate)
        .map_err(|source| TrustError::Pem { path: path.to_owned(), source })?;
    Ok(anchors.into_iter().map(|der| CertificateDer::from(der.to_vec())).collect())
}

fn system_anchors() -> Result<Vec<CertificateDer<'static>>, TrustError> {
    // rustls-native-certs reads this file without a size limit, and blocks on a FIFO.
    if let Some(path) = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from)
        && path != Path::new("/dev/null")
        && let Ok(file) = path.metadata()
        && !file.is_dir()
        && (!file.is_file() || file.len() > MAX_CERTIFICATE_FILE as u64)
    {
        let source = io::Error::other(format!(
            "$SSL_CERT_FILE is not a regular file of at most {MAX_CERTIFICATE_FILE} bytes"
        ));
        return Err(TrustError::File { path, source });
    }
    Ok(rustls_native_certs::load_native_certs().certs)
}

pub(crate) fn no_anchors_error(ca: Option<&Path>) -> TrustError {
    match ca {
        Some(path) => TrustError::NoAnchors(path.to_owned()),
        None => TrustError::NoSystemAnchors,
    }
}

/// Replaces a handshake error with advice if the server's certificate was rejected because of its
/// format.
pub(crate) fn with_advice(error: io::Error) -> io::Error {
    let tls_error = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    match tls_error.and_then(pinned::advice) {
        Some(advice) => io::Error::new(error.kind(), advice),
        None => error,
    }
}

#[cfg(test)]
mod tests;
