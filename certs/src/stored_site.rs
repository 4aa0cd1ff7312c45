//! A site that the cluster holds: one name and its certificate, as an object of the engines. The
//! format is in `docs/cluster-sites.md`.

use keycore_wire::{
    GivenId, GivenLabel, MAX_GIVEN_NAME, MAX_OBJECT, ObjectAttribute, ObjectClass, ObjectContent,
};
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use crate::x509::parse;
use crate::{DnsName, name_covers};

const PREFIX: &str = "site:";

/// Attributes from PKCS#11's range for vendors.
const DUE: u64 = 0xc853_0001;
const FORCED: u64 = 0xc853_0002;
const FAILURE: u64 = 0xc853_0003;
const PROGRESS: u64 = 0xc853_0004;

/// One name, or one wildcard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSite {
    /// What clients ask for.
    pub name: DnsName,
    /// In DER, the site's own certificate first. Empty until the first one has come by ACME.
    pub chain: Vec<Vec<u8>>,
    /// `None` if people bring the certificates.
    pub renewal: Option<Renewal>,
}

/// The state of a site whose certificates proxies order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Renewal {
    /// When a proxy takes care of the site next, in Unix time. One that does so keeps moving this
    /// ahead, so the others take over if it dies.
    pub due: u64,
    /// Whether to order a certificate although the present one is young.
    pub is_forced: bool,
    /// Why the last attempt has failed.
    pub failure: Option<String>,
    /// What a proxy notes for the next one.
    pub progress: Vec<u8>,
}

/// A site that fits into no object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SiteTooLarge {
    /// Its name is too long.
    #[error("the cluster holds names of at most {} characters", MAX_GIVEN_NAME - PREFIX.len())]
    Name,
    /// Its certificates are too long.
    #[error("the site takes {0} bytes, and the cluster holds {MAX_OBJECT}: use a shorter chain")]
    Chain(usize),
}

impl Renewal {
    /// The length of the periods by which sites that are due are found, in seconds.
    pub const WEEK: u64 = 7 * 24 * 3600;

    /// The id of all sites that are due in the week with this number.
    pub fn of_week(week: u64) -> GivenId {
        format!("site-due:{week}").into_bytes().try_into().unwrap_or_default()
    }
}

impl StoredSite {
    /// The label of the object that changes when any site is removed. Engines list what has
    /// changed, but not what is gone.
    pub const REMOVALS: &str = "sites:removed";

    /// The label of a name's object; `None` if the name is too long.
    pub fn label(name: &str) -> Option<GivenLabel> {
        format!("{PREFIX}{name}").try_into().ok()
    }

    /// The name that an object with this label is for.
    pub fn name_in(label: &GivenLabel) -> Option<&str> {
        label.as_str().strip_prefix(PREFIX)
    }

    /// The object to write after a site was deleted.
    pub fn removal() -> ObjectContent {
        ObjectContent {
            class: ObjectClass::Data,
            id: GivenId::default(),
            label: Self::REMOVALS.to_owned().try_into().unwrap_or_default(),
            value: Vec::new(),
            attributes: Vec::new(),
        }
    }

    /// Reads an object; `None` if it is no site.
    pub fn of(content: &ObjectContent) -> Option<Self> {
        let name = Self::name_in(&content.label)?.parse().ok()?;
        let (mut chain, mut rest) = (Vec::new(), &content.value[..]);
        while !rest.is_empty() {
            let (behind, _) = x509_parser::asn1_rs::Sequence::from_der(rest).ok()?;
            chain.push(rest[..rest.len() - behind.len()].to_vec());
            rest = behind;
        }
        let attribute = |code| {
            let found = content.attributes.iter().find(|attribute| attribute.code == code);
            found.map(|attribute| &attribute.value[..])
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
        Some(Self { name, chain, renewal })
    }

    /// The site as an object.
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
        let attribute =
            |(code, value): (_, Option<_>)| Some(ObjectAttribute { code, value: value? });
        let week = self.renewal.as_ref().map(|renewal| renewal.due / Renewal::WEEK);
        let content = ObjectContent {
            class: ObjectClass::Data,
            id: week.map(Renewal::of_week).unwrap_or_default(),
            label: Self::label(self.name.as_str()).ok_or(SiteTooLarge::Name)?,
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
    let of_dns = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => name.parse().ok(),
        _ => None,
    };
    names.filter_map(of_dns).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(name: &str, certified: &str) -> StoredSite {
        let made = rcgen::generate_simple_self_signed([certified.to_owned()]).unwrap();
        let chain = vec![made.cert.der().to_vec(); 2];
        StoredSite { name: name.parse().unwrap(), chain, renewal: None }
    }

    #[test]
    fn a_site_is_read_as_it_was_written() {
        let given = site("a.example", "a.example");
        let renewal = Renewal {
            due: 3 * Renewal::WEEK + 1,
            is_forced: true,
            failure: Some("no".to_owned()),
            progress: b"{}".to_vec(),
        };
        let ordered = StoredSite { renewal: Some(renewal), ..given.clone() };
        let new = StoredSite { chain: vec![], renewal: Some(Renewal::default()), ..given.clone() };
        for (site, id) in [(&given, ""), (&ordered, "site-due:3"), (&new, "site-due:0")] {
            let content = site.content().unwrap();
            assert_eq!(content.label.as_str(), "site:a.example");
            assert_eq!(content.id.as_bytes(), id.as_bytes());
            assert_eq!(StoredSite::of(&content).as_ref(), Some(site));
        }
        let mut cut = given.content().unwrap();
        cut.value.pop();
        assert_eq!((StoredSite::of(&cut), StoredSite::of(&StoredSite::removal())), (None, None));
        let long = StoredSite { chain: vec![given.chain[0].clone(); 100], ..given };
        assert!(matches!(long.content(), Err(SiteTooLarge::Chain(_))));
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
