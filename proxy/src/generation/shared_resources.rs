//! State that outlives reloads, and the construction of generations from it.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::OffsetDateTime;

use super::certificates::{CertificateLoader, host_entries};
use super::{Generation, StartError, route_list};
use crate::access::{PasswordFiles, PasswordLoader, address_warnings};
use crate::acme::AcmePlan;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::{CurrentHealth, Dependency, KnownKeys, LoggedProblems};
use crate::certs::history::History;
use crate::certs::ocsp::Staple;
use crate::certs::selection::Certificates;
use crate::certs::served::SiteCertificates;
use crate::challenges::Challenges;
use crate::config::{Config, LogSettings, RouteRule, SiteSettings, Variable};
use crate::file_loader::{Effect, FileLoader, FileProblem, Unusable};
use crate::http::alt_svc::AltSvc;
use crate::http::headers::LoadBalancers;
use crate::metrics::{GenerationGuard, Metrics};
use crate::observe::access_log::AccessLog;
use crate::observe::traces::{Exporter, Exporters};
use crate::signing::Side;
use crate::signing::keys::KeySource;
use crate::sites::build::SiteBuilder;
use crate::sites::handler::Handler;
use crate::sites::listeners::SiteStream;
use crate::sites::passthrough::Passthroughs;
use crate::sites::policy::TlsPolicy;
use crate::sites::{Site, Sites, Upstream};
use crate::throttle::Zones;
use crate::tls::{TicketKeys, Tls};
use crate::upstream::{ServerGroup, ServerGroups};
use crate::{files, spool};

/// The effect of a site's unusable `cert`, `client-ca` or `client-crl`.
pub(crate) const HANDSHAKES_FAIL: &str = "its handshakes fail until the file is repaired";

/// The resources that all generations share.
pub(crate) struct SharedResources {
    pub(crate) keys: Arc<dyn KeySource>,
    /// In-process request handlers, by host.
    pub(crate) handlers: Vec<(String, Handler)>,
    /// Shared, so that session tickets stay valid across reloads.
    pub(crate) tickets: Arc<TicketKeys>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) exporters: Arc<Exporters>,
    /// Shared, because an ACME order may be in progress during a reload.
    pub(crate) challenges: Arc<Challenges>,
    pub(crate) password_files: PasswordFiles,
    pub(crate) zones: Zones,
    pub(crate) known_keys: Arc<KnownKeys>,
    pub(crate) logged_problems: LoggedProblems,
    /// The certificates that the previous process served instead of those on disk, by path.
    pub(crate) inherited: HashMap<PathBuf, Arc<LoadedCertificate>>,
}

/// How much of a configuration must work for it to be loaded.
#[derive(Clone, Copy)]
pub(crate) enum Required {
    /// A site that can complete a handshake, or a passthrough.
    OneSite,
    /// For an edit: every file of a restriction.
    Restrictions,
    /// For an edit that continues no running site.
    RestrictionsAndOneSite,
    /// For the configuration that is already running.
    Nothing,
}

/// The errors that a start would have.
#[derive(Default)]
pub(crate) struct StartErrors {
    /// Those with which the proxy exits.
    pub(crate) fatal: Vec<StartError>,
    /// Those that affect only the settings that name an unusable file.
    pub(crate) files: Vec<StartError>,
    /// The lists that admit nobody. They may be intended, so they must not prevent a reload.
    pub(crate) empty_lists: Vec<StartError>,
    /// The files for which a default is used, each with its site.
    pub(crate) substituted: Vec<(String, String)>,
    /// Whether a file of a restriction is unusable, so that a running proxy rejects edits.
    pub(crate) blocks_edits: bool,
}

impl SharedResources {
    /// Creates the resources for a new process.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Tls`] if the system's random number generator fails.
    pub(crate) fn new(keys: Arc<dyn KeySource>) -> Result<Self, StartError> {
        let metrics = Arc::<Metrics>::default();
        Ok(Self {
            challenges: Arc::new(Challenges::new(&*keys)),
            keys,
            handlers: Vec::new(),
            tickets: TicketKeys::new().map_err(StartError::Tls)?,
            exporters: Arc::new(Exporters::new(&metrics.spans)),
            zones: Zones::new(&metrics.evictions),
            metrics,
            password_files: PasswordFiles::default(),
            known_keys: Arc::default(),
            logged_problems: LoggedProblems::default(),
            inherited: HashMap::new(),
        })
    }

    /// Builds a generation from `config`, loading its files and opening the access log.
    ///
    /// If a file is unusable, only the site, route or upstream that uses it fails. With `previous`,
    /// this blocks while engines make test signatures for replacement certificates.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the configuration is invalid, or less than `required` works.
    pub(crate) fn generation(
        &self,
        config: &Config,
        previous: Option<&Generation>,
        required: Required,
    ) -> Result<Generation, StartError> {
        let files = FileLoader::new(previous.map(|previous| &previous.files));
        self.generation_with(files, config, previous, required)
    }

    /// Like [`Self::generation`], with a given loader.
    pub(super) fn generation_with(
        &self,
        files: FileLoader<'_>,
        config: &Config,
        previous: Option<&Generation>,
        required: Required,
    ) -> Result<Generation, StartError> {
        self.metrics.prune();
        let file_loader = files.with_document(config);
        let mut loader = CertificateLoader::new(self, previous, &file_loader, config);
        loader.history = History::open(&config.acme.state_dir);
        let mut errors = Vec::new();
        report_forwarded_files(&mut loader, config, &mut errors);
        let upstreams = upstreams(&mut loader, config, &mut errors);
        let passwords = self.password_files.loader();
        let exposed = files::ExposedFiles::new(config);
        let (sites, staples) =
            self.sites(&mut loader, config, &upstreams, &passwords, &exposed, &mut errors)?;
        if matches!(required, Required::Restrictions | Required::RestrictionsAndOneSite) {
            StartError::require_usable(file_loader.unusable())?;
        }
        let error = match required {
            Required::OneSite | Required::RestrictionsAndOneSite => {
                errors.pop().filter(|_| !has_one_site(&loader, config))
            }
            Required::Restrictions | Required::Nothing => None,
        };
        if let Some(error) = error {
            return Err(error);
        }
        let CertificateLoader {
            files: certificates,
            history,
            recorded,
            sites: site_certificates,
            client_certs,
            directories,
            ..
        } = loader;
        let storage = files::root_warnings(config, &exposed)
            .into_iter()
            .chain(spool::directory_warning(config));
        let mut warnings = config.warnings();
        warnings.extend(
            storage.chain(passwords.warnings()).chain(address_warnings(config, &file_loader)),
        );
        // A reload logs them once it has succeeded.
        for warning in warnings.iter().filter(|_| previous.is_none()) {
            tracing::warn!("{warning}");
        }
        let tls = Tls::new(&sites, &config.tls, &self.tickets).map_err(StartError::Tls)?;
        let traces = previous.and_then(|previous| previous.traces.as_ref());
        let mut logs = self.access_logs(config, previous)?;
        let generation = Generation {
            number: previous.map_or(1, |previous| previous.number + 1),
            tls: Arc::new(tls),
            route_list: route_list::list(config, |site| self.handler(site).is_some()),
            sites,
            has_only_plain_sites: config.has_only_plain_sites(),
            needs_engines: config.needs_engines(),
            has_document: config.control.as_ref().map(|_| config.document().is_some()),
            ticket_keys: config.tls.ticket_keys,
            upstreams,
            timeouts: config.timeouts.clone(),
            limits: config.limits_for_clients(),
            clients: previous.map_or_else(Arc::default, |previous| Arc::clone(&previous.clients)),
            spool_usage: previous.map(|previous| previous.spool_usage.clone()).unwrap_or_default(),
            redirect_port: config.proxy.redirect_port,
            load_balancers: config.proxy.accept_proxy_protocol_from.clone(),
            admin_hosts: config.proxy.admin_hosts.clone(),
            access_log: config.log.access.as_ref().and_then(|path| logs.remove(path)),
            site_logs: logs,
            traces: Exporter::open(&config.traces, &self.exporters, traces)?,
            acme: AcmePlan::from_config(config)
                .map(|plan| Arc::new(plan.with_interim(config, &site_certificates))),
            own_ca: Arc::new(crate::own_ca::Plan::new(config, &site_certificates)),
            certificates,
            kept_sources: Vec::new(),
            history,
            recorded,
            files: file_loader.finish(),
            warnings,
            site_certificates,
            client_certs,
            directories,
            dependencies: Dependency::load_outgoing(config),
            required_roots: files::RequiredRoots::new(config),
            known_keys: Arc::clone(&self.known_keys),
            health: CurrentHealth::default(),
            staples,
        };
        generation.update_health(&self.known_keys, OffsetDateTime::now_utc());
        Ok(generation)
    }

    /// Builds all sites and loads their OCSP responses.
    fn sites(
        &self,
        loader: &mut CertificateLoader<'_>,
        config: &Config,
        upstreams: &ServerGroups,
        passwords: &PasswordLoader<'_>,
        exposed: &files::ExposedFiles,
        errors: &mut Vec<StartError>,
    ) -> Result<(Arc<Sites>, Vec<Staple>), StartError> {
        let mut sites = Sites::new();
        let mut staples = Vec::new();
        for site in config.sites_with_routes() {
            let (site, staple) =
                self.site(loader, config, site, upstreams, (passwords, exposed), errors)?;
            sites.add(site);
            staples.extend(staple);
        }
        if config.serves_nothing() {
            tracing::warn!("no [[site]] is configured: every client will be refused");
        }
        if let Some(host) = &config.tls.default_site {
            sites.set_default(host);
        }
        sites.set_passthroughs(Passthroughs::new(&config.passthroughs));
        sites.assign_listeners(config, loader.previous.map(|previous| &*previous.sites));
        sites.load_balancers =
            LoadBalancers::from_settings(&config.proxy).with_exempt(&config.limits.exempt);
        sites.alt_svc = AltSvc::from_settings(&config.proxy);
        sites.generation_guard = Some(GenerationGuard::new(&self.metrics));
        sites.is_cnsa2 = config.is_cnsa2();
        sites.needs_ja4 = config.uses_variable(&Variable::SslJa4);
        Ok((Arc::new(sites), staples))
    }

    /// Returns all errors that would make [`Self::generation`], or one of its sites, fail. Starts
    /// nothing.
    pub(crate) fn start_errors(&self, config: &Config) -> StartErrors {
        let mut fatal = Vec::new();
        let mut errors = Vec::new();
        let files = FileLoader::default();
        let mut loader = CertificateLoader::new(self, None, &files, config);
        report_forwarded_files(&mut loader, config, &mut errors);
        let upstreams = upstreams(&mut loader, config, &mut errors);
        let mut sites = Sites::new();
        let passwords = self.password_files.loader();
        // These sites serve no requests.
        let exposed = files::ExposedFiles::default();
        for site in config.sites_with_routes() {
            match self.site(
                &mut loader,
                config,
                site,
                &upstreams,
                (&passwords, &exposed),
                &mut errors,
            ) {
                Ok((site, _)) => sites.add(site),
                Err(error) => fatal.push(error),
            }
        }
        fatal.extend(
            Tls::new(&Arc::new(sites), &config.tls, &self.tickets).map_err(StartError::Tls).err(),
        );
        // Only now, because a stored copy would have hidden the error of a certificate's file.
        loader.history = History::read_only(&config.acme.state_dir);
        if !has_one_site(&loader, config) {
            fatal.append(&mut errors);
        }
        let mut empty_lists = Vec::new();
        let mut substituted = Vec::new();
        for (site, certificates) in &loader.sites {
            for problem in &certificates.file_problems {
                let site = site.to_string();
                match problem.effect {
                    _ if problem.is_error => {}
                    Effect::SomeRefused => {
                        empty_lists.push(StartError::Site { site, source: problem.clone().into() });
                    }
                    Effect::Substituted => substituted.push((site, problem.to_string())),
                    Effect::NothingToServe | Effect::AllRefused => {}
                }
            }
        }
        let blocks_edits = !files.unusable().is_empty();
        StartErrors { fatal, files: errors, empty_lists, substituted, blocks_edits }
    }

    /// Fails if an upstream's TLS files would be unusable in the generation after `previous`, which
    /// may refuse a new client certificate that a start would accept. Blocks.
    pub(super) fn check_upstreams(
        &self,
        config: &Config,
        previous: &Generation,
    ) -> Result<(), StartError> {
        let files = FileLoader::default().with_document(config);
        let mut loader = CertificateLoader::new(self, Some(previous), &files, config);
        loader.history = History::read_only(&config.acme.state_dir);
        upstreams(&mut loader, config, &mut Vec::new());
        StartError::require_usable(files.unusable())
    }

    /// Returns the certificates from files with which the sites and upstreams would start, by name.
    /// A running proxy serves the same ones, because it stores each that it serves. Blocks.
    pub(crate) fn served_certificates(
        &self,
        config: &Config,
    ) -> BTreeMap<Box<str>, SiteCertificates> {
        let files = FileLoader::default();
        let mut loader = CertificateLoader::new(self, None, &files, config);
        loader.history = History::read_only(&config.acme.state_dir);
        // Callers report the files that can't be loaded themselves.
        for site in config.sites.iter().filter(|site| !site.cert.is_looked_up()) {
            let _ = loader.load_site(config, site);
        }
        for upstream in &config.upstreams {
            if let Some(path) = &upstream.client_cert {
                let _ = loader.load_client_cert(&upstream.label(), path);
            }
        }
        loader.sites.append(&mut loader.client_certs);
        loader.sites
    }

    /// Builds a site. The errors of its files are added to `errors`.
    fn site(
        &self,
        loader: &mut CertificateLoader<'_>,
        config: &Config,
        (settings, rules): (&SiteSettings, Vec<&RouteRule>),
        upstreams: &ServerGroups,
        (passwords, exposed): (&PasswordLoader<'_>, &files::ExposedFiles),
        errors: &mut Vec<StartError>,
    ) -> Result<(Site, Option<Staple>), StartError> {
        let files = loader.loader;
        let mut refuse = |error: StartError| {
            let problem = FileProblem::error(Effect::AllRefused, &error);
            let consequence = Some(HANDSHAKES_FAIL);
            files.report(FileProblem { consequence, is_error: false, ..problem });
            errors.push(error);
        };
        let mut certificates = match loader.load_site(config, settings) {
            Ok(certificates) => certificates,
            Err(error @ StartError::NoCluster { .. }) => return Err(error),
            Err(error) => {
                refuse(error);
                Certificates::pending()
            }
        };
        let staple = Staple::load(settings, &mut certificates, files);
        let name = settings.name();
        let mut site =
            Site::new(settings.host.clone(), certificates, Upstream::Http(ServerGroup::empty()));
        let previous = loader.previous.and_then(|previous| previous.sites.named(name));
        let builder = SiteBuilder {
            config,
            rules: &rules,
            upstreams,
            passwords,
            files,
            exposed,
            zones: &self.zones,
            handler: self.handler(settings),
            previous: previous.map(|site| &**site).filter(|site| site.name() == name),
        };
        let built = builder.build(&mut site, settings);
        site.policy = TlsPolicy::from_settings(config, settings, files).unwrap_or_else(|source| {
            refuse(StartError::ClientAuth { site: name.to_owned(), source });
            TlsPolicy::refuse_all()
        });
        let site_error = |source| StartError::Site { site: name.to_owned(), source };
        for problem in files.take_problems() {
            errors.extend(problem.is_error.then(|| site_error(problem.clone().into())));
            let entry = loader.sites.entry(name.into());
            entry
                .or_insert_with(|| SiteCertificates::new(Side::Server))
                .file_problems
                .push(problem);
        }
        built.map_err(|error| site_error(Box::new(error)))?;
        site.requests = self.metrics.requests.for_site(name);
        site.challenges = settings.cert.may_be_ordered().then(|| Arc::clone(&self.challenges));
        if site.challenges.is_some() {
            site.acme_directory = settings.acme.directory(&config.acme).to_string().into();
        }
        site.is_ordered_in_cluster = settings.cert.is_ordered_in_cluster();
        site.is_provided = settings.cert.files().iter().any(|path| config.is_in_document(path));
        site.stream = settings.stream.as_deref().cloned().map(|options| {
            Arc::new(SiteStream::new(options, self.metrics.streams.for_stream(name)))
        });
        Ok((site, staple))
    }

    /// Opens the access logs, or reuses those of `previous` whose settings are unchanged.
    fn access_logs(
        &self,
        config: &Config,
        previous: Option<&Generation>,
    ) -> Result<BTreeMap<PathBuf, Arc<AccessLog>>, StartError> {
        let mut logs = BTreeMap::new();
        for path in config.access_logs() {
            let settings = LogSettings { access: Some(path.to_owned()), ..config.log.clone() };
            let old = previous.and_then(|it| it.site_logs.get(path).or(it.access_log.as_ref()));
            let mut log = old.filter(|old| old.has_settings(&settings)).cloned();
            if log.is_none() {
                let workers = config.workers(keycore_files::Resources::current());
                log = AccessLog::open(&settings, workers, &self.metrics.access_log)
                    .map_err(|source| StartError::AccessLog { path: path.to_owned(), source })?;
            }
            logs.extend(log.map(|log| (path.to_owned(), log)));
        }
        Ok(logs)
    }

    fn handler(&self, settings: &SiteSettings) -> Option<&Handler> {
        let serves = |host: &str| settings.host.iter().any(|pattern| pattern.as_str() == host);
        let found =
            self.handlers.iter().find(|(host, _)| settings.stream.is_none() && serves(host));
        found.map(|(_, handler)| handler)
    }
}

/// Whether the sites that `loader` has loaded satisfy [`Required::OneSite`].
fn has_one_site(loader: &CertificateLoader<'_>, config: &Config) -> bool {
    // A bad certificate must not hold back the controller's other changes.
    if config.document().is_some() {
        return true;
    }
    let refusing = loader.sites.values().filter(|site| site.lacks_file()).count();
    if refusing < config.sites.len() + config.passthroughs.len() {
        return true;
    }
    // What was a warning while the proxy ran must not keep it from starting again.
    let mut hosts = config.sites.iter().flat_map(host_entries);
    loader.previous.is_none() && hosts.any(|it| loader.history.last_served(&it).is_some())
}

/// Reports each `accept-forwarded-file` that could not be read with the configuration.
fn report_forwarded_files(
    loader: &mut CertificateLoader<'_>,
    config: &Config,
    errors: &mut Vec<StartError>,
) {
    for file in &config.forwarded_files {
        let Some(problem) = &file.problem else { continue };
        errors.push(StartError::NewFile(problem.clone()));
        let has_last_good = !file.networks.is_empty();
        loader.loader.record(&file.path, Unusable { reason: problem.clone(), has_last_good });
        let (effect, note) = if file.networks.is_empty() {
            (Effect::SomeRefused, "nobody from it is trusted")
        } else {
            (
                Effect::Substituted,
                "the previous load balancers are trusted until the proxy restarts",
            )
        };
        let problem =
            FileProblem { consequence: Some(note), ..FileProblem::error(effect, problem) };
        let table = loader.client_certs.entry("[proxy]".into());
        let table = table.or_insert_with(|| SiteCertificates::new(Side::Client));
        table.file_problems.push(problem);
    }
}

/// Builds all upstreams. One whose TLS files are unusable has no servers, and its error is added to
/// `errors`.
fn upstreams(
    loader: &mut CertificateLoader<'_>,
    config: &Config,
    errors: &mut Vec<StartError>,
) -> ServerGroups {
    let files = loader.loader;
    let previous = loader.previous.map(|previous| &previous.upstreams);
    let groups = config.tls.groups.as_deref().unwrap_or_default();
    ServerGroups::new(config, previous, |settings, previous| {
        let mut client_cert = |upstream: &str, path: &Path| loader.load_client_cert(upstream, path);
        let group = ServerGroup::with_client_cert(
            settings,
            groups,
            Some(&mut client_cert),
            files,
            previous,
        );
        let group = group.unwrap_or_else(|source| {
            let reason = format!("{source}; its requests get 503 until the file is repaired");
            files.fail(Effect::SomeRefused, &reason);
            errors.push(StartError::Upstream { upstream: settings.label(), source });
            ServerGroup::empty()
        });
        for problem in files.take_problems() {
            let entry = loader.client_certs.entry(format!("upstream {}", settings.label()).into());
            entry
                .or_insert_with(|| SiteCertificates::new(Side::Client))
                .file_problems
                .push(problem);
        }
        group
    })
}
