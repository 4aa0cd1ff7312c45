//! The rustls verifier for client certificates.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ExtendedKeyPurpose,
    SignatureScheme,
};
use x509_parser::extensions::GeneralName;

use crate::certs::chain::parse;
use hsm_proxy_config::trust::pinned::{self, PinnedCertificates};

/// Verifies client certificates against trust anchors. Also accepts a certificate that is itself an
/// anchor.
#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` refuses all clients.
    webpki: Option<Arc<dyn ClientCertVerifier>>,
    /// Whether all anchors are revoked.
    pub(super) is_revoked: bool,
    pinned: PinnedCertificates,
    /// The allowed names. If empty, any name is accepted.
    names: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(
        webpki: Option<Arc<dyn ClientCertVerifier>>,
        pinned: PinnedCertificates,
        names: &[String],
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        Self { webpki, is_revoked: false, pinned, names: names.to_vec(), algorithms }
    }

    /// Names are compared literally, so a wildcard in a certificate matches no other name.
    fn verify_name(&self, certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
        if self.names.is_empty() {
            return Ok(());
        }
        let parsed = parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let alt_names =
            parsed.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
        let alt_names = alt_names.map_or(&[][..], |alt_names| &alt_names.value.general_names);
        let has_name = |name: &String| {
            parsed.subject().iter_common_name().any(|common_name| {
                common_name.as_str().is_ok_and(|common_name| common_name == name)
            }) || alt_names.iter().any(|alt_name| match alt_name {
                GeneralName::DNSName(alt_name) => alt_name.eq_ignore_ascii_case(name),
                GeneralName::URI(uri) => uri == name,
                _ => false,
            })
        };
        if self.names.iter().any(has_name) {
            Ok(())
        } else {
            Err(CertificateError::NotValidForName)
        }
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.webpki.as_ref().is_none_or(|webpki| webpki.client_auth_mandatory())
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.as_ref().map_or(&[], |webpki| webpki.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.is_revoked {
            return Err(CertificateError::Revoked.into());
        }
        let webpki = self.webpki.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        if let Err(tls_error) = webpki.verify_client_cert(end_entity, intermediates, now) {
            self.pinned.accept(end_entity, now, tls_error)?;
            pinned::verify_purpose(end_entity, ExtendedKeyPurpose::ClientAuth)?;
        }
        self.verify_name(end_entity)?;
        Ok(ClientCertVerified::assertion())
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
