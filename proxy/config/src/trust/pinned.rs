//! Pinned certificates: peer certificates that are themselves listed as trust anchors.
//!
//! webpki rejects CA certificates (rustls/webpki#205) and version 1 certificates as end entities.
//! But `openssl req -x509` and many appliances create just those, and an operator who lists one as
//! a trust anchor means to trust that exact certificate. So a certificate that webpki rejects for
//! its form is accepted if it matches an anchor byte for byte. Its dates, purpose and name, and the
//! handshake signature, are still verified.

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
use webpki::RawPublicKeyEntity;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The SHA-256 of each trust anchor, for matching against a peer's certificate.
#[derive(Debug, Clone, Default)]
pub struct PinnedCertificates(HashSet<[u8; 32]>);

impl PinnedCertificates {
    /// Pins these anchors.
    pub fn new<'a>(anchors: impl IntoIterator<Item = &'a CertificateDer<'a>>) -> Self {
        Self(anchors.into_iter().map(|anchor| sha256(anchor)).collect())
    }

    /// Overrides webpki's `tls_error` if it concerns the certificate's form or issuer, and the
    /// certificate is pinned and valid at `now`. Names are not checked here: use [`verify_name`]
    /// for a server's certificate.
    ///
    /// # Errors
    ///
    /// Returns `tls_error`, or an error if the certificate is not valid at `now`.
    pub fn accept(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
        tls_error: Error,
    ) -> Result<(), Error> {
        if !is_overridable(&tls_error) || !self.0.contains(&sha256(certificate)) {
            return Err(tls_error);
        }
        let Ok(parsed) = parse(certificate) else { return Err(tls_error) };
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

/// Verifies the extended key usage of a pinned certificate. One without that extension is valid for
/// all purposes (RFC 5280, section 4.2.1.12). webpki rejects a CA certificate before it checks
/// this.
///
/// # Errors
///
/// [`CertificateError::InvalidPurposeContext`].
pub fn verify_purpose(
    certificate: &CertificateDer<'_>,
    required: ExtendedKeyPurpose,
) -> Result<(), Error> {
    let parsed = parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let usage = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    let is_allowed = usage.is_none_or(|usage| match required {
        _ if usage.value.any => true,
        ExtendedKeyPurpose::ClientAuth => usage.value.client_auth,
        ExtendedKeyPurpose::ServerAuth => usage.value.server_auth,
        ExtendedKeyPurpose::Other(_) => false,
    });
    if is_allowed {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurposeContext { required, presented: Vec::new() }.into())
    }
}

/// Verifies that an accepted certificate is for this name: by its alternative names, or by its
/// common name if it has none, as OpenSSL does. One that names no host, like an appliance's
/// `CN=Default Device Certificate`, is identified by its pin alone.
///
/// # Errors
///
/// [`CertificateError::NotValidForNameContext`].
pub fn verify_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    let name_mismatch = || {
        let expected = name.to_owned();
        let presented = common_names(certificate);
        Error::from(CertificateError::NotValidForNameContext { expected, presented })
    };
    if let Ok(Ok(Some(_))) =
        parse(certificate).as_ref().map(|parsed| parsed.subject_alternative_name())
    {
        return verify_server_name(&ParsedCertificate::try_from(certificate)?, name);
    }
    let expected = name.to_str();
    let matches_name =
        |common: &String| match (common.parse::<IpAddr>(), expected.parse::<IpAddr>()) {
            (Ok(common), Ok(expected)) => common == expected,
            (Err(_), Err(_)) => {
                let wildcard = common.strip_prefix("*.").zip(expected.split_once('.'));
                common.eq_ignore_ascii_case(&expected)
                    || wildcard
                        .is_some_and(|(suffix, (_, parent))| suffix.eq_ignore_ascii_case(parent))
            }
            _ => false,
        };
    let is_host = |common: &String| ServerName::try_from(common.trim_start_matches("*.")).is_ok();
    let is_readable = parse(certificate).is_ok_and(|it| it.subject_alternative_name().is_ok());
    let names = common_names(certificate);
    if names.iter().any(matches_name) || (is_readable && !names.iter().any(is_host)) {
        Ok(())
    } else {
        Err(name_mismatch())
    }
}

/// Verifies a TLS 1.2 handshake signature. Unlike rustls, supports version 1 certificates.
///
/// # Errors
///
/// Returns rustls's error.
pub fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let tls_error = match webpki_tls12(message, certificate, dss, algorithms) {
        Err(tls_error) if is_version_1(&tls_error) => tls_error,
        verified => return verified,
    };
    let Some(spki) = public_key(certificate) else { return Err(tls_error) };
    verify_by_key(&spki, dss.scheme, message, dss.signature(), algorithms)
        .map(|()| HandshakeSignatureValid::assertion())
        .map_err(|_| CertificateError::BadSignature.into())
}

/// Verifies a TLS 1.3 handshake signature. Unlike rustls, supports version 1 certificates.
///
/// # Errors
///
/// Returns rustls's error.
pub fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    match webpki_tls13(message, certificate, dss, algorithms) {
        Err(tls_error) if is_version_1(&tls_error) => match public_key(certificate) {
            Some(spki) => verify_tls13_signature_with_raw_key(message, &spki, dss, algorithms),
            None => Err(tls_error),
        },
        verified => verified,
    }
}

/// Returns advice for a certificate that was rejected for its form; `None` for other errors.
pub fn advice(tls_error: &Error) -> Option<&'static str> {
    match webpki_reason(tls_error)? {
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

fn is_overridable(tls_error: &Error) -> bool {
    match tls_error {
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer
            // Old certificates are signed with SHA-1. The signature of a pinned certificate is
            // irrelevant.
            | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
            // Old certificates may have a common name only.
            | CertificateError::NotValidForNameContext { .. },
        ) => true,
        _ => advice(tls_error).is_some(),
    }
}

fn is_version_1(tls_error: &Error) -> bool {
    matches!(webpki_reason(tls_error), Some(webpki::Error::UnsupportedCertVersion))
}

fn webpki_reason(tls_error: &Error) -> Option<&webpki::Error> {
    match tls_error {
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

/// Verifies a signature with a raw public key.
///
/// # Errors
///
/// Returns webpki's error.
pub fn verify_by_key(
    spki: &SubjectPublicKeyInfoDer<'_>,
    scheme: rustls::SignatureScheme,
    message: &[u8],
    signature: &[u8],
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), webpki::Error> {
    let key = RawPublicKeyEntity::try_from(spki)?;
    let matching = algorithms.mapping.iter().filter(|(known, _)| *known == scheme);
    let mut outcome = Err(webpki::Error::InvalidSignatureForPublicKey);
    for &algorithm in matching.flat_map(|(_, all)| *all) {
        outcome = key.verify_signature(algorithm, message, signature);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Parses a certificate. The error is a one-line description.
pub fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    match X509Certificate::from_der(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        Ok((rest, _)) => Err(format!("{} trailing bytes after the DER data", rest.len())),
        Err(error) => Err(error.to_string()),
    }
}
