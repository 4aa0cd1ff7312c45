//! Verifies certificates by the configured trust anchors, for the proxy and for `hsm-gateway`.

mod p521;
pub mod pinned;

use std::sync::Arc;

use hsm_certs::name_covers;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{
    CryptoProvider, SupportedKxGroup, WebPkiSupportedAlgorithms, aws_lc_rs as provider,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, ExtendedKeyPurpose, OtherError,
    RootCertStore, SignatureScheme,
};
use x509_parser::extensions::GeneralName;

use crate::config::{KeyExchangeGroup, TlsName, default_kx_groups};
use pinned::{PinnedCertificates, parse};

/// Verifies servers' certificates by trust anchors. Also accepts a certificate that is an anchor
/// itself.
#[derive(Debug)]
pub struct ServerVerifier {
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
    /// Trusts these anchors. `None` if none of the certificates can be an anchor.
    pub fn new(anchors: &[CertificateDer<'static>]) -> Result<Option<Arc<Self>>, Error> {
        Self::with_names(anchors, None, &[])
    }

    /// Like [`Self::new`]. A URI in `tls_name`, or any of `names`, replaces the server name.
    pub fn with_names(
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
    ///
    /// The `preferred` groups are offered before the others, so they get the key shares.
    pub fn client_config(
        self: Arc<Self>,
        client_cert: Option<Arc<CertifiedKey>>,
        preferred: &[KeyExchangeGroup],
    ) -> Result<ClientConfig, Error> {
        let preferred = preferred.iter().map(|group| group.implementation());
        let mut kx_groups = Vec::<&dyn SupportedKxGroup>::new();
        for group in preferred.chain(default_kx_groups()) {
            if !kx_groups.iter().any(|it| it.name() == group.name()) {
                kx_groups.push(group);
            }
        }
        kx_groups.push(&p521::Secp521r1);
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

/// Formats the first few names of a certificate for a message. Some certificates have hundreds.
pub fn abbreviate_names(names: &[Box<str>]) -> String {
    const MAX_SHOWN: usize = 5;
    let shown = names.iter().take(MAX_SHOWN).map(|name| &**name).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_SHOWN) {
        0 if shown.is_empty() => "none".to_owned(),
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
