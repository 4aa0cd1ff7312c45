//! Certificates that are accepted because the operator's own file has exactly them.
//!
//! webpki accepts no CA's certificate for a server or client (rustls/webpki#205), and none of
//! version 1. Yet that is what `openssl req -x509` and many appliances make, and an operator who
//! writes such a certificate into a file of trust anchors means this very certificate. So a
//! certificate that webpki refuses for its form is accepted if it is among the anchors byte for
//! byte. Its dates, its purpose, its name and the signature of the handshake are verified all the
//! same.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature as webpki_tls12,
    verify_tls13_signature as webpki_tls13, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, ExtendedKeyPurpose};

use crate::certs::chain::parse;
use crate::signing::verify_by_key;

/// The SHA-256 of each trust anchor, to find the certificate that a peer shows among them.
#[derive(Debug, Clone, Default)]
pub(crate) struct PinnedCertificates(HashSet<[u8; 32]>);

impl PinnedCertificates {
    /// Remembers these anchors.
    pub(crate) fn new<'a>(anchors: impl IntoIterator<Item = &'a CertificateDer<'a>>) -> Self {
        Self(anchors.into_iter().map(|anchor| sha256(anchor)).collect())
    }

    /// Decides about a certificate that webpki refused for the reason `refusal`. Accepts it if the
    /// reason is its form or its issuer, and if it is one of these certificates and valid at `now`.
    /// Names are not compared here: a client may have any name, and that of a server is to be
    /// [verified](verify_name).
    ///
    /// # Errors
    ///
    /// The refusal, or that the certificate is not valid at this time.
    pub(crate) fn accept(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
        refusal: Error,
    ) -> Result<(), Error> {
        if !is_about_form(&refusal) || !self.0.contains(&sha256(certificate)) {
            return Err(refusal);
        }
        let Ok(parsed) = parse(certificate) else { return Err(refusal) };
        let unix = |time: i64| {
            UnixTime::since_unix_epoch(Duration::from_secs(time.try_into().unwrap_or(0)))
        };
        let validity = parsed.validity();
        let not_before = unix(validity.not_before.timestamp());
        let not_after = unix(validity.not_after.timestamp());
        if now < not_before {
            return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
        }
        if now > not_after {
            return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
        }
        Ok(())
    }
}

/// Verifies that an accepted certificate is for this purpose. A certificate that names no purpose
/// is for all (RFC 5280, section 4.2.1.12). webpki refuses a CA's certificate before it looks at
/// that.
///
/// # Errors
///
/// [`CertificateError::InvalidPurposeContext`].
pub(crate) fn verify_purpose(
    certificate: &CertificateDer<'_>,
    required: ExtendedKeyPurpose,
) -> Result<(), Error> {
    let parsed = parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let usage = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    let is_for_it = usage.is_none_or(|usage| match required {
        _ if usage.value.any => true,
        ExtendedKeyPurpose::ClientAuth => usage.value.client_auth,
        ExtendedKeyPurpose::ServerAuth => usage.value.server_auth,
        ExtendedKeyPurpose::Other(_) => false,
    });
    if is_for_it {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurposeContext { required, presented: Vec::new() }.into())
    }
}

/// Verifies that an accepted certificate is for this name: by its alternative names, or by its
/// common name if it has none, as OpenSSL does.
///
/// # Errors
///
/// [`CertificateError::NotValidForNameContext`].
pub(crate) fn verify_name(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), Error> {
    let refused = || {
        let (expected, presented) = (name.to_owned(), common_names(certificate));
        Error::from(CertificateError::NotValidForNameContext { expected, presented })
    };
    if let Ok(Ok(Some(_))) =
        parse(certificate).as_ref().map(|parsed| parsed.subject_alternative_name())
    {
        return verify_server_name(&ParsedCertificate::try_from(certificate)?, name);
    }
    let expected = name.to_str();
    let is_it = |common: &String| match (common.parse::<IpAddr>(), expected.parse::<IpAddr>()) {
        (Ok(common), Ok(expected)) => common == expected,
        (Err(_), Err(_)) => {
            let covers = common.strip_prefix("*.").zip(expected.split_once('.'));
            common.eq_ignore_ascii_case(&expected)
                || covers.is_some_and(|(suffix, (_, parent))| suffix.eq_ignore_ascii_case(parent))
        }
        _ => false,
    };
    if common_names(certificate).iter().any(is_it) { Ok(()) } else { Err(refused()) }
}

/// Verifies the signature of a handshake in TLS 1.2, also by a certificate of version 1.
///
/// # Errors
///
/// Those of rustls.
pub(crate) fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let refusal = match webpki_tls12(message, certificate, signed, algorithms) {
        Err(refusal) if is_version_1(&refusal) => refusal,
        verified => return verified,
    };
    let Some(spki) = public_key(certificate) else { return Err(refusal) };
    verify_by_key(&spki, signed.scheme, message, signed.signature(), algorithms)
        .map(|()| HandshakeSignatureValid::assertion())
        .map_err(|_| CertificateError::BadSignature.into())
}

/// Verifies the signature of a handshake in TLS 1.3, also by a certificate of version 1.
///
/// # Errors
///
/// Those of rustls.
pub(crate) fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    match webpki_tls13(message, certificate, signed, algorithms) {
        Err(refusal) if is_version_1(&refusal) => match public_key(certificate) {
            Some(spki) => verify_tls13_signature_with_raw_key(message, &spki, signed, algorithms),
            None => Err(refusal),
        },
        verified => verified,
    }
}

/// Returns what to do about a certificate that was refused for its form; `None` for other reasons,
/// which need no advice.
pub(crate) fn advice(refusal: &Error) -> Option<&'static str> {
    match webpki_reason(refusal)? {
        webpki::Error::CaUsedAsEndEntity => Some(
            "the certificate is a CA certificate (basicConstraints CA:TRUE): add this exact \
             certificate to the trust anchor file, or issue one without CA:TRUE",
        ),
        webpki::Error::UnsupportedCertVersion => Some(
            "the certificate has version 1, without extensions: add this exact certificate to the \
             trust anchor file, or issue one with a subjectAltName",
        ),
        _ => None,
    }
}

fn is_about_form(refusal: &Error) -> bool {
    match refusal {
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer
            // Old certificates are signed with SHA-1. A certificate that signs itself needs no
            // signature.
            | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
            // Old certificates may have a common name only.
            | CertificateError::NotValidForNameContext { .. },
        ) => true,
        _ => advice(refusal).is_some(),
    }
}

fn is_version_1(refusal: &Error) -> bool {
    matches!(webpki_reason(refusal), Some(webpki::Error::UnsupportedCertVersion))
}

fn webpki_reason(refusal: &Error) -> Option<&webpki::Error> {
    match refusal {
        Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
        _ => None,
    }
}

fn public_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    Some(SubjectPublicKeyInfoDer::from(parse(certificate).ok()?.public_key().raw.to_vec()))
}

fn common_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(parsed) = parse(certificate) else { return Vec::new() };
    let names = parsed.subject().iter_common_name();
    names.filter_map(|name| name.as_str().ok().map(str::to_owned)).collect()
}

fn sha256(certificate: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, certificate).as_ref());
    hash
}

#[cfg(test)]
pub(crate) mod tests;
