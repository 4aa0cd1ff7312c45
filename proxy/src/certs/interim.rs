//! Finds certificates for the hosts that their site's own certificate does not serve.
//!
//! A certificate belongs to its names. After sites are renamed, split or merged, a host keeps any
//! valid certificate that covers it, until its site has a replacement.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::OffsetDateTime;

use crate::certs::chain::names_cover;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::KnownKeys;
use crate::config::HostPattern;

/// A certificate that some hosts of a site get until the site has its own.
#[derive(Clone)]
pub(crate) struct InterimCertificate {
    pub(crate) hosts: Vec<HostPattern>,
    /// The file that it was read from.
    pub(crate) path: PathBuf,
    pub(crate) certificate: Arc<LoadedCertificate>,
}

/// The certificates that clients accept, by name.
#[derive(Default)]
pub(crate) struct CertificateIndex {
    certificates: Vec<(PathBuf, Arc<LoadedCertificate>)>,
    by_name: HashMap<Box<str>, Vec<usize>>,
}

impl CertificateIndex {
    /// Adds a certificate, unless it is not valid or its key can't sign.
    pub(crate) fn add(
        &mut self,
        path: &Path,
        certificate: &Arc<LoadedCertificate>,
        keys: &KnownKeys,
    ) {
        if certificate.problems(keys, OffsetDateTime::now_utc()).all(|it| it.severity() == 0) {
            for name in &certificate.names {
                self.by_name.entry(name.clone()).or_default().push(self.certificates.len());
            }
            self.certificates.push((path.to_owned(), Arc::clone(certificate)));
        }
    }

    /// Returns the names of its certificates that a wildcard matches, but for that wildcard itself.
    pub(crate) fn names_below(&self, wildcard: &HostPattern) -> Vec<HostPattern> {
        let names = self.by_name.keys().filter(|name| !name.starts_with('*'));
        let names = names.filter(|name| hsm_certs::name_covers(wildcard.certified_name(), name));
        names.filter_map(|name| name.parse().ok()).collect()
    }

    /// Selects certificates for the `unserved` ones among a site's `hosts`. It prefers the one that
    /// covers most hosts, then the newest, and then the one that was added last.
    pub(crate) fn select<'a>(
        &self,
        unserved: impl IntoIterator<Item = &'a HostPattern>,
        hosts: &[HostPattern],
    ) -> Vec<InterimCertificate> {
        let rank = |&index: &usize| {
            let LoadedCertificate { names, validity, .. } = &*self.certificates[index].1;
            let covered = hosts.iter().filter(|host| names_cover(names, &host.to_certified()));
            (covered.count(), validity.not_before, index)
        };
        let mut selected = Vec::<InterimCertificate>::new();
        for host in unserved {
            let covers = |names: &[Box<str>]| names_cover(names, &host.to_certified());
            if let Some(known) = selected.iter_mut().find(|it| covers(&it.certificate.names)) {
                known.hosts.push(host.clone());
                continue;
            }
            let name = host.certified_name();
            let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
            let names = [name].into_iter().chain(wildcard.as_deref());
            let indexes = names.filter_map(|name| self.by_name.get(name)).flatten().copied();
            let best =
                indexes.filter(|&it| covers(&self.certificates[it].1.names)).max_by_key(rank);
            if let Some((path, certificate)) = best.map(|it| self.certificates[it].clone()) {
                selected.push(InterimCertificate { hosts: vec![host.clone()], path, certificate });
            }
        }
        selected
    }
}
