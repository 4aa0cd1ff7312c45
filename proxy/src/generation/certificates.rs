//! Selects the certificates for a generation. A certificate file replaces the previous certificate
//! only if it is no worse for clients.

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use super::{Generation, SharedResources, SiteDirectory, StartError};
use crate::certs::chain::{ChainError, names_cover};
use crate::certs::directory::{CertificateDirectory, file_name};
use crate::certs::files::{CertificateError, CertificateFiles, LoadedCertificate, pem_files};
use crate::certs::health::{KeyState, Problem, uncovered_site_hosts};
use crate::certs::history::{History, host_entry};
use crate::certs::interim::{CertificateIndex, InterimCertificate};
use crate::certs::negotiated::Negotiated;
use crate::certs::renewed;
use crate::certs::replacement::{Decision, Judge};
use crate::certs::selection::{Certificates, NeverChosen};
use crate::certs::served::{Candidate, RejectedReplacement, ServedCertificate, SiteCertificates};
use crate::certs::{cnsa2, ocsp};
use crate::config::{Config, Document, HostPattern, SiteSettings};
use crate::file_loader::{Effect, FileLoader, Unusable};
use crate::outgoing::trust::TrustError;
use crate::signing::{ProofError, Side};
use crate::{acme, file_io};

/// The most hosts of a site whose files are looked for in its directory, as by `hsm-proxy check`.
const MAX_CHECKED_HOSTS: usize = 20;

const INTERIM_NOTE: &str = "an earlier one is used, but is not renewed, and a restart may drop it";

/// The intended use of a certificate.
#[derive(Clone, Copy)]
struct Purpose<'a> {
    side: Side,
    name: &'a str,
    /// The site, or `None` for an upstream client certificate, whose names are not checked.
    site: Option<&'a SiteSettings>,
    is_cnsa2: bool,
}

impl Generation {
    /// Stores the chains that have changed since `previous`, and forgets those of the sites that
    /// `config` has removed. Blocks.
    pub(crate) fn record_certificates(&self, config: &Config, previous: Option<&Self>) {
        let known = previous.filter(|it| it.history == self.history).map(|it| &it.recorded);
        // A site that now has another source of certificates continues the history of its hosts.
        let hosts =
            LazyCell::new(|| config.sites.iter().flat_map(host_entries).collect::<HashSet<_>>());
        let mut names: Vec<_> = known.into_iter().flat_map(HashMap::keys).cloned().collect();
        for (name, _) in previous.into_iter().flat_map(Self::directories) {
            let site = previous.and_then(|it| it.sites.named(name)).into_iter();
            names.extend(
                site.flat_map(|it| it.hosts.iter().map(|host| host_entry(host, &it.listen))),
            );
        }
        for name in names {
            if !self.recorded.contains_key(&name) && !hosts.contains(&name) {
                self.history.forget(&name);
            }
        }
        // A controller's sites may still be on their way.
        if let Some(file) = config.file.as_ref().filter(|_| config.control.is_none()) {
            self.history.retain(file, config.sites.iter().flat_map(host_entries).collect());
        }
        let changed = self.recorded.iter().filter(|(name, chain)| {
            known.and_then(|it| it.get(*name)).is_none_or(|it| it.cert != chain.cert)
        });
        self.history.record(changed.map(|(name, it)| (name.clone(), Arc::clone(it))).collect());
    }

    /// Returns why a site's change to or from a directory or the cluster is worse for the clients
    /// of a listed host. `previous` has the `old` settings. Blocks.
    pub(super) fn source_problem(
        &self,
        site: &SiteSettings,
        old: &SiteSettings,
        previous: &Self,
        resources: &SharedResources,
    ) -> Option<String> {
        let has_lookup = site.cert.is_looked_up() || old.cert.is_looked_up();
        if site.cert == old.cert || site.cert.is_acme() || !has_lookup {
            return None;
        }
        let SharedResources { keys, known_keys, .. } = resources;
        let now = OffsetDateTime::now_utc();
        site.host.iter().take(MAX_CHECKED_HOSTS).find_map(|host| {
            let (_, current) = previous.candidates(old, host, resources).into_iter().next()?;
            if ocsp::is_revoked(old, &current.certificate.certified_key.cert) {
                // A lookup knows no OCSP responses, and would keep the stored copy.
                self.history.forget(&host_entry(host, &old.listen));
                return None;
            }
            let prove =
                |it: &LoadedCertificate| it.prove(known_keys, &**keys, Side::Server, site.name());
            let mut problem = None;
            for (path, mut new) in self.candidates(site, host, resources) {
                let history = &self.history;
                let judge = Judge { history, keys: known_keys, file: Some(&path), now };
                match judge.decide(&mut new, &current, prove) {
                    // One acceptable certificate is enough.
                    Decision::Replace => return None,
                    Decision::AwaitKey(reason) | Decision::Keep { reason, .. } => {
                        problem = Some(format!("the new certificate for {host}: {reason}"));
                    }
                }
            }
            problem
        })
    }

    /// Returns a site's certificates for one host, each with its file. Blocks.
    fn candidates(
        &self,
        site: &SiteSettings,
        host: &HostPattern,
        resources: &SharedResources,
    ) -> Vec<(PathBuf, Candidate)> {
        if let Some((_, directory)) = self.directories().find(|it| it.0 == site.name())
            && let Some(chain) = directory.chain_for(host)
            && let Ok(loaded) = LoadedCertificate::new(&chain, None, &*resources.keys)
        {
            let path = directory.path().unwrap_or(Path::new("cluster")).join(file_name(host));
            return vec![(path, Candidate::from_lookup(Arc::new(loaded)))];
        }
        let all = self.site_certificates.get(site.name()).into_iter().flat_map(|it| &it.served);
        all.filter(|it| names_cover(&it.certificate.names, &host.to_certified()))
            .map(|it| (it.path.clone(), Candidate::from_lookup(Arc::clone(&it.certificate))))
            .collect()
    }
}

impl Purpose<'_> {
    /// Checks the algorithms of a certificate from `path` against the preset.
    fn check(self, certificate: &LoadedCertificate, path: &Path) -> Result<(), ChainError> {
        if self.is_cnsa2 {
            cnsa2::check_chain(&certificate.certified_key.cert, path)
        } else {
            Ok(())
        }
    }
}

/// Loads and collects the certificates of a new generation.
pub(super) struct CertificateLoader<'a> {
    resources: &'a SharedResources,
    pub(super) previous: Option<&'a Generation>,
    pub(super) loader: &'a FileLoader<'a>,
    /// The controller's configuration, whose certificates are in memory.
    document: Option<&'a Document>,
    pub(super) files: CertificateFiles,
    pub(super) history: History,
    /// The chosen chains, by their names in `history`.
    pub(super) recorded: HashMap<String, Arc<CertifiedKey>>,
    pub(super) sites: BTreeMap<Box<str>, SiteCertificates>,
    /// Each upstream's client certificate.
    pub(super) client_certs: BTreeMap<Box<str>, SiteCertificates>,
    pub(super) directories: Vec<SiteDirectory>,
    /// The directories of this generation and the previous one. The cluster's has no path.
    open_directories: HashMap<Option<PathBuf>, Arc<CertificateDirectory>>,
    /// The previously served certificate for each file, built on first use.
    by_path: OnceCell<HashMap<&'a Path, &'a Arc<LoadedCertificate>>>,
    /// The sources of interim certificates, built on first use.
    index: Option<CertificateIndex>,
    origins: OnceCell<acme::Origins>,
    /// The error from the first attempt to reach an engine, cached so that the other sites don't
    /// wait for the same timeout.
    engine_error: Option<ProofError>,
}

impl<'a> CertificateLoader<'a> {
    pub(super) fn new(
        resources: &'a SharedResources,
        previous: Option<&'a Generation>,
        loader: &'a FileLoader<'a>,
        config: &'a Config,
    ) -> Self {
        let old = previous.into_iter().flat_map(|previous| &previous.directories);
        let old = old.map(|(_, known)| (known.path().map(Path::to_owned), Arc::clone(known)));
        Self {
            resources,
            previous,
            loader,
            document: config.document().map(Arc::as_ref),
            files: CertificateFiles::default(),
            history: History::default(),
            recorded: HashMap::new(),
            sites: BTreeMap::new(),
            client_certs: BTreeMap::new(),
            directories: Vec::new(),
            open_directories: old.collect(),
            by_path: OnceCell::new(),
            index: None,
            origins: OnceCell::new(),
            engine_error: None,
        }
    }

    /// Loads a site's certificates. If an ACME certificate is missing or unusable, the site starts
    /// with interim certificates, or without any.
    ///
    /// # Errors
    ///
    /// If the site has no usable certificate.
    pub(super) fn load_site(
        &mut self,
        config: &Config,
        settings: &SiteSettings,
    ) -> Result<Certificates, StartError> {
        let certificates = self.load_source(config, settings)?;
        if let Some(path) = config.post_quantum_file(settings) {
            self.load_post_quantum(&path, settings);
        }
        let own = self.sites.get(settings.name()).map(|it| it.negotiated.clone());
        let mut negotiated = Negotiated {
            own: own.unwrap_or_default(),
            cluster: None,
            keys: Arc::clone(&self.resources.known_keys),
        };
        if config.has_post_quantum_in_cluster(settings) {
            negotiated.cluster = Some(self.directory(None, settings)?);
        } else if negotiated.own.is_empty() {
            return Ok(certificates);
        }
        Ok(certificates.with_negotiated(negotiated))
    }

    /// Loads the certificate of `acme.post-quantum-profile`. It needs no predecessor, because the
    /// classical certificate stands in for it.
    fn load_post_quantum(&mut self, path: &Path, settings: &SiteSettings) {
        let old_files = self.previous.map(|previous| &previous.certificates);
        let loaded = self.files.load(path, &*self.resources.keys, self.loader, old_files);
        let Some(site) = self.sites.get_mut(settings.name()) else { return };
        match loaded {
            Ok(it) => site.negotiated.push(Candidate::new(&it, Some(settings)).serve(path, None)),
            Err(CertificateError::Chain(ChainError::Unreadable { source, .. }))
                if source.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                site.unreadable_post_quantum = Some(Problem::unusable_negotiated(error));
            }
        }
    }

    fn load_source(
        &mut self,
        config: &Config,
        settings: &SiteSettings,
    ) -> Result<Certificates, StartError> {
        if !settings.has_tls() {
            self.sites.insert(settings.name().into(), SiteCertificates::new(Side::Server));
            return Ok(Certificates::pending());
        }
        if settings.cert.is_looked_up() {
            let directory = self.directory(settings.cert.directory(), settings)?;
            self.check_directory(&directory);
            self.directories.push((settings.name().into(), Arc::clone(&directory)));
            let interim = self.interim(config, settings, &[]);
            self.check_listed_hosts(&directory, settings, &interim);
            let certificates = Certificates::from_lookup(directory).with_interim(&interim);
            if !interim.is_empty() {
                let site = SiteCertificates { interim, ..SiteCertificates::new(Side::Server) };
                self.sites.insert(settings.name().into(), site);
            }
            return Ok(certificates);
        }
        let certificates = self.load_files(config, settings)?;
        if !settings.cert.is_ordered_in_cluster() {
            return Ok(certificates);
        }
        let directory = self.directory(None, settings)?;
        self.directories.push((settings.name().into(), Arc::clone(&directory)));
        Ok(certificates.with_lookup(directory))
    }

    fn load_files(
        &mut self,
        config: &Config,
        settings: &SiteSettings,
    ) -> Result<Certificates, StartError> {
        let mut files = renewed::certificate_files(config, settings);
        // A controller sends an empty file while it has no certificate.
        files.retain(|path| self.document.and_then(|it| it.certificate(path)) != Some(""));
        let purpose = Purpose {
            side: Side::Server,
            name: settings.name(),
            site: Some(settings),
            is_cnsa2: config.is_cnsa2(),
        };
        let old =
            self.previous.and_then(|previous| previous.site_certificates.get(settings.name()));
        let mut site = SiteCertificates::new(Side::Server);
        site.is_for_https = settings.stream.is_none();
        site.files.clone_from(&files);
        if files.is_empty() && !settings.cert.is_ordered_in_cluster() {
            site.pending = Some(Problem::Pending("the controller has provided none".into()));
        }
        let mut errors = Vec::new();
        for (index, path) in files.iter().enumerate() {
            let old = old.and_then(|old| old.previous_for(index, &files));
            match self.choose(path, purpose, old) {
                Ok(served) => site.served.push(served),
                Err(error) => errors.push(error),
            }
        }
        // If the site lists no other kind of certificate, all clients get these.
        let is_negotiated = ServedCertificate::is_negotiated;
        if !errors.is_empty() || !site.served.iter().all(is_negotiated) {
            (site.negotiated, site.served) = site.served.into_iter().partition(is_negotiated);
            files.retain(|path| site.negotiated.iter().all(|it| it.path != *path));
        }
        site.interim = self.interim(config, settings, &site.served);
        let is_covered = settings.host.iter().all(|host| site.has_interim(host));
        if let Some(host) = site.interim.first().and_then(|it| it.hosts.first())
            && errors.is_empty()
            && !settings.cert.is_acme()
        {
            let reason = format!("no valid certificate in `cert` covers {host}; {INTERIM_NOTE}");
            self.loader.fail(Effect::Substituted, &reason);
        }
        for error in errors {
            if settings.cert.is_acme() {
                site.pending = self.pending(config, &error, &site).filter(|_| !is_covered);
            } else if site.in_use().next().is_none() {
                return Err(start_error(settings, error));
            } else if is_covered {
                let reason = format!("{error}; an earlier certificate for its names is used");
                self.loader.fail(Effect::Substituted, &reason);
            } else {
                self.loader.fail(Effect::SomeRefused, &error);
            }
        }
        if site.served.is_empty() {
            let certificates = Certificates::pending().with_interim(&site.interim);
            self.sites.insert(settings.name().into(), site);
            return Ok(certificates);
        }
        let build_certificates = |site: &SiteCertificates| {
            let keys =
                site.served.iter().map(|served| Arc::clone(&served.certificate.certified_key));
            Certificates::several(keys.collect())
        };
        let certificates = build_certificates(&site).or_else(|source| {
            let redundant = site.served[source.at].path.clone();
            let failed = |source: NeverChosen| StartError::Certificates {
                site: settings.name().to_owned(),
                path: redundant.clone(),
                source,
            };
            // Each file is usable, but the combination is not, because one file now has the wrong
            // key type. It could be any of them, so keep all previous certificates.
            let is_allowed =
                |it: &ServedCertificate| purpose.check(&it.certificate, &it.path).is_ok();
            let old = old.filter(|old| old.served.iter().all(is_allowed));
            let old = old.filter(|old| old.served.len() == files.len()).ok_or(source);
            let old = old.map_err(failed)?;
            let reason = Arc::from(format!("{}: {source}", redundant.display()));
            let retained = old.served.iter().zip(&files);
            let retained = retained.map(|(retained, path)| {
                Candidate::new(&retained.certificate, Some(settings)).serve(path, None)
            });
            site.served = retained.collect();
            site.served[source.at].rejected = Some(RejectedReplacement {
                problem: Problem::Stale { kind: "never-chosen", reason },
                candidate: None,
            });
            build_certificates(&site).map_err(failed)
        })?;
        site.served.iter().for_each(|served| self.record(purpose, served));
        let certificates = certificates.with_interim(&site.interim);
        self.sites.insert(settings.name().into(), site);
        Ok(certificates.with_ml_dsa_preferred(settings.prefer_ml_dsa))
    }

    /// Selects certificates for the hosts that the site's `own` ones don't serve. What a
    /// controller provides is its choice for all hosts.
    fn interim(
        &mut self,
        config: &Config,
        settings: &SiteSettings,
        own: &[ServedCertificate],
    ) -> Vec<InterimCertificate> {
        if !settings.cert.is_acme() && self.document.is_some() {
            return Vec::new();
        }
        let now = OffsetDateTime::now_utc();
        let keys = &self.resources.known_keys;
        let valid = own.iter().map(|it| &it.certificate).filter(|it| {
            it.validity.not_after > now && !matches!(it.key_state(keys), KeyState::Unusable(_))
        });
        // A certificate from an earlier CA, perhaps a staging one, competes with the others. One
        // that has just been ordered does not, and its origin may not be stored yet.
        let outdated = own.first().filter(|own| {
            let old = || self.by_path().get(&*own.path);
            settings.cert.is_acme()
                && old()
                    .is_none_or(|it| it.certified_key.cert == own.certificate.certified_key.cert)
                && self.is_from_configured_ca(config, &own.path) == Some(false)
        });
        let outdated = outdated.map(|it| &*it.certificate);
        let is_served = |host: &HostPattern| {
            outdated.is_none()
                && valid.clone().any(|it| names_cover(&it.names, &host.to_certified()))
        };
        let unserved: Vec<_> =
            settings.host.iter().filter(|host| !host.is_any() && !is_served(host)).collect();
        if unserved.is_empty() {
            return Vec::new();
        }
        // A controller's certificate stays with its site, since others may have other tenants.
        let previous = self.previous.filter(|_| self.document.is_some() && !config.is_cnsa2());
        if let Some(old) = previous.and_then(|it| it.site_certificates.get(settings.name())) {
            let mut index = CertificateIndex::default();
            old.in_use().for_each(|(path, certificate)| index.add(path, certificate, false, keys));
            if let Some(own) = old.served.first() {
                index.set_previous(&settings.host, &own.certificate);
            }
            old.interim.iter().for_each(|it| index.set_previous(&it.hosts, &it.certificate));
            let kept = index.select(unserved.iter().copied(), &settings.host, outdated);
            if kept.iter().map(|it| it.hosts.len()).sum::<usize>() == unserved.len() {
                return kept;
            }
        }
        let index = self.index.take().unwrap_or_else(|| self.build_index(config));
        let index = self.index.insert(index);
        // Sites may have been merged into a wildcard.
        let wildcards = unserved.iter().filter(|host| host.wildcard_suffix().is_some());
        let wildcards = wildcards.filter(|_| !settings.cert.is_looked_up());
        let mut below: Vec<_> = wildcards.flat_map(|host| index.names_below(host)).collect();
        below.retain(|name| {
            !is_served(name) && !config.sites.iter().any(|it| it.host.contains(name))
        });
        index.select(unserved.into_iter().chain(&below), &settings.host, outdated)
    }

    fn is_from_configured_ca(&self, config: &Config, path: &Path) -> Option<bool> {
        self.origins.get_or_init(|| acme::Origins::read(config)).is_configured_ca(path)
    }

    /// Indexes the certificates that were served until now, and those in `acme.state-dir`.
    fn build_index(&mut self, config: &Config) -> CertificateIndex {
        let SharedResources { keys, known_keys, .. } = self.resources;
        let mut index = CertificateIndex::default();
        let revoked = acme::Revoked::read(&config.acme.state_dir);
        let add = |index: &mut CertificateIndex,
                   path: &Path,
                   certificate: &Arc<LoadedCertificate>,
                   is_from_configured_ca| {
            let chain = &certificate.certified_key.cert;
            if (!config.is_cnsa2() || cnsa2::check_chain(chain, path).is_ok())
                && !chain.first().is_some_and(|leaf| revoked.contains(leaf))
            {
                index.add(path, certificate, is_from_configured_ca, known_keys);
            }
        };
        // A controller's certificates may belong to different tenants.
        let previous = self.previous.filter(|previous| previous.has_document.is_none());
        for (name, site) in previous.iter().flat_map(|previous| &previous.site_certificates) {
            site.in_use().for_each(|(path, certificate)| add(&mut index, path, certificate, false));
            let hosts = previous.and_then(|it| it.sites.named(name)).map(|it| &it.hosts);
            if let Some((hosts, own)) = hosts.zip(site.served.first()) {
                index.set_previous(hosts, &own.certificate);
            }
            site.interim.iter().for_each(|it| index.set_previous(&it.hosts, &it.certificate));
        }
        let inherited = self.resources.inherited.iter().filter(|_| self.previous.is_none());
        let inherited = inherited.filter(|_| self.document.is_none());
        inherited.for_each(|(path, certificate)| add(&mut index, path, certificate, false));
        // Sites with a directory, or in the cluster, that now have another source.
        if let Some(previous) = previous {
            let directories: HashMap<_, _> = previous.directories().collect();
            let hosts =
                config.sites.iter().flat_map(|it| it.host.iter().map(move |host| (it, host)));
            for (settings, host) in hosts {
                let site = previous.sites.find(host.as_str());
                if let Some(directory) = site.and_then(|site| directories.get(site.name()))
                    && !(settings.cert.is_looked_up()
                        && settings.cert.directory() == directory.path())
                    && let Some(chain) = directory.chain_for(host)
                    && let Ok(certificate) = LoadedCertificate::new(&chain, None, &**keys)
                {
                    let certificate = Arc::new(certificate);
                    let path = directory.path().unwrap_or(Path::new("cluster"));
                    add(&mut index, path, &certificate, false);
                    index.set_previous(std::slice::from_ref(host), &certificate);
                }
            }
        }
        let old_files = self.previous.map(|previous| &previous.certificates);
        // Each site reports its own file, and the others are optional.
        for path in file_io::call(&config.acme.state_dir, pem_files).unwrap_or_default() {
            if let Ok(certificate) = self.files.load(&path, &**keys, self.loader, old_files) {
                let is_configured = self.is_from_configured_ca(config, &path) == Some(true);
                add(&mut index, &path, &certificate, is_configured);
            }
        }
        self.origins
            .get()
            .into_iter()
            .flat_map(acme::Origins::kept)
            .for_each(|it| index.set_kept(it));
        index
    }

    /// Returns why an ACME site has no certificate of its own, unless it reports a file problem.
    fn pending(
        &self,
        config: &Config,
        error: &CertificateError,
        site: &SiteCertificates,
    ) -> Option<Problem> {
        let kind = match error {
            CertificateError::Chain(ChainError::Unreadable { source, .. }) => Some(source.kind()),
            _ => None,
        };
        if kind == Some(ErrorKind::PermissionDenied)
            && site.interim.is_empty()
            && acme::storage_problem(&config.acme).is_some()
        {
            let reason = format!("{error}; give acme.state-dir to the proxy's user");
            self.loader.warn(Effect::AllRefused, &reason);
            return None;
        }
        Some(Problem::Pending(match kind {
            Some(ErrorKind::NotFound) => "it is being ordered".into(),
            _ => format!("ordering a replacement for an unusable certificate: {error}").into(),
        }))
    }

    /// Loads an upstream's client certificate.
    pub(super) fn load_client_cert(
        &mut self,
        upstream: &str,
        path: &Path,
    ) -> Result<Arc<CertifiedKey>, TrustError> {
        let name: Box<str> = format!("upstream {upstream}").into();
        let old = self.previous.and_then(|previous| previous.client_certs.get(&name));
        let old = old.and_then(|old| old.previous_for(0, &[path.to_owned()]));
        let purpose = Purpose { side: Side::Client, name: upstream, site: None, is_cnsa2: false };
        let is_new_path = old.is_some_and(|old| old.path != path);
        let loader = self.loader;
        let record =
            |reason, has_last_good| loader.record(path, Unusable { reason, has_last_good });
        let served = self.choose(path, purpose, old).map_err(|error| match error {
            CertificateError::Chain(source) => TrustError::from(source),
            CertificateError::Key(source) => source.into(),
        });
        let served = served.inspect_err(|error| record(error.to_string(), false))?;
        let problem = served.rejected.as_ref().map(|rejected| &rejected.problem);
        if let Some(Problem::Stale { kind, reason }) = problem {
            // The previous identity must not be presented with settings meant for another.
            if is_new_path {
                record(format!("client-cert: {reason}"), false);
                let source = std::io::Error::other(reason.to_string());
                return Err(TrustError::File { path: path.to_owned(), source });
            }
            if *kind == "unreadable" {
                record(format!("client-cert: {reason}"), true);
            }
        }
        self.record(purpose, &served);
        let certified_key = Arc::clone(&served.certificate.certified_key);
        let certificates = SiteCertificates {
            files: vec![path.to_owned()],
            served: vec![served],
            ..SiteCertificates::new(Side::Client)
        };
        self.client_certs.insert(name, certificates);
        Ok(certified_key)
    }

    /// Chooses between the certificate in the file and the previous one.
    fn choose(
        &mut self,
        path: &Path,
        purpose: Purpose<'_>,
        old: Option<&ServedCertificate>,
    ) -> Result<ServedCertificate, CertificateError> {
        let old_files = self.previous.map(|previous| &previous.certificates);
        let keys = &*self.resources.keys;
        let provided = self.document.and_then(|document| document.certificate(path));
        let read = match provided {
            Some(pem) => self.files.parse(path, pem, keys, old_files),
            None => self.files.load(path, keys, self.loader, old_files),
        };
        let read = read.and_then(|read| Ok(purpose.check(&read, path).map(|()| read)?));
        // For a site that has switched to ACME, the previous certificate is only an interim one.
        let is_acme = purpose.site.is_some_and(|site| site.cert.is_acme());
        let old = old.filter(|old| old.path == path || !is_acme);
        let old = old.map(|old| &old.certificate).or_else(|| self.by_path().get(path).copied());
        // With an empty file, a controller withdraws the certificate.
        let old = old.filter(|old| provided != Some("") && purpose.check(old, path).is_ok());
        let old = old.map(|old| Candidate::new(old, purpose.site));
        let is_in_service = old.is_some();
        let read = match read {
            Ok(read) => read,
            Err(error) => {
                // An ACME site orders a replacement, and a controller may withdraw a certificate.
                let may_use_copy = self.previous.is_none() && !is_acme && provided.is_none();
                let copy = || self.earlier(path, purpose, None).filter(|_| may_use_copy);
                let Some(old) = old.or_else(copy) else { return Err(error) };
                return Ok(old.serve(path, Some(RejectedReplacement::unreadable(&error))));
            }
        };
        let mut candidate = Candidate::new(&read, purpose.site);
        let old = old.or_else(|| self.earlier(path, purpose, Some(&read)));
        let Some(old) = old.filter(|old| !Arc::ptr_eq(&read, &old.certificate)) else {
            return Ok(candidate.serve(path, None));
        };
        let old = old.with_revocation(purpose.site);
        let history = &self.history.clone();
        let keys = &self.resources.known_keys;
        let judge = Judge { history, keys, file: Some(path), now: OffsetDateTime::now_utc() };
        let prove = |it: &LoadedCertificate| self.verify_key(it, purpose);
        let (kind, reason) = match judge.decide(&mut candidate, &old, prove) {
            Decision::Keep { kind, reason } => (kind.label(), reason),
            Decision::AwaitKey(reason) if is_in_service => ("unproven", reason),
            Decision::AwaitKey(_) | Decision::Replace => return Ok(candidate.serve(path, None)),
        };
        let reason = format!("{}: {reason}", path.display()).into();
        let problem = Problem::Stale { kind, reason };
        Ok(old.serve(path, Some(RejectedReplacement { problem, candidate: Some(candidate) })))
    }

    /// Returns the predecessor of a file's first certificate: the one from before the restart, or
    /// the one that the site had while it waited for an order.
    fn earlier(
        &self,
        path: &Path,
        purpose: Purpose<'_>,
        new: Option<&LoadedCertificate>,
    ) -> Option<Candidate> {
        let old = if let Some(previous) = self.previous {
            let site = purpose.site.filter(|site| site.cert.is_acme())?;
            let interim = &previous.site_certificates.get(site.name())?.interim;
            // Another certificate's names are no reason to hold back the site's own.
            let covers_a_host = uncovered_site_hosts(&new?.names, site).len() < site.host.len();
            Arc::clone(
                &interim.iter().find(|it| covers_a_host && it.hosts == site.host)?.certificate,
            )
        } else {
            self.history_names(purpose, path).iter().find_map(|name| {
                let chain = self.history.last_served(name)?;
                LoadedCertificate::new(&chain, None, &*self.resources.keys).ok().map(Arc::new)
            })?
        };
        let is_other = new.is_none_or(|new| old.certified_key.cert != new.certified_key.cert);
        (is_other && purpose.check(&old, path).is_ok()).then(|| Candidate::new(&old, purpose.site))
    }

    fn record(&mut self, purpose: Purpose<'_>, served: &ServedCertificate) {
        // The hosts' entries are for a later change of the source. They get the first certificate.
        let site = purpose.site.filter(|_| self.document.is_none());
        let hosts = site.into_iter().flat_map(host_entries);
        for name in self.history_names(purpose, &served.path).into_iter().chain(hosts) {
            self.recorded
                .entry(name)
                .or_insert_with(|| Arc::clone(&served.certificate.certified_key));
        }
    }

    /// A site's only file continues the history of its hosts, unless a controller provides it: the
    /// new one may belong to another tenant.
    fn history_names(&self, purpose: Purpose<'_>, path: &Path) -> Vec<String> {
        match purpose.site.filter(|it| self.document.is_none() && it.cert.files().len() == 1) {
            Some(site) => host_entries(site).collect(),
            None => vec![format!("{} from {}", purpose.name, path.display())],
        }
    }

    /// Makes a test signature with the key of a replacement certificate. Returns the error if no
    /// engine is reachable, or if the key's device is unavailable.
    fn verify_key(
        &mut self,
        certificate: &LoadedCertificate,
        purpose: Purpose<'_>,
    ) -> Result<(), ProofError> {
        let SharedResources { keys, known_keys, .. } = self.resources;
        if let KeyState::Signs { .. } = certificate.key_state(known_keys) {
            return Ok(());
        }
        if let Some(error) = &self.engine_error {
            return Err(error.clone());
        }
        let proof = certificate.prove(known_keys, &**keys, purpose.side, purpose.name);
        if !matches!(proof, Err(ProofError::DeviceUnavailable(_))) {
            self.engine_error = proof.clone().err();
        }
        proof
    }

    fn by_path(&self) -> &HashMap<&'a Path, &'a Arc<LoadedCertificate>> {
        self.by_path.get_or_init(|| {
            let sites = self.previous.iter().flat_map(|previous| previous.all_certificates());
            let served = sites.flat_map(|(_, site)| &site.served);
            let served = served.map(|served| (&*served.path, &served.certificate));
            // Only the first generation uses the certificates of the previous process.
            let inherited = self.resources.inherited.iter().filter(|_| self.previous.is_none());
            served.chain(inherited.map(|(path, retained)| (&**path, retained))).collect()
        })
    }

    /// Opens the directory at `path`, or the cluster's if `path` is `None`. Reuses one that is
    /// already open.
    fn directory(
        &mut self,
        path: Option<&Path>,
        settings: &SiteSettings,
    ) -> Result<Arc<CertificateDirectory>, StartError> {
        let key = path.map(Path::to_owned);
        if let Some(known) = self.open_directories.get(&key) {
            known.set_history(&self.history, settings);
            return Ok(Arc::clone(known));
        }
        let SharedResources { keys, metrics, .. } = self.resources;
        let keys = Arc::clone(keys);
        let lookups = Arc::clone(&metrics.lookups);
        let directory = match path {
            Some(path) => CertificateDirectory::open(path, keys, lookups),
            None => {
                let site = settings.name().to_owned();
                let objects = keys.objects().ok_or(StartError::NoCluster { site })?;
                CertificateDirectory::from_cluster(objects, keys, lookups)
            }
        };
        directory.set_history(&self.history, settings);
        self.open_directories.insert(key, Arc::clone(&directory));
        Ok(directory)
    }

    /// Reports a host that a site lists, but for which its directory has no certificate.
    fn check_listed_hosts(
        &self,
        directory: &CertificateDirectory,
        settings: &SiteSettings,
        interim: &[InterimCertificate],
    ) {
        let Some(path) = directory.path() else { return };
        let names = settings.host.iter().filter(|host| !host.as_str().starts_with('*'));
        let mut names = names.take(MAX_CHECKED_HOSTS);
        let Some(host) = names.find(|host| directory.chain_for(host).is_none()) else { return };
        let reason = format!("{} has no certificate for {host}", path.display());
        match interim.iter().any(|it| it.hosts.contains(host)) {
            true => self.loader.fail(Effect::Substituted, &format!("{reason}; {INTERIM_NOTE}")),
            false => self.loader.fail(Effect::SomeRefused, &reason),
        }
    }

    /// Reports a directory that can't be read. Its cached certificates stay in use.
    fn check_directory(&self, directory: &CertificateDirectory) {
        let Some(path) = directory.path() else { return };
        if let Err(source) = self.loader.read(path, |path| path.read_dir().map(drop)) {
            let has_cached = directory.earliest_expiry().is_some();
            let effect = if has_cached { Effect::SomeRefused } else { Effect::AllRefused };
            self.loader.fail(effect, &ChainError::Unreadable { path: path.to_owned(), source });
        }
    }
}

pub(super) fn host_entries(site: &SiteSettings) -> impl Iterator<Item = String> {
    site.host.iter().map(|host| host_entry(host, &site.listen))
}

fn start_error(settings: &SiteSettings, error: CertificateError) -> StartError {
    let site = settings.name().to_owned();
    match error {
        CertificateError::Chain(source) => StartError::Chain { site, source },
        CertificateError::Key(source) => StartError::Key { site, source },
    }
}
