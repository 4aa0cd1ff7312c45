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
    certificates: Vec<Entry>,
    by_name: HashMap<Box<str>, Vec<usize>>,
    /// The certificate of each host before the reload.
    previous: HashMap<Box<str>, Arc<LoadedCertificate>>,
}

impl CertificateIndex {
    /// Adds a certificate, unless it is not valid or its key can't sign.
    pub(crate) fn add(
        &mut self,
        path: &Path,
        certificate: &Arc<LoadedCertificate>,
        is_from_configured_ca: bool,
        keys: &KnownKeys,
    ) {
        if certificate.problems(keys, OffsetDateTime::now_utc()).all(|it| it.severity() == 0) {
            for name in &certificate.names {
                self.by_name.entry(name.clone()).or_default().push(self.certificates.len());
            }
            self.certificates.push(Entry {
                path: path.to_owned(),
                certificate: Arc::clone(certificate),
                is_from_configured_ca,
                is_kept: false,
            });
        }
    }

    /// Records the certificate that `hosts` were served with before the reload.
    pub(crate) fn set_previous(&mut self, hosts: &[HostPattern], served: &Arc<LoadedCertificate>) {
        let entries = hosts.iter().map(|host| (host.certified_name().into(), Arc::clone(served)));
        self.previous.extend(entries);
    }

    /// Marks the certificate from `path` as one that a site had when it changed to ACME.
    pub(crate) fn set_kept(&mut self, path: &Path) {
        self.certificates.iter_mut().for_each(|it| it.is_kept |= it.path == path);
    }

    /// Returns the names of its certificates that a wildcard matches, but for that wildcard itself.
    pub(crate) fn names_below(&self, wildcard: &HostPattern) -> Vec<HostPattern> {
        let names = self.by_name.keys().filter(|name| !name.starts_with('*'));
        let names = names.filter(|name| hsm_certs::name_covers(wildcard.certified_name(), name));
        names.filter_map(|name| name.parse().ok()).collect()
    }

    /// Selects certificates for the `unserved` ones among a site's `hosts`. Among those with the
    /// highest [`Preference`], it prefers the one that covers most hosts, then the newest, and then
    /// the one that was added last. A host gets none if that is the site's `own` certificate.
    pub(crate) fn select<'a>(
        &self,
        unserved: impl IntoIterator<Item = &'a HostPattern>,
        hosts: &[HostPattern],
        own: Option<&LoadedCertificate>,
    ) -> Vec<InterimCertificate> {
        let coverage = |names: &[Box<str>]| {
            hosts.iter().filter(|host| names_cover(names, &host.to_certified())).count()
        };
        let mut coverages = HashMap::new();
        let mut selected = Vec::<InterimCertificate>::new();
        for host in unserved {
            let name = host.certified_name();
            let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
            let names = [name].into_iter().chain(wildcard.as_deref());
            let previous = names.clone().chain(["*"]).find_map(|name| self.previous.get(name));
            let indexes = names.filter_map(|name| self.by_name.get(name)).flatten();
            let best = indexes
                .map(|&index| (index, &self.certificates[index]))
                .filter(|(_, it)| names_cover(&it.certificate.names, &host.to_certified()))
                .max_by_key(|&(index, it)| {
                    let LoadedCertificate { names, validity, .. } = &*it.certificate;
                    let covered = *coverages.entry(index).or_insert_with(|| coverage(names));
                    let preference = it.preference(previous.map(Arc::as_ref), own);
                    (preference, covered, validity.not_before, index)
                });
            let Some((_, best)) = best.filter(|(_, it)| !it.is(own)) else { continue };
            match selected.iter_mut().find(|it| best.is(Some(&*it.certificate))) {
                Some(known) => known.hosts.push(host.clone()),
                None => selected.push(InterimCertificate {
                    hosts: vec![host.clone()],
                    path: best.path.clone(),
                    certificate: Arc::clone(&best.certificate),
                }),
            }
        }
        selected
    }
}

struct Entry {
    path: PathBuf,
    certificate: Arc<LoadedCertificate>,
    is_from_configured_ca: bool,
    is_kept: bool,
}

impl Entry {
    fn is(&self, other: Option<&LoadedCertificate>) -> bool {
        other.is_some_and(|it| it.certified_key.cert == self.certificate.certified_key.cert)
    }

    fn preference(
        &self,
        previous: Option<&LoadedCertificate>,
        own: Option<&LoadedCertificate>,
    ) -> Preference {
        if self.is_from_configured_ca {
            Preference::ConfiguredCa
        } else if self.is(previous) {
            Preference::Previous
        } else if self.is_kept {
            Preference::Kept
        } else if self.is(own) {
            Preference::Own
        } else {
            Preference::Other
        }
    }
}

/// The evidence that a host's clients trust a certificate, from the weakest to the strongest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Preference {
    Other,
    /// It is in the file of the host's site.
    Own,
    /// A site was served with it when it changed to `acme.directory`. This survives a restart.
    Kept,
    /// The host was served with it before the reload.
    Previous,
    /// It was ordered from `acme.directory`.
    ConfiguredCa,
}
