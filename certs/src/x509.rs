//! Parses certificates and reads their extensions.

use std::net::IpAddr;

use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::{AttributeTypeAndValue, X509Version};

use crate::Error;

/// Parses one DER certificate, and rejects trailing data.
pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    let unreadable = |reason: String| Error::Unreadable { what: "certificate", reason };
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(unreadable("trailing bytes after the DER data".to_owned())),
        Err(error) => Err(unreadable(error.to_string())),
    }
}

/// Returns the subject key identifier of a CA certificate.
pub(crate) fn key_identifier<'a>(ca: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    ca.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0),
        _ => None,
    })
}

/// Checks that a certificate allows issuing others; returns its path length.
pub(crate) fn require_ca(certificate: &X509Certificate<'_>) -> Result<Option<u32>, Error> {
    let not_a_ca = |reason| Err(Error::NotACa { reason });
    let mut path_length = None;
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) if constraints.ca => {
                path_length = Some(constraints.path_len_constraint);
            }
            ParsedExtension::KeyUsage(usage) if !usage.key_cert_sign() => {
                return not_a_ca("its key usage lacks keyCertSign");
            }
            _ => {}
        }
    }
    match path_length {
        Some(_) if certificate.subject().iter_rdn().next().is_none() => not_a_ca("it has no name"),
        Some(path_length) => Ok(path_length),
        None if certificate.version() == X509Version::V1 => not_a_ca(
            "it is a version 1 certificate, which can't be a CA; create a new one with \
             basicConstraints=CA:TRUE",
        ),
        None => not_a_ca("it is not a CA certificate (basic constraints)"),
    }
}

/// Parses the 4 or 16 bytes of an iPAddress name.
pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Decodes an attribute of a name, without the spaces at its ends.
pub(crate) fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> String {
    let bytes = attribute.as_slice();
    let text = match attribute.attr_value().tag() {
        // Windows and old programs use these types for letters outside of ASCII.
        Tag::BmpString => {
            let (units, _) = bytes.as_chunks::<2>();
            String::from_utf16_lossy(
                &units.iter().map(|unit| u16::from_be_bytes(*unit)).collect::<Vec<_>>(),
            )
        }
        Tag::T61String => bytes.iter().map(|byte| char::from(*byte)).collect(),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.trim().to_owned()
}
