//! Finds the CAA records that apply to a name (RFC 8659, section 3).

use hsm_certs::DnsName;
use simple_dns::TYPE;
use simple_dns::rdata::RData;

use super::query::{MAX_ALIASES, Resolvers, name_eq, parent};
use crate::acme::error::AcmeError;
use crate::config::NameServer;

/// The records that apply to a name.
#[derive(Default)]
pub(in crate::acme) struct CaaSet {
    /// ` at OWNER`, for messages; empty without records.
    pub(in crate::acme) place: String,
    pub(in crate::acme) records: Vec<CaaRecord>,
}

/// One CAA record.
pub(in crate::acme) struct CaaRecord {
    pub(in crate::acme) flags: u8,
    /// In lower case.
    pub(in crate::acme) tag: String,
    pub(in crate::acme) value: String,
}

/// Returns the records of `name`, or else of its nearest parent that has any, with their owner.
pub(in crate::acme) async fn caa_records(
    resolvers: &[NameServer],
    name: &DnsName,
) -> Result<CaaSet, AcmeError> {
    let resolvers = Resolvers::new(resolvers).await?;
    let mut next = if name.as_str().starts_with('*') { parent(name) } else { Some(name.clone()) };
    while let Some(name) = next {
        // The search continues above the alias, not above its target.
        next = parent(&name);
        let (owner, records) = records_at(&resolvers, name).await?;
        if !records.is_empty() {
            return Ok(CaaSet { place: format!(" at {owner}"), records });
        }
    }
    Ok(CaaSet::default())
}

/// Returns the end of the CNAME chain from `name`, and its records.
async fn records_at(
    resolvers: &Resolvers,
    mut name: DnsName,
) -> Result<(DnsName, Vec<CaaRecord>), AcmeError> {
    for _ in 0..=MAX_ALIASES {
        let answers = resolvers.query(&name, TYPE::CAA, |owner, data| match data {
            RData::CAA(caa) if name_eq(owner, &name) => Some(Ok(CaaRecord {
                flags: caa.flag,
                tag: String::try_from(caa.tag.clone()).unwrap_or_default().to_ascii_lowercase(),
                value: String::from_utf8_lossy(&caa.value).into_owned(),
            })),
            RData::CNAME(alias) if name_eq(owner, &name) => Some(Err(alias.0.to_string())),
            _ => None,
        });
        let answers: Result<Vec<_>, _> = answers.await?.into_iter().collect();
        match answers {
            Ok(records) => return Ok((name, records)),
            Err(target) => name = target.parse().map_err(hsm_certs::Error::from)?,
        }
    }
    Err(AcmeError::Dns(format!("more than {MAX_ALIASES} CNAME records lead to {name}")))
}
