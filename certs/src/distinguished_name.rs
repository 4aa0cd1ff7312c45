//! Subjects with any of the common attributes, which may be repeated.

use core::str::FromStr;

use keycore_wire::der::{OBJECT_IDENTIFIER, SEQUENCE, SET, UTF8_STRING, element};
use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::x509::X509Name;

use crate::names::{DnsName, InvalidCertificateName, SubjectText};
use crate::x509::attribute_text;

/// Maximum length of an encoded subject, in bytes. It must fit in the CA's record and in a token.
const MAX_LEN: usize = 1024;

const PRINTABLE_STRING: u8 = 0x13;
const IA5_STRING: u8 = 0x16;

/// An attribute's name in OpenSSL, its identifier, its string type, and its maximum number of
/// characters (RFC 5280, appendix A.1).
type Attribute = (&'static str, &'static [u8], u8, usize);

const COMMON_NAME: Attribute = ("CN", &oid!(raw 2.5.4.3), UTF8_STRING, 64);
const ORGANIZATION: Attribute = ("O", &oid!(raw 2.5.4.10), UTF8_STRING, 64);
const COUNTRY: Attribute = ("C", &oid!(raw 2.5.4.6), PRINTABLE_STRING, 2);
const EMAIL: Attribute = ("emailAddress", &oid!(raw 1.2.840.113549.1.9.1), IA5_STRING, 255);
const ATTRIBUTES: [Attribute; 15] = [
    COMMON_NAME,
    ORGANIZATION,
    COUNTRY,
    EMAIL,
    ("ST", &oid!(raw 2.5.4.8), UTF8_STRING, 128),
    ("L", &oid!(raw 2.5.4.7), UTF8_STRING, 128),
    ("OU", &oid!(raw 2.5.4.11), UTF8_STRING, 64),
    ("DC", &oid!(raw 0.9.2342.19200300.100.1.25), IA5_STRING, 63),
    ("UID", &oid!(raw 0.9.2342.19200300.100.1.1), UTF8_STRING, 256),
    ("serialNumber", &oid!(raw 2.5.4.5), PRINTABLE_STRING, 64),
    ("street", &oid!(raw 2.5.4.9), UTF8_STRING, 128),
    ("postalCode", &oid!(raw 2.5.4.17), UTF8_STRING, 40),
    ("title", &oid!(raw 2.5.4.12), UTF8_STRING, 64),
    ("GN", &oid!(raw 2.5.4.42), UTF8_STRING, 128),
    ("SN", &oid!(raw 2.5.4.4), UTF8_STRING, 128),
];
const SUPPORTED: &str = "the attributes are C, ST, L, O, OU, CN, DC, UID, emailAddress, \
                         serialNumber, street, postalCode, title, GN and SN";

/// The whole subject of a certificate. It is parsed from the syntax of OpenSSL's `-subj`, such as
/// `/C=US/O=Example/CN=ann`, and keeps that order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DistinguishedName(Vec<(Attribute, String)>);

impl DistinguishedName {
    pub(crate) fn new(
        organization: Option<&SubjectText>,
        common_name: Option<&SubjectText>,
    ) -> Self {
        let parts = [(ORGANIZATION, organization), (COMMON_NAME, common_name)].into_iter();
        Self(parts.filter_map(|(attribute, text)| Some((attribute, text?.to_string()))).collect())
    }

    pub(crate) fn from_x509(name: &X509Name<'_>) -> Result<Self, InvalidCertificateName> {
        if name.iter_rdn().any(|rdn| rdn.iter().count() > 1) {
            let rule = "multi-valued RDNs are not supported";
            return Err(InvalidCertificateName::new("subject", name.to_string(), rule));
        }
        name.iter_attributes().try_fold(Self::default(), |subject, attribute| {
            subject.with(&attribute_name(attribute.attr_type()), &attribute_text(attribute))
        })
    }

    /// Whether it has no attribute.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn email_addresses(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(attribute, _)| *attribute == EMAIL).map(|(_, text)| text.as_str())
    }

    pub(crate) fn to_der(&self) -> Vec<u8> {
        let rdns = self.0.iter().flat_map(|((_, oid, tag, _), text)| {
            let value = element(*tag, &[text.as_bytes()]);
            element(SET, &[&element(SEQUENCE, &[&element(OBJECT_IDENTIFIER, &[oid]), &value])])
        });
        element(SEQUENCE, &[&rdns.collect::<Vec<_>>()])
    }

    fn with(mut self, name: &str, text: &str) -> Result<Self, InvalidCertificateName> {
        let invalid =
            |rule| InvalidCertificateName::new("part of a subject", format!("{name}={text}"), rule);
        let attribute = ATTRIBUTES.into_iter().find(|(known, ..)| known.eq_ignore_ascii_case(name));
        let attribute = attribute.ok_or_else(|| invalid(SUPPORTED))?;
        if let Some(rule) = broken_rule(attribute, text) {
            return Err(invalid(rule));
        }
        self.0.push((attribute, text.to_owned()));
        if self.to_der().len() > MAX_LEN {
            return Err(invalid("with it, the subject exceeds 1,024 bytes"));
        }
        Ok(self)
    }
}

impl FromStr for DistinguishedName {
    type Err = InvalidCertificateName;

    fn from_str(text: &str) -> Result<Self, InvalidCertificateName> {
        let rule = r"write it like /C=US/O=Example/CN=ann, with \ before any /, + or \ in a value";
        let invalid = || InvalidCertificateName::new("subject", text, rule);
        let mut characters = text.strip_prefix('/').ok_or_else(invalid)?.chars();
        let mut subject = Self::default();
        while subject.is_empty() || !characters.as_str().is_empty() {
            let mut part = String::new();
            while let Some(character) = characters.next() {
                match character {
                    '/' => break,
                    // OpenSSL would start a multi-valued RDN.
                    '+' => return Err(invalid()),
                    '\\' => part.push(characters.next().ok_or_else(invalid)?),
                    other => part.push(other),
                }
            }
            let (name, value) = part.split_once('=').ok_or_else(invalid)?;
            subject = subject.with(name, value)?;
        }
        Ok(subject)
    }
}

/// Returns the short name of an attribute, or its dotted identifier if it is not supported.
pub(crate) fn attribute_name(oid: &Oid<'_>) -> String {
    let attribute = ATTRIBUTES.into_iter().find(|(_, known, ..)| *known == oid.as_bytes());
    attribute.map_or_else(|| oid.to_id_string(), |(name, ..)| name.to_owned())
}

fn broken_rule(attribute: Attribute, text: &str) -> Option<&'static str> {
    let (_, _, tag, max_length) = attribute;
    let is_country = text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_uppercase());
    let is_mailbox =
        |(user, host): (&str, &str)| !user.is_empty() && host.parse::<DnsName>().is_ok();
    let is_printable = |byte: u8| byte.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&byte);
    if text.is_empty() || text.chars().any(char::is_control) || text.trim() != text {
        Some("give a value, with no control characters and no space at the ends")
    } else if attribute == COUNTRY && !is_country {
        Some("a country is two capital letters, such as US")
    } else if attribute == EMAIL && !text.split_once('@').is_some_and(is_mailbox) {
        Some("write it like ann@example.org")
    } else if tag == IA5_STRING && !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        Some("ASCII only, without spaces")
    } else if tag == PRINTABLE_STRING && !text.bytes().all(is_printable) {
        Some("ASCII letters, digits, spaces and '()+,-./:=? only")
    } else {
        (text.chars().count() > max_length).then_some("it is too long; most allow 64 characters")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_subject_is_refused_with_its_rule() {
        for (text, rule) in [
            ("CN=a", "write it like"),
            ("/", "write it like"),
            ("/CN=a/b", "write it like"),
            ("/CN=a+O=b", "write it like"),
            ("/CN=a\\", "write it like"),
            ("/X=a", "the attributes are"),
            ("/CN=", "give a value"),
            ("/CN=a\nb", "control characters"),
            ("/C=USA", "two capital letters"),
            ("/emailAddress=ann", "ann@example.org"),
            ("/DC=é", "ASCII only"),
            ("/serialNumber=a_b", "ASCII letters"),
            (&format!("/OU={}", "é".repeat(65)), "too long"),
            (&"/OU=a".repeat(100), "1,024 bytes"),
        ] {
            let error = text.parse::<DistinguishedName>().unwrap_err().to_string();
            assert!(error.contains(rule), "{text}: {error}");
        }
    }
}
