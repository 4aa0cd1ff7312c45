//! Validated names for use in certificates.

use core::fmt;
use core::str::FromStr;
use std::net::IpAddr;

use rcgen::SanType;

/// The text is not a valid name for a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid {kind}: {rule}")]
pub struct InvalidCertificateName {
    kind: &'static str,
    text: String,
    rule: &'static str,
}

impl InvalidCertificateName {
    pub(crate) fn new(kind: &'static str, text: impl Into<String>, rule: &'static str) -> Self {
        Self { kind, text: text.into(), rule }
    }
}

/// A DNS name, or a wildcard for one label below it (`*.example.org`), in lower case (RFC 5280,
/// section 4.2.1.6; RFC 6125, section 6.4.3). Underscores are allowed, because names of Windows
/// machines and of containers have them; public CAs refuse them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DnsName(String);

impl DnsName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether the certificate name `certified` covers every host that `name` matches (RFC 6125,
/// section 6.4.3). Both must be in lower case, and either may be a wildcard.
pub fn name_covers(certified: &str, name: &str) -> bool {
    let parent = name.split_once('.').map(|(_, parent)| parent);
    certified == name || certified.strip_prefix("*.").is_some_and(|suffix| Some(suffix) == parent)
}

/// Whether the text is a host name with several labels, or `localhost`.
pub(crate) fn is_host(text: &str) -> bool {
    (text.contains('.') || text == "localhost") && text.parse::<DnsName>().is_ok()
}

impl FromStr for DnsName {
    type Err = InvalidCertificateName;

    fn from_str(text: &str) -> Result<Self, InvalidCertificateName> {
        let invalid = |rule| Err(InvalidCertificateName::new("DNS name", text, rule));
        if !text.is_ascii() {
            return invalid("write international names in their xn-- form");
        }
        let name = text.to_ascii_lowercase();
        let plain = name.strip_prefix("*.").unwrap_or(&name);
        if plain.contains('*') {
            return invalid("a wildcard is a whole first label: *.example.org");
        }
        if name.len() > 253 {
            return invalid("at most 253 characters");
        }
        for label in plain.split('.') {
            if label.is_empty()
                || label.len() > 63
                || label.starts_with('-')
                || label.ends_with('-')
            {
                return invalid(
                    "each label has 1 to 63 characters and no hyphen at its ends; no dot at the \
                     end",
                );
            }
            if !label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
            {
                return invalid("letters, digits, hyphens and underscores only");
            }
        }
        if plain
            .rsplit('.')
            .next()
            .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()))
        {
            return invalid("the last label is a number, as in an IP address");
        }
        Ok(Self(name))
    }
}

impl fmt::Display for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A URI that identifies a client or server, such as the SPIFFE ID `spiffe://example.org/web` (RFC
/// 5280, section 4.2.1.6). URIs are compared exactly.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct UriName(String);

impl UriName {
    /// The limit of SPIFFE IDs.
    const MAX_LEN: usize = 2048;

    /// Parses the URL of a CRL distribution point (RFC 5280, section 4.2.1.13).
    ///
    /// # Errors
    ///
    /// Unless it is an HTTP, HTTPS or LDAP URL.
    pub fn from_crl_url(text: &str) -> Result<Self, InvalidCertificateName> {
        match text.split_once("://") {
            Some(("http" | "https", rest)) if !rest.is_empty() && !rest.starts_with('/') => {
                text.parse()
            }
            Some(("ldap", _)) => text.parse(),
            _ => Err(InvalidCertificateName::new(
                "URL",
                text,
                "write it like http://pki.example.org/ca.crl",
            )),
        }
    }

    /// The URI as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn to_rcgen(&self) -> Result<SanType, rcgen::Error> {
        Ok(SanType::URI(self.as_str().try_into()?))
    }
}

impl FromStr for UriName {
    type Err = InvalidCertificateName;

    /// Requires `://` or `urn:`, so that a host with a port is not read as a URI.
    fn from_str(text: &str) -> Result<Self, InvalidCertificateName> {
        let invalid = |rule| Err(InvalidCertificateName::new("URI", text, rule));
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|first: char| first.is_ascii_alphabetic())
                && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
        };
        let rest = match text.split_once("://") {
            Some((scheme, rest)) if is_scheme(scheme) => Some(rest),
            _ => text.strip_prefix("urn:"),
        };
        if rest.is_none_or(str::is_empty) {
            return invalid("write it like spiffe://example.org/web or urn:example:web");
        }
        if text.len() > Self::MAX_LEN || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return invalid("at most 2,048 ASCII characters, without spaces");
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for UriName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A name of a TLS server: a subject alternative name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum AlternativeName {
    /// A DNS name, which may be a wildcard.
    Dns(DnsName),
    /// An IP address.
    Ip(IpAddr),
}

impl AlternativeName {
    pub(crate) fn to_rcgen(&self) -> Result<SanType, rcgen::Error> {
        Ok(match self {
            Self::Dns(name) => SanType::DnsName(name.as_str().try_into()?),
            Self::Ip(address) => SanType::IpAddress(*address),
        })
    }
}

impl FromStr for AlternativeName {
    type Err = InvalidCertificateName;

    /// Reads an IP address or else a DNS name.
    fn from_str(text: &str) -> Result<Self, InvalidCertificateName> {
        match text.parse() {
            Ok(address) => Ok(Self::Ip(address)),
            Err(_) => text.parse().map(Self::Dns),
        }
    }
}

impl fmt::Display for AlternativeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(name) => name.fmt(f),
            Self::Ip(address) => address.fmt(f),
        }
    }
}

/// The names of a server certificate: at least one, without duplicates, in the given order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerNames(Vec<AlternativeName>);

impl ServerNames {
    /// Maximum number of names in one certificate.
    pub const MAX: usize = 100;

    /// # Errors
    ///
    /// If there is no name, or more than [`ServerNames::MAX`].
    pub fn new(
        names: impl IntoIterator<Item = AlternativeName>,
    ) -> Result<Self, InvalidCertificateName> {
        let mut unique: Vec<AlternativeName> = Vec::new();
        for name in names {
            if !unique.contains(&name) {
                unique.push(name);
            }
            if unique.len() > Self::MAX {
                return Err(InvalidCertificateName::new("list of names", "", "at most 100 names"));
            }
        }
        if unique.is_empty() {
            return Err(InvalidCertificateName::new(
                "list of names",
                "",
                "at least one DNS name or IP address",
            ));
        }
        Ok(Self(unique))
    }

    /// The names.
    pub fn as_slice(&self) -> &[AlternativeName] {
        &self.0
    }

    /// Returns the common name for a request with these names: the first DNS name of at most 64
    /// characters. Some CAs reject an empty subject. Returns `None` if there is no such name,
    /// because Let's Encrypt rejects an IP address as the common name.
    pub fn common_name(&self) -> Option<SubjectText> {
        self.0.iter().find_map(|name| match name {
            AlternativeName::Dns(name) => name.as_str().parse().ok(),
            AlternativeName::Ip(_) => None,
        })
    }
}

/// An attribute of a subject, such as a common name: 1 to 64 characters (X.520's upper bound), none
/// of them a control character, no leading or trailing space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubjectText(String);

impl SubjectText {
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for SubjectText {
    type Err = InvalidCertificateName;

    fn from_str(text: &str) -> Result<Self, InvalidCertificateName> {
        let fits = (1..=64).contains(&text.chars().count());
        if !fits || text.chars().any(char::is_control) || text.trim() != text {
            return Err(InvalidCertificateName::new(
                "subject name",
                text,
                "1 to 64 characters, no control characters, no space at the ends",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for SubjectText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_names_are_lower_case_host_names() {
        assert_eq!("WWW.Example.ORG".parse::<DnsName>().unwrap().as_str(), "www.example.org");
        for valid in [
            "localhost",
            "*.example.org",
            "xn--bcher-kva.example",
            "1.example",
            "a-b.c",
            "PC_01.corp.example",
            "_web.a.example",
        ] {
            assert!(valid.parse::<DnsName>().is_ok(), "{valid}");
        }
        let long = format!("{}.org", "a.".repeat(126));
        for invalid in [
            "",
            ".",
            "a..b",
            "a.",
            "-a.org",
            "a-.org",
            "*",
            "*.",
            "a.*.org",
            "w*.org",
            "**.org",
            "a/b.org",
            "a b",
            "bücher.example",
            "1.2.3.999",
            "a\0.org",
            &long,
        ] {
            assert!(invalid.parse::<DnsName>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn ip_addresses_are_distinguished_from_dns_names() {
        assert_eq!("::1".parse(), Ok(AlternativeName::Ip("::1".parse().unwrap())));
        assert_eq!("127.0.0.1".parse(), Ok(AlternativeName::Ip([127, 0, 0, 1].into())));
        assert!(matches!("a.org".parse(), Ok(AlternativeName::Dns(_))));
    }

    #[test]
    fn server_names_are_non_empty_and_distinct() {
        let name: AlternativeName = "a.org".parse().unwrap();
        assert_eq!(ServerNames::new([name.clone(), name.clone()]).unwrap().as_slice(), [name]);
        assert!(ServerNames::new([]).is_err());
        let many = (0..=ServerNames::MAX).map(|i| format!("h{i}.org").parse().unwrap());
        assert!(ServerNames::new(many).is_err());
    }

    #[test]
    fn the_common_name_is_the_first_host_that_fits() {
        let long = format!("{}.example", "a".repeat(60));
        let common = |names: &[&str]| {
            let names = ServerNames::new(names.iter().map(|name| name.parse().unwrap())).unwrap();
            names.common_name().map(|name| name.to_string())
        };
        assert_eq!(common(&["::1", &long, "b.example", "c.example"]).as_deref(), Some("b.example"));
        assert_eq!(common(&["10.0.0.1", &long]), None);
    }

    #[test]
    fn subject_text_is_bounded_in_characters() {
        assert!("é".repeat(64).parse::<SubjectText>().is_ok());
        for invalid in [String::new(), "é".repeat(65), "a\nb".to_owned(), " a".to_owned()] {
            assert!(invalid.parse::<SubjectText>().is_err(), "{invalid:?}");
        }
    }
}
