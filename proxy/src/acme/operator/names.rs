//! Lists all names that point at the proxy, and the CAA records to publish for them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::discriminant;
use std::sync::Arc;

use hsm_certs::{DnsName, name_covers};
use rustls::pki_types::CertificateDer;
use x509_parser::oid_registry::{
    OID_CT_LIST_SCT, OID_PKIX_AUTHORITY_INFO_ACCESS, OID_X509_EXT_CERTIFICATE_POLICIES,
};

use crate::acme::caa::CaaAccount;
use crate::acme::cluster::ClusterHosts;
use crate::acme::error::AcmeError;
use crate::acme::renew_now::ordering_site;
use crate::acme::warnings::stored_sites;
use crate::certs::chain::{Chain, parse};
use crate::certs::directory::host_from_file_name;
use crate::certs::files::pem_files;
use crate::config::{AcmeSettings, AcmeUrl, Config, HostPattern};
use crate::signing::keys::KeySource;

/// Maximum number of a directory's files that are read. The others count as foreign.
const MAX_FILES: usize = 2000;

/// A name with any record exists, so wildcards no longer match it (RFC 4592, section 2.2).
const WILDCARD_WARNING: [&str; 2] = [
    "; If a name resolves through a DNS wildcard, a CAA record takes it out of the DNS, with its",
    "; whole branch below the wildcard's domain. First give those names their own address records.",
];

/// The origin of a name's certificate.
#[derive(Clone)]
pub(super) enum Source {
    Ordered(Arc<AcmeSettings>),
    /// An ordered wildcard, so that the name itself is never validated.
    Wildcard(Arc<AcmeSettings>),
    /// A file, a directory, the cluster's store, or the server of a passthrough.
    Foreign,
    /// The same, if the certificate is known to be from a private CA, which needs no record.
    Private,
    /// The name is served without TLS, or only matches the cluster's sites.
    Plain,
}

impl Source {
    /// Classifies a certificate that the proxy does not order; `None` if it is unavailable.
    fn from_leaf(leaf: Option<&CertificateDer<'_>>) -> Self {
        // The CA/Browser Forum requires the first two of public CAs. `hsm cert` writes none.
        let public =
            [OID_X509_EXT_CERTIFICATE_POLICIES, OID_PKIX_AUTHORITY_INFO_ACCESS, OID_CT_LIST_SCT];
        match leaf.map(parse) {
            Some(Ok(leaf)) if !leaf.extensions().iter().any(|it| public.contains(&it.oid)) => {
                Self::Private
            }
            _ => Self::Foreign,
        }
    }
}

/// Returns the DNS names of all sites, streams and passthroughs. A name occurs twice if it has
/// both an ordered and a foreign certificate. Blocks.
pub(super) fn all(
    config: &Config,
    keys: &dyn KeySource,
) -> Result<Vec<(DnsName, Source)>, AcmeError> {
    let mut names = Vec::<(DnsName, Source)>::new();
    let mut add =
        |name: &str, source: &Source| names.extend(name.parse().map(|it| (it, source.clone())));
    for site in &config.sites {
        let mut sources = Vec::new();
        // The renewal of a certificate needs all its names. `check` reports unusable files.
        for chain in site.cert.files().iter().map(|path| Chain::load(path).ok()) {
            let source = Source::from_leaf(chain.as_ref().map(Chain::leaf));
            chain.iter().flat_map(Chain::names).for_each(|name| add(name, &source));
            sources.push(source);
        }
        let files = site.cert.directory().and_then(|it| pem_files(it).ok()).unwrap_or_default();
        for (index, path) in files.iter().enumerate() {
            if let Some(host) = path.file_name().and_then(|it| host_from_file_name(it.to_str()?)) {
                let path = Some(path).filter(|it| index < MAX_FILES && it.is_file());
                let chain = path.and_then(|it| Chain::load(it).ok());
                let source = Source::from_leaf(chain.as_ref().map(Chain::leaf));
                add(host.as_str(), &source);
                sources.push(source);
            }
        }
        let is_private =
            !sources.is_empty() && sources.iter().all(|it| matches!(it, Source::Private));
        let source = if site.cert.is_acme() {
            Source::Ordered(Arc::new(site.acme.apply(&config.acme)))
        } else if is_private {
            Source::Private
        } else if site.has_tls() && !site.cert.is_ordered_in_cluster() {
            Source::Foreign
        } else {
            Source::Plain
        };
        let ordered = if site.cert.is_acme() { ordering_site(config, site) } else { site };
        for name in site.host.iter().map(HostPattern::certified_name) {
            let mut others = ordered.host.iter().map(HostPattern::certified_name);
            let is_covered = others.any(|it| it != name && name_covers(it, name));
            match &source {
                Source::Ordered(it) if is_covered => add(name, &Source::Wildcard(Arc::clone(it))),
                _ => add(name, &source),
            }
        }
    }
    for host in config.passthroughs.iter().flat_map(|it| &it.host) {
        add(host.certified_name(), &Source::Foreign);
    }
    let stored =
        ClusterHosts::new(config.sites.iter().filter(|it| it.cert.is_ordered_in_cluster()));
    if let Some(objects) = keys.objects().filter(|_| !stored.is_empty()) {
        for site in stored_sites(&*objects)? {
            let Some(overrides) = stored.find(site.name.as_str()) else { continue };
            let source = match site.renewal {
                Some(_) => Source::Ordered(Arc::new(overrides.apply(&config.acme))),
                None => {
                    Source::from_leaf(site.chain.first().map(|it| it.as_slice().into()).as_ref())
                }
            };
            add(site.name.as_str(), &source);
        }
    }
    let certified = names.iter().filter(|(_, source)| !matches!(source, Source::Plain));
    let mut seen: HashSet<_> =
        certified.map(|(name, _)| (name.to_string(), discriminant(&Source::Plain))).collect();
    names.retain(|(name, it)| seen.insert((name.to_string(), discriminant(it))));
    Ok(names)
}

/// The CAs that a domain or its wildcard needs.
#[derive(Default, PartialEq)]
struct Needs {
    /// Indexes of the proxy's accounts.
    accounts: BTreeSet<usize>,
    /// Whether it also needs a CA whose name in CAA records is unknown.
    has_unknown: bool,
}

/// Returns a heading and lines of a zone file, whose records allow only the `accounts`. A name that
/// needs another CA gets a comment, because any record would end the search for its parent's.
pub(super) fn records(
    names: &[(DnsName, Source)],
    accounts: &[(&AcmeUrl, CaaAccount)],
) -> Vec<String> {
    let mut domains = BTreeMap::<&str, Needs>::new();
    for (name, source) in names.iter().filter(|(name, _)| name.as_str().contains('.')) {
        let needs = domains.entry(name.as_str().trim_start_matches("*.")).or_default();
        match source {
            Source::Ordered(settings) | Source::Wildcard(settings) => {
                match accounts.iter().position(|it| *it.0 == settings.directory) {
                    Some(index) => needs.accounts.extend([index]),
                    // A private CA without a name for CAA records does not look for them.
                    None => needs.has_unknown |= settings.ca.is_none(),
                }
            }
            Source::Foreign => needs.has_unknown = true,
            Source::Private | Source::Plain => {}
        }
    }
    if domains.values().all(|needs| needs.accounts.is_empty()) {
        domains.entry("DOMAIN").or_default().accounts.insert(0);
    }
    let mut lines = Vec::new();
    let mut has_subdomain = false;
    for (domain, needs) in &domains {
        let parents = || HostPattern::parent_domains(domain).filter_map(|it| domains.get(it));
        let inherited = parents().find(|it| **it != Needs::default()).filter(|it| !it.has_unknown);
        let records = needs.accounts.iter().map(|&index| accounts[index].1.record(domain));
        let previous_len = lines.len();
        if needs.has_unknown {
            lines.push(if parents().any(|it| !it.has_unknown) {
                format!(
                    "; {domain} has another CA: first add an issue record for it, or renewals fail"
                )
            } else {
                format!("; {domain} stays open until you add an issue record for its other CA")
            });
            lines.extend(records.map(|record| format!("; together with: {record}")));
        } else if needs.accounts.is_empty() && inherited.is_none() {
            lines.push(format!("; if {domain} needs no public CA: {domain}. CAA 0 issue \";\""));
        } else if inherited != Some(needs) {
            lines.extend(records);
        }
        has_subdomain |= lines.len() > previous_len && domain.matches('.').count() > 1;
    }
    let mut heading = vec!["To forbid all other accounts and CAs, also for subdomains, publish:"];
    if has_subdomain {
        heading.extend(WILDCARD_WARNING);
    }
    heading.into_iter().map(str::to_owned).chain(lines).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_a_suggested_record_locks_out_is_not_called_open() {
        let settings = AcmeSettings::default();
        let account = CaaAccount::new(
            vec!["ca.example".parse().unwrap()],
            "https://ca.example/1".parse().unwrap(),
        )
        .unwrap();
        let names = [
            ("a.example", Source::Private),
            ("shop.a.example", Source::Foreign),
            ("b.example", Source::Foreign),
            ("shop.b.example", Source::Foreign),
        ];
        let names = names.map(|(name, source)| (name.parse().unwrap(), source));
        let text = records(&names, &[(&settings.directory, account)]).join("\n");
        assert!(text.contains("a.example. CAA 0 issue \";\""), "{text}");
        assert!(text.contains("; shop.a.example has another CA: first add"), "{text}");
        assert!(text.contains("; shop.b.example stays open"), "{text}");
    }
}
