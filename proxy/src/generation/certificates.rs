//! Chooses the certificates of a generation: those in the files that the configuration names,
//! unless clients would be worse off with them than with the previous ones.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use super::{Generation, LookedUp, SharedResources, StartError};
use crate::certs::chain::ChainError;
use crate::certs::choice::{Certificates, NeverChosen};
use crate::certs::directory::CertificateDirectory;
use crate::certs::files::{CertificateError, CertificateFiles, LoadedCertificate};
use crate::certs::health::{KeyState, Problem};
use crate::certs::served::{Candidate, HeldBack, ServedCertificate, SiteCertificates};
use crate::config::{Config, SiteSettings};
use crate::outgoing::trust::TrustError;
use crate::signing::{End, ProofError};

/// What a certificate is used for.
#[derive(Clone, Copy)]
struct Purpose<'a> {
    end: End,
    name: &'a str,
    /// The site; `None` for a certificate that the proxy shows to servers, which don't compare its
    /// names.
    site: Option<&'a SiteSettings>,
}

/// The certificates of a generation that is being made.
pub(super) struct Loading<'a> {
    resources: &'a SharedResources,
    pub(super) previous: Option<&'a Generation>,
    pub(super) files: CertificateFiles,
    pub(super) sites: BTreeMap<Box<str>, SiteCertificates>,
    /// By upstream: the certificate that the proxy shows to its servers.
    pub(super) shown: BTreeMap<Box<str>, SiteCertificates>,
    pub(super) directories: Vec<LookedUp>,
    /// The certificate that was served from each file before. Collected when first needed.
    by_path: OnceCell<HashMap<&'a Path, &'a Arc<LoadedCertificate>>>,
    /// Why no engine could be asked. Kept so that not every site waits for the same timeout.
    nobody_asked: Option<ProofError>,
}

impl<'a> Loading<'a> {
    pub(super) fn new(resources: &'a SharedResources, previous: Option<&'a Generation>) -> Self {
        Self {
            resources,
            previous,
            files: CertificateFiles::default(),
            sites: BTreeMap::new(),
            shown: BTreeMap::new(),
            directories: Vec::new(),
            by_path: OnceCell::new(),
            nobody_asked: None,
        }
    }

    /// Loads a site's certificates. If a certificate comes by ACME and is missing or can't be used,
    /// the site begins without one.
    pub(super) fn of(
        &mut self,
        config: &Config,
        settings: &SiteSettings,
    ) -> Result<Certificates, StartError> {
        if settings.cert.is_looked_up() {
            let directory = self.directory(settings.cert.directory(), settings)?;
            self.directories.push((settings.name().into(), Arc::clone(&directory)));
            return Ok(Certificates::looked_up(directory));
        }
        let files = config.certificate_files(settings);
        let purpose = Purpose { end: End::Server, name: settings.name(), site: Some(settings) };
        let before =
            self.previous.and_then(|previous| previous.certificates_of.get(settings.name()));
        let mut site = SiteCertificates::new(End::Server);
        for (at, path) in files.iter().enumerate() {
            let before = before.and_then(|before| before.previous_for(at, &files));
            match self.choose(path, purpose, before) {
                Ok(served) => site.served.push(served),
                Err(error) if settings.cert.is_acme() => {
                    site = SiteCertificates {
                        pending: Some(awaited(path, &error)),
                        ..SiteCertificates::new(End::Server)
                    };
                    self.sites.insert(settings.name().into(), site);
                    return Ok(Certificates::pending());
                }
                Err(error) => return Err(refusal(settings, error)),
            }
        }
        let several = |site: &SiteCertificates| {
            let keys =
                site.served.iter().map(|served| Arc::clone(&served.certificate.certified_key));
            Certificates::several(keys.collect())
        };
        let certificates = several(&site).or_else(|source| {
            let failed = |source: NeverChosen| StartError::Certificates {
                site: settings.name().to_owned(),
                path: files[source.at].clone(),
                source,
            };
            // Each file can be used, but not all of them together, because one now has a
            // certificate of the wrong kind. The wrong one may be any of them, so all previous
            // certificates stay.
            let before = before.filter(|before| before.served.len() == files.len()).ok_or(source);
            let before = before.map_err(failed)?;
            let reason = Arc::from(format!("{}: {source}", files[source.at].display()));
            let kept = before.served.iter().zip(&files);
            let kept = kept.map(|(kept, path)| {
                Candidate::new(&kept.certificate, Some(settings)).serve(path, None)
            });
            site.served = kept.collect();
            site.served[source.at].held_back = Some(HeldBack {
                problem: Problem::Stale { kind: "never-chosen", reason },
                candidate: None,
            });
            several(&site).map_err(failed)
        })?;
        self.sites.insert(settings.name().into(), site);
        Ok(certificates)
    }

    /// Loads the certificate that the proxy shows to the servers of an upstream.
    pub(super) fn shown(
        &mut self,
        upstream: &str,
        path: &Path,
    ) -> Result<Arc<CertifiedKey>, TrustError> {
        let name: Box<str> = format!("upstream {upstream}").into();
        let before = self.previous.and_then(|previous| previous.shown.get(&name));
        let before = before.and_then(|before| before.previous_for(0, &[path.to_owned()]));
        let served =
            self.choose(path, Purpose { end: End::Client, name: upstream, site: None }, before);
        let served = served.map_err(|error| match error {
            CertificateError::Chain(source) => TrustError::from(source),
            CertificateError::Key(source) => source.into(),
        })?;
        let certified_key = Arc::clone(&served.certificate.certified_key);
        let certificates =
            SiteCertificates { served: vec![served], ..SiteCertificates::new(End::Client) };
        self.shown.insert(name, certificates);
        Ok(certified_key)
    }

    /// Chooses the certificate in the file, unless clients are better off with the previous one.
    fn choose(
        &mut self,
        path: &Path,
        purpose: Purpose<'_>,
        before: Option<&ServedCertificate>,
    ) -> Result<ServedCertificate, CertificateError> {
        let files_before = self.previous.map(|previous| &previous.certificates);
        let read = self.files.load(path, &*self.resources.keys, files_before);
        // A file that the configuration names for the first time must be readable: no other
        // certificate takes its place.
        let before = before.filter(|before| read.is_ok() || before.path == path);
        let before =
            before.map(|before| &before.certificate).or_else(|| self.by_path().get(path).copied());
        let before = before.map(|before| Candidate::new(before, purpose.site));
        let (candidate, before) = match (read, before) {
            (Ok(read), None) => return Ok(Candidate::new(&read, purpose.site).serve(path, None)),
            (Err(error), None) => return Err(error),
            (Err(error), Some(before)) => {
                return Ok(before.serve(path, Some(HeldBack::unreadable(&error))));
            }
            (Ok(read), Some(before)) => (Candidate::new(&read, purpose.site), before),
        };
        if Arc::ptr_eq(&candidate.certificate, &before.certificate) {
            return Ok(candidate.serve(path, None));
        }
        let unproven = self.ascertain(&candidate.certificate, purpose);
        let (keys, now) = (&self.resources.known_keys, OffsetDateTime::now_utc());
        if candidate.may_replace(&before, keys, now) {
            return Ok(candidate.serve(path, None));
        }
        let worst = candidate.problems(keys, now).max_by_key(Problem::severity);
        let (kind, reason) = match (worst, unproven) {
            (Some(problem), _) if problem.severity() > 0 => (problem.kind(), problem.to_string()),
            (_, Some(error)) => ("unproven", error.to_string()),
            // No problem is left, so it is held back only because no engine has proven the key.
            _ => ("unproven", "no engine has signed with its key yet".to_owned()),
        };
        let reason = format!("{}: {reason}", path.display()).into();
        let problem = Problem::Stale { kind, reason };
        Ok(before.serve(path, Some(HeldBack { problem, candidate: Some(candidate) })))
    }

    /// Has an engine sign with the key of a certificate that is to replace another. If no engine
    /// could be asked, returns the reason.
    fn ascertain(
        &mut self,
        certificate: &LoadedCertificate,
        purpose: Purpose<'_>,
    ) -> Option<ProofError> {
        let SharedResources { keys, known_keys, .. } = self.resources;
        if let KeyState::Signs { .. } = certificate.key_state(known_keys) {
            return None;
        }
        if self.nobody_asked.is_none() {
            let proof = known_keys.prove(
                &**keys,
                purpose.end,
                &certificate.spki()?,
                certificate.key,
                purpose.name,
            );
            self.nobody_asked = proof.err();
        }
        self.nobody_asked.clone()
    }

    fn by_path(&self) -> &HashMap<&'a Path, &'a Arc<LoadedCertificate>> {
        self.by_path.get_or_init(|| {
            let sites = self.previous.iter().flat_map(|previous| previous.all_certificates());
            let served = sites.flat_map(|(_, site)| &site.served);
            let served = served.map(|served| (&*served.path, &served.certificate));
            // Only the first generation uses the certificates of the previous process.
            let inherited = self.resources.inherited.iter().filter(|_| self.previous.is_none());
            served.chain(inherited.map(|(path, kept)| (&**path, kept))).collect()
        })
    }

    /// Opens the directory at `path`, or else the cluster's, unless it is open.
    fn directory(
        &self,
        path: Option<&Path>,
        settings: &SiteSettings,
    ) -> Result<Arc<CertificateDirectory>, StartError> {
        let before = self.previous.map_or(&[][..], |previous| &previous.directories);
        if let Some((_, known)) =
            self.directories.iter().chain(before).find(|(_, known)| known.path() == path)
        {
            return Ok(Arc::clone(known));
        }
        let SharedResources { keys, metrics, .. } = self.resources;
        let (keys, lookups) = (Arc::clone(keys), Arc::clone(&metrics.lookups));
        let Some(path) = path else {
            let site = settings.name().to_owned();
            let objects = keys.objects().ok_or(StartError::NoCluster { site })?;
            return Ok(CertificateDirectory::from_cluster(objects, keys, lookups));
        };
        CertificateDirectory::open(path, keys, lookups).map_err(|source| {
            let source = ChainError::Unreadable { path: path.to_owned(), source };
            StartError::Chain { site: settings.name().to_owned(), source }
        })
    }
}

fn awaited(path: &Path, error: &CertificateError) -> Problem {
    Problem::Pending(if path.exists() {
        format!("ordering another one because of: {error}").into()
    } else {
        "it is being ordered".into()
    })
}

fn refusal(settings: &SiteSettings, error: CertificateError) -> StartError {
    let site = settings.name().to_owned();
    match error {
        CertificateError::Chain(source) => StartError::Chain { site, source },
        CertificateError::Key(source) => StartError::Key { site, source },
    }
}
