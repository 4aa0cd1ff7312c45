//! Sites stored in the cluster. Each is one object in the engines, with a name and its certificate
//! chain. The format is described in `docs/cluster-sites.md`.

use keycore_wire::{
    GivenId, GivenLabel, MAX_GIVEN_NAME, MAX_OBJECT, ObjectAttribute, ObjectClass, ObjectContent,
};
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use crate::x509::parse;
use crate::{DnsName, name_covers};

const PREFIX: &str = "site:";
const POST_QUANTUM_PREFIX: &str = "site-pq:";

const POST_QUANTUM_SUFFIX: &str = " post-quantum";

/// Attribute codes, from the vendor-defined range of PKCS#11.
const DUE: u64 = 0xc853_0001;
const FORCED: u64 = 0xc853_0002;
const FAILURE: u64 = 0xc853_0003;
const PROGRESS: u64 = 0xc853_0004;
const PROPERTIES: u64 = 0xc853_0005;

/// A stored site: one host name or wildcard, and its certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSite {
    /// The name that clients request.
    pub name: DnsName,
    /// The chain in DER, leaf first. Empty until ACME has issued the first certificate.
    pub chain: Vec<Vec<u8>>,
    /// `None` if the operator provides the certificates.
    pub renewal: Option<Renewal>,
    /// Which of the site's certificates this is. Each has an object of its own.
    pub kind: CertificateKind,
    /// The chain's `CertificatePropertyList`, which has its trust anchor ID.
    pub properties: Option<Vec<u8>>,
}

/// One of the two certificates that a site can have by ACME.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateKind {
    /// The certificate that any client can get.
    Classical,
    /// The certificate of `acme.post-quantum-profile`.
    PostQuantum,
}

/// The renewal state of a site whose certificates the proxies order by ACME.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Renewal {
    /// The time when a proxy should next process the site, in Unix time. This is also a lease: the
    /// proxy that works on the site keeps extending it, so that another one takes over if it dies.
    pub due: u64,
    /// Whether to order a certificate even though the current one is not due.
    pub is_forced: bool,
    /// Why the last attempt failed.
    pub failure: Option<String>,
    /// Opaque order state, which lets another proxy resume the order.
    pub progress: Vec<u8>,
}

/// A site exceeds the size limits of an object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SiteTooLarge {
    /// The name is too long.
    #[error("site names are limited to {} characters", MAX_GIVEN_NAME - PREFIX.len())]
    Name,
    /// The chain is too large. Contains the size of the object in bytes.
    #[error("the site needs {0} bytes, but the limit is {MAX_OBJECT}: use a shorter chain")]
    Chain(usize),
}

impl Renewal {
    /// One week in seconds. Sites are indexed by the week in which they are due.
    pub const WEEK: u64 = 7 * 24 * 3600;

    /// The id of all sites that are due in the week with this number.
    pub fn week_id(week: u64) -> GivenId {
        format!("site-due:{week}").into_bytes().try_into().unwrap_or_default()
    }
}

impl CertificateKind {
    /// The label of the object with this certificate of a site; `None` if the name is too long.
    pub fn label(self, name: &str) -> Option<GivenLabel> {
        format!("{}{name}", self.prefix()).try_into().ok()
    }

    /// Extracts the site name from the label of an object of this kind.
    pub fn name_from_label(self, label: &GivenLabel) -> Option<&str> {
        label.as_str().strip_prefix(self.prefix())
    }

    /// Returns the name of a site's order in logs, findings and metrics.
    pub fn subject(self, name: &str) -> Box<str> {
        match self {
            Self::Classical => name.into(),
            Self::PostQuantum => format!("{name}{POST_QUANTUM_SUFFIX}").into(),
        }
    }

    /// Extracts the site name from a [subject](Self::subject) of this kind.
    pub fn name_from_subject(self, subject: &str) -> Option<&str> {
        match (self, subject.strip_suffix(POST_QUANTUM_SUFFIX)) {
            (Self::Classical, None) => Some(subject),
            (Self::Classical, Some(_)) => None,
            (Self::PostQuantum, name) => name,
        }
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Classical => PREFIX,
            Self::PostQuantum => POST_QUANTUM_PREFIX,
        }
    }
}

impl StoredSite {
    /// The label of a marker object that is rewritten whenever a site is removed. It is needed
    /// because engines list changed objects, but not deleted ones.
    pub const REMOVALS: &str = "sites:removed";

    /// Creates a site with its classical certificate.
    pub fn new(name: DnsName, chain: Vec<Vec<u8>>, renewal: Option<Renewal>) -> Self {
        Self { name, chain, renewal, kind: CertificateKind::Classical, properties: None }
    }

    /// The label of a name's object; `None` if the name is too long.
    pub fn label(name: &str) -> Option<GivenLabel> {
        CertificateKind::Classical.label(name)
    }

    /// Extracts the site name from an object's label.
    pub fn name_from_label(label: &GivenLabel) -> Option<&str> {
        CertificateKind::Classical.name_from_label(label)
    }

    /// The object to write after a site was deleted.
    pub fn removal_marker() -> ObjectContent {
        ObjectContent {
            class: ObjectClass::Data,
            id: GivenId::default(),
            label: Self::REMOVALS.to_owned().try_into().unwrap_or_default(),
            value: Vec::new(),
            attributes: Vec::new(),
        }
    }

    /// Parses an object; `None` if it is not a valid site.
    pub fn from_content(content: &ObjectContent) -> Option<Self> {
        Self::parse(CertificateKind::Classical, content)
    }

    /// Like [`Self::from_content`], for an object of either kind.
    pub fn from_any_content(content: &ObjectContent) -> Option<Self> {
        Self::from_content(content).or_else(|| Self::parse(CertificateKind::PostQuantum, content))
    }

    /// Like [`Self::from_content`], for an object of this kind.
    pub fn parse(kind: CertificateKind, content: &ObjectContent) -> Option<Self> {
        let name = kind.name_from_label(&content.label)?.parse().ok()?;
        let mut chain = Vec::new();
        let mut rest = &content.value[..];
        while !rest.is_empty() {
            let (tail, _) = x509_parser::asn1_rs::Sequence::from_der(rest).ok()?;
            chain.push(rest[..rest.len() - tail.len()].to_vec());
            rest = tail;
        }
        let attribute = |code| {
            let matching = content.attributes.iter().find(|attribute| attribute.code == code);
            matching.map(|attribute| &attribute.value[..])
        };
        let renewal = match attribute(DUE) {
            None => None,
            Some(due) => Some(Renewal {
                due: u64::from_be_bytes(due.try_into().ok()?),
                is_forced: attribute(FORCED).is_some(),
                failure: attribute(FAILURE).map(|text| String::from_utf8_lossy(text).into_owned()),
                progress: attribute(PROGRESS).unwrap_or_default().to_vec(),
            }),
        };
        let properties = attribute(PROPERTIES).map(<[u8]>::to_vec);
        Some(Self { name, chain, renewal, kind, properties })
    }

    /// Encodes the site as an object.
    ///
    /// # Errors
    ///
    /// [`SiteTooLarge`].
    pub fn content(&self) -> Result<ObjectContent, SiteTooLarge> {
        let attributes = self.renewal.iter().flat_map(|renewal| {
            [
                (DUE, Some(renewal.due.to_be_bytes().to_vec())),
                (FORCED, renewal.is_forced.then(Vec::new)),
                (FAILURE, renewal.failure.clone().map(String::into_bytes)),
                (PROGRESS, Some(renewal.progress.clone())),
            ]
        });
        let attributes = attributes.chain([(PROPERTIES, self.properties.clone())]);
        let attribute =
            |(code, value): (_, Option<_>)| Some(ObjectAttribute { code, value: value? });
        let week = self.renewal.as_ref().map(|renewal| renewal.due / Renewal::WEEK);
        let content = ObjectContent {
            class: ObjectClass::Data,
            id: week.map(Renewal::week_id).unwrap_or_default(),
            label: self.kind.label(self.name.as_str()).ok_or(SiteTooLarge::Name)?,
            value: self.chain.concat(),
            attributes: attributes.filter_map(attribute).collect(),
        };
        match content.length() {
            ..=MAX_OBJECT => Ok(content),
            length => Err(SiteTooLarge::Chain(length)),
        }
    }

    /// When the site's certificate expires; `None` if it has none.
    pub fn not_after(&self) -> Option<OffsetDateTime> {
        Some(parse(self.chain.first()?).ok()?.validity().not_after.to_datetime())
    }

    /// Whether clients accept the site's certificate for its name.
    pub fn is_covered(&self) -> bool {
        let names = self.chain.first().map(|leaf| dns_names(leaf)).unwrap_or_default();
        names.iter().any(|certified| name_covers(certified.as_str(), self.name.as_str()))
    }
}

/// The host names and wildcards in a certificate.
pub fn dns_names(der: &[u8]) -> Vec<DnsName> {
    let Ok(parsed) = parse(der) else { return Vec::new() };
    let names = parsed.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let dns_name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => name.parse().ok(),
        _ => None,
    };
    names.filter_map(dns_name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(name: &str, certified: &str) -> StoredSite {
        let generated = rcgen::generate_simple_self_signed([certified.to_owned()]).unwrap();
        let chain = vec![generated.cert.der().to_vec(); 2];
        StoredSite::new(name.parse().unwrap(), chain, None)
    }

    #[test]
    fn site_round_trips_through_an_object() {
        let manual = site("a.example", "a.example");
        let renewal = Renewal {
            due: 3 * Renewal::WEEK + 1,
            is_forced: true,
            failure: Some("no".to_owned()),
            progress: b"{}".to_vec(),
        };
        let ordered = StoredSite { renewal: Some(renewal), ..manual.clone() };
        let new = StoredSite { chain: vec![], renewal: Some(Renewal::default()), ..manual.clone() };
        for (site, id) in [(&manual, ""), (&ordered, "site-due:3"), (&new, "site-due:0")] {
            let content = site.content().unwrap();
            assert_eq!(content.label.as_str(), "site:a.example");
            assert_eq!(content.id.as_bytes(), id.as_bytes());
            assert_eq!(StoredSite::from_content(&content).as_ref(), Some(site));
        }
        let mut truncated = manual.content().unwrap();
        truncated.value.pop();
        assert_eq!(
            (
                StoredSite::from_content(&truncated),
                StoredSite::from_content(&StoredSite::removal_marker())
            ),
            (None, None)
        );
        let long = StoredSite { chain: vec![manual.chain[0].clone(); 100], ..manual };
        assert!(matches!(long.content(), Err(SiteTooLarge::Chain(_))));
    }

    #[test]
    fn post_quantum_object_is_not_mistaken_for_a_site() {
        let kind = CertificateKind::PostQuantum;
        let site = StoredSite { kind, properties: Some(vec![0, 0]), ..site("a.example", "b") };
        let content = site.content().unwrap();
        assert_eq!(content.label.as_str(), "site-pq:a.example");
        assert_eq!(StoredSite::from_content(&content), None);
        assert_eq!(StoredSite::from_any_content(&content), Some(site));
    }

    #[test]
    fn a_wildcard_covers_one_label() {
        for (name, certified, is_covered) in [
            ("a.example", "A.example", true),
            ("x.a.example", "*.a.example", true),
            ("*.a.example", "*.a.example", true),
            ("a.example", "*.a.example", false),
            ("y.x.a.example", "*.a.example", false),
            ("*.a.example", "x.a.example", false),
        ] {
            assert_eq!(site(name, certified).is_covered(), is_covered, "{name} {certified}");
        }
    }
}
