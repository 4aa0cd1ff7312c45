//! The field of a PROXY header that describes the client's TLS connection (section 2.2.6).

use std::io;

use ppp::v2::Type;
use rustls::pki_types::CertificateDer;

use crate::certs::chain::parse;

/// `PP2_CLIENT_SSL`: the client uses TLS.
pub(super) const CLIENT_SSL: u8 = 1;

/// `PP2_CLIENT_CERT_CONN`: the client sent a certificate on this connection.
const CLIENT_CERT_CONN: u8 = 2;

/// `PP2_CLIENT_CERT_SESS`: the client sent a certificate in this session, which may be resumed.
const CLIENT_CERT_SESS: u8 = 4;

/// The result of a client's handshake.
pub(crate) struct TlsDetails<'a> {
    pub(crate) version: &'a str,
    /// The name in rustls.
    pub(crate) cipher_suite: &'a str,
    pub(crate) resumed: bool,
    /// The client's verified certificate.
    pub(crate) certificate: Option<&'a CertificateDer<'a>>,
}

impl TlsDetails<'_> {
    /// Encodes the value of `PP2_TYPE_SSL`, with the same fields and order as HAProxy.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let client = match self.certificate {
            None => CLIENT_SSL,
            Some(_) if self.resumed => CLIENT_SSL | CLIENT_CERT_SESS,
            Some(_) => CLIENT_SSL | CLIENT_CERT_SESS | CLIENT_CERT_CONN,
        };
        // The specification reserves zero for a verified certificate. HAProxy also sends it if
        // there is none, which misleads an upstream that checks only this field.
        let verify = u32::from(self.certificate.is_none());
        let mut value = vec![client];
        value.extend(verify.to_be_bytes());
        let common_name = self.certificate.and_then(common_name);
        for (kind, text) in [
            (Type::SSLVersion, Some(self.version)),
            (Type::SSLCommonName, common_name.as_deref()),
            (Type::SSLCipher, openssl_name(self.cipher_suite)),
        ] {
            let Some(text) = text else { continue };
            value.push(kind.into());
            value.extend(u16::try_from(text.len()).map_err(io::Error::other)?.to_be_bytes());
            value.extend(text.as_bytes());
        }
        Ok(value)
    }
}

/// Returns the subject's first common name. A name with a null byte is left out, because an
/// upstream in C would read `admin\0.example.org` as `admin`.
fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    (!name.is_empty() && !name.contains('\0')).then(|| name.to_owned())
}

/// Returns OpenSSL's name of a cipher suite that the proxy offers.
fn openssl_name(suite: &str) -> Option<&'static str> {
    Some(match suite {
        "TLS13_AES_128_GCM_SHA256" => "TLS_AES_128_GCM_SHA256",
        "TLS13_AES_256_GCM_SHA384" => "TLS_AES_256_GCM_SHA384",
        "TLS13_CHACHA20_POLY1305_SHA256" => "TLS_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256" => "ECDHE-ECDSA-AES128-GCM-SHA256",
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384" => "ECDHE-ECDSA-AES256-GCM-SHA384",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256" => "ECDHE-ECDSA-CHACHA20-POLY1305",
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256" => "ECDHE-RSA-AES128-GCM-SHA256",
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384" => "ECDHE-RSA-AES256-GCM-SHA384",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256" => "ECDHE-RSA-CHACHA20-POLY1305",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
    use rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES;

    use super::*;

    #[test]
    fn every_cipher_suite_has_the_name_that_openssl_lists() {
        let listing = Command::new("openssl").args(["ciphers", "-V"]).output().unwrap().stdout;
        let listing = String::from_utf8(listing).unwrap();
        for suite in ALL_CIPHER_SUITES.iter().map(rustls::SupportedCipherSuite::suite) {
            let [high, low] = u16::from(suite).to_be_bytes();
            let name = openssl_name(suite.as_str().unwrap()).unwrap();
            assert!(listing.contains(&format!("0x{high:02X},0x{low:02X} - {name} ")), "{name}");
        }
    }

    #[test]
    fn a_common_name_with_a_null_byte_is_left_out() {
        for (name, expected) in [("Zo\u{eb}", Some("Zo\u{eb}")), ("admin\0.example.org", None)] {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::CommonName, name);
            let certificate = params
                .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap();
            assert_eq!(common_name(certificate.der()).as_deref(), expected);
        }
    }
}
