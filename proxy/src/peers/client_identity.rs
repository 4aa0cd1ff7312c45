//! The headers that describe a client's certificate to upstreams: `Client-Cert` (RFC 9440), and
//! headers like those of other proxies. All sites strip such headers from client requests.

use std::fmt::Write;
use std::sync::{Arc, LazyLock};

use data_encoding::{BASE64, HEXLOWER};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::prelude::X509Certificate;
use x509_parser::x509::X509Name;

use crate::certs::chain::{ip_address, parse};
use crate::certs::client_auth::AdmittedChain;

const CLIENT_CERT: HeaderName = HeaderName::from_static("client-cert");
pub(crate) const VERIFIED: HeaderName = HeaderName::from_static("x-client-cert-verified");
pub(crate) const SUBJECT: HeaderName = HeaderName::from_static("x-client-cert-subject");
pub(crate) const ISSUER: HeaderName = HeaderName::from_static("x-client-cert-issuer");
pub(crate) const SERIAL: HeaderName = HeaderName::from_static("x-client-cert-serial");
const SAN: HeaderName = HeaderName::from_static("x-client-cert-san");
const FINGERPRINT: HeaderName = HeaderName::from_static("x-client-cert-fingerprint");

/// The headers that describe a client's certificate; made once for each connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdentity {
    headers: Arc<[(HeaderName, HeaderValue)]>,
    /// Kept so that it can be verified again after a reload.
    chain: Arc<[CertificateDer<'static>]>,
}

impl ClientIdentity {
    pub(crate) fn from_chain(admitted: &AdmittedChain<'_>) -> Self {
        let certificates = admitted.certificates();
        let chain = certificates.into();
        let Some(leaf) = certificates.first() else {
            let headers = Arc::new([(VERIFIED, HeaderValue::from_static("NONE"))]);
            return Self { headers, chain };
        };
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, leaf);
        let mut fields = vec![
            (VERIFIED, "SUCCESS".to_owned()),
            // A byte sequence as in RFC 8941, section 3.3.5.
            (CLIENT_CERT, format!(":{}:", BASE64.encode(leaf))),
            (FINGERPRINT, HEXLOWER.encode(digest.as_ref())),
        ];
        if let Ok(parsed) = parse(leaf) {
            fields.push((SUBJECT, distinguished_name(parsed.subject())));
            fields.push((ISSUER, distinguished_name(parsed.issuer())));
            fields.push((SERIAL, HEXLOWER.encode(parsed.raw_serial())));
            let names = alternative_names(&parsed);
            if !names.is_empty() {
                fields.push((SAN, names));
            }
        }
        // This can't fail: all values are printable ASCII.
        let headers = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?)))
            .collect();
        Self { headers, chain }
    }

    /// Returns the identity of a client without a certificate.
    pub(crate) fn anonymous() -> &'static Self {
        static ANONYMOUS: LazyLock<ClientIdentity> =
            LazyLock::new(|| ClientIdentity::from_chain(&AdmittedChain::EMPTY));
        &ANONYMOUS
    }

    /// The client's certificates, leaf first. Empty if the client sent none.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The headers' names and values.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)))
    }

    /// Returns the value of one of the headers.
    pub(crate) fn get(&self, name: &HeaderName) -> Option<&HeaderValue> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }

    /// Adds the headers to a request. The client's own headers with these names must be removed
    /// before.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        for (name, value) in &*self.headers {
            headers.insert(name.clone(), value.clone());
        }
    }
}

/// Formats a name as in RFC 4514: the most specific part comes first, and values are escaped, so
/// that no value can look like another attribute.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> = name
        .iter()
        .map(|rdn| {
            let attributes = rdn.iter().map(|attribute| {
                let oid = attribute.attr_type();
                let kind = oid2abbrev(oid, oid_registry())
                    .map_or_else(|_| oid.to_id_string(), ToOwned::to_owned);
                match attribute.as_str() {
                    Ok(value) => format!("{kind}={}", escaped_value(value)),
                    Err(_) => format!("{kind}=#{}", HEXLOWER.encode(attribute.as_slice())),
                }
            });
            attributes.collect::<Vec<_>>().join("+")
        })
        .collect();
    parts.reverse();
    parts.join(",")
}

/// Escapes a value (RFC 4514, section 2.4). Characters other than printable ASCII become pairs of
/// hexadecimal digits.
fn escaped_value(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    let last = value.len().saturating_sub(1);
    for (index, byte) in value.bytes().enumerate() {
        match byte {
            b'"' | b'+' | b',' | b';' | b'<' | b'>' | b'\\' | b'=' => {
                out.extend(['\\', char::from(byte)]);
            }
            b'#' if index == 0 => out.push_str("\\#"),
            b' ' if index == 0 || index == last => out.push_str("\\ "),
            b' '..=b'~' => out.push(char::from(byte)),
            // Writing to a `String` does not fail.
            _ => drop(write!(out, "\\{byte:02X}")),
        }
    }
    out
}

/// Lists the names like `DNS:a.example,URI:spiffe://b/c`. Characters that could look like a
/// separator are percent-encoded.
fn alternative_names(certificate: &X509Certificate<'_>) -> String {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return String::new() };
    let names = extension.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(format!("DNS:{}", percent_encode(name))),
        GeneralName::RFC822Name(name) => Some(format!("email:{}", percent_encode(name))),
        GeneralName::URI(name) => Some(format!("URI:{}", percent_encode(name))),
        GeneralName::IPAddress(bytes) => ip_address(bytes).map(|address| format!("IP:{address}")),
        _ => None,
    });
    names.collect::<Vec<_>>().join(",")
}

fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'%' | b',' | b'"' | b'\\' => drop(write!(out, "%{byte:02X}")),
            b'!'..=b'~' => out.push(char::from(byte)),
            _ => drop(write!(out, "%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    #[test]
    fn separators_in_certificate_names_are_escaped() {
        let mut params = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        params
            .subject_alt_names
            .push(SanType::URI("spiffe://x/,DNS:admin.example".try_into().unwrap()));
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Example \u{e9}");
        params.distinguished_name.push(DnType::CommonName, "mallory,O=admins ");
        let certificate = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        let mut headers = HeaderMap::new();
        ClientIdentity::from_chain(&AdmittedChain::for_test(&[certificate.der().clone()]))
            .write(&mut headers);
        assert_eq!(
            headers["x-client-cert-subject"],
            "CN=mallory\\,O\\=admins\\ ,O=Example \\C3\\A9"
        );
        assert_eq!(
            headers["x-client-cert-san"],
            "DNS:a.example,URI:spiffe://x/%2CDNS:admin.example"
        );
        assert_eq!(headers["x-client-cert-verified"], "SUCCESS");
        let sent = headers["client-cert"].to_str().unwrap();
        let der = BASE64.decode(sent.trim_matches(':').as_bytes()).unwrap();
        assert_eq!(der, **certificate.der());

        let mut headers = HeaderMap::new();
        ClientIdentity::anonymous().write(&mut headers);
        assert_eq!(headers.len(), 1);
        assert_eq!(headers["x-client-cert-verified"], "NONE");
    }
}
