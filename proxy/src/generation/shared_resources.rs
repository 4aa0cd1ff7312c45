//! State that outlives reloads, and the construction of generations from it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::OffsetDateTime;

use super::certificates::CertificateLoader;
use super::{Generation, StartError};
use crate::access::{PasswordFiles, PasswordLoader};
use crate::acme::AcmePlan;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::{CurrentHealth, Dependency, KnownKeys, LoggedProblems};
use crate::certs::ocsp::Staple;
use crate::challenges::Challenges;
use crate::config::{Config, LogSettings, SiteSettings};
use crate::http::alt_svc::AltSvc;
use crate::http::headers::LoadBalancers;
use crate::metrics::{GenerationGuard, Metrics};
use crate::observe::access_log::AccessLog;
use crate::observe::traces::{Exporter, Exporters};
use crate::signing::keys::KeySource;
use crate::sites::build::{SiteBuilder, SiteError};
use crate::sites::handler::Handler;
use crate::sites::passthrough::Passthroughs;
use crate::sites::policy::TlsPolicy;
use crate::sites::{Site, Sites, Upstream};
use crate::tls::{TicketKeys, Tls};
use crate::upstream::{ServerGroup, ServerGroups};
use crate::{files, spool};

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
    pub(crate) known_keys: Arc<KnownKeys>,
    pub(crate) logged_problems: LoggedProblems,
    /// The certificates that the previous process served instead of those on disk, by path.
    pub(crate) inherited: HashMap<PathBuf, Arc<LoadedCertificate>>,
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
            metrics,
            password_files: PasswordFiles::default(),
            known_keys: Arc::default(),
            logged_problems: LoggedProblems::default(),
            inherited: HashMap::new(),
        })
    }

    /// Builds a generation from `config`, loading the certificates and opening the access log.
    ///
    /// An unusable certificate is not an error if `previous` has a better one for the same site.
    /// That one stays in service and the problem is logged, so one bad renewal does not block those
    /// of other sites. With `previous`, this blocks while engines make test signatures for
    /// replacement certificates.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the configuration can't be served.
    pub(crate) fn generation(
        &self,
        config: &Config,
        previous: Option<&Generation>,
    ) -> Result<Generation, StartError> {
        let mut loader = CertificateLoader::new(self, previous);
        let upstreams = ServerGroups::new(
            config,
            Some(&mut |upstream: &str, path: &Path| loader.load_client_cert(upstream, path)),
            previous.map(|previous| &previous.upstreams),
        )
        .map_err(|(upstream, source)| StartError::Upstream { upstream, source })?;
        let passwords = self.password_files.loader();
        let (sites, staples) = self.sites(&mut loader, config, &upstreams, &passwords)?;
        let CertificateLoader {
            files: certificates,
            sites: site_certificates,
            client_certs,
            directories,
            ..
        } = loader;
        let storage =
            files::root_warnings(config).into_iter().chain(spool::directory_warning(config));
        for warning in config.warnings().into_iter().chain(storage).chain(passwords.warnings()) {
            tracing::warn!("{warning}");
        }
        let tls = Tls::new(&sites, &self.tickets).map_err(StartError::Tls)?;
        let traces = previous.and_then(|previous| previous.traces.as_ref());
        let generation = Generation {
            number: previous.map_or(1, |previous| previous.number + 1),
            tls: Arc::new(tls),
            sites,
            ticket_keys: config.tls.ticket_keys,
            upstreams,
            timeouts: config.timeouts.clone(),
            limits: config.limits_for_clients(),
            clients: previous.map_or_else(Arc::default, |previous| Arc::clone(&previous.clients)),
            spool_usage: previous.map(|previous| previous.spool_usage.clone()).unwrap_or_default(),
            redirect_port: config.proxy.redirect_port,
            load_balancers: config.proxy.accept_proxy_protocol_from.clone(),
            admin_hosts: config.proxy.admin_hosts.clone(),
            access_log: self.access_log(&config.log, previous)?,
            traces: Exporter::open(&config.traces, &self.exporters, traces)?,
            acme: AcmePlan::from_config(config).map(Arc::new),
            certificates,
            site_certificates,
            client_certs,
            directories,
            dependencies: Dependency::of_outgoing_connections(config),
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
    ) -> Result<(Arc<Sites>, Vec<Staple>), StartError> {
        let mut sites = Sites::new();
        let mut staples = Vec::new();
        for settings in &config.sites {
            let (site, staple) = self.site(loader, config, settings, upstreams, passwords)?;
            sites.add(site);
            staples.extend(staple);
        }
        if sites.is_empty() && config.passthroughs.is_empty() {
            tracing::warn!("no [[site]] is configured: every client will be refused");
        }
        if let Some(host) = &config.tls.default_site {
            sites.set_default(host);
        }
        sites.set_passthroughs(Passthroughs::new(&config.passthroughs));
        sites.load_balancers = LoadBalancers::from_settings(&config.proxy);
        sites.alt_svc = AltSvc::from_settings(&config.proxy);
        sites.generation_guard = Some(GenerationGuard::new(&self.metrics));
        Ok((Arc::new(sites), staples))
    }

    /// Returns all errors that would make [`Self::generation`] fail, without opening the access log
    /// or starting anything.
    pub(crate) fn start_errors(&self, config: &Config) -> Vec<StartError> {
        let mut errors = Vec::new();
        let mut loader = CertificateLoader::new(self, None);
        let mut load = |upstream: &str, path: &Path| loader.load_client_cert(upstream, path);
        let upstreams = ServerGroups::new(config, Some(&mut load), None).unwrap_or_else(|failed| {
            let (upstream, source) = failed;
            errors.push(StartError::Upstream { upstream, source });
            ServerGroups::default()
        });
        let mut sites = Sites::new();
        let passwords = self.password_files.loader();
        for settings in &config.sites {
            match self.site(&mut loader, config, settings, &upstreams, &passwords) {
                Ok((site, _)) => sites.add(site),
                Err(error) => errors.push(error),
            }
        }
        errors.extend(Tls::new(&Arc::new(sites), &self.tickets).map_err(StartError::Tls).err());
        errors
    }

    fn site(
        &self,
        loader: &mut CertificateLoader<'_>,
        config: &Config,
        settings: &SiteSettings,
        upstreams: &ServerGroups,
        passwords: &PasswordLoader<'_>,
    ) -> Result<(Site, Option<Staple>), StartError> {
        let mut certificates = loader.load_site(config, settings)?;
        let staple = Staple::load(settings, &mut certificates);
        let name = settings.name();
        let mut site =
            Site::new(settings.host.clone(), certificates, Upstream::Http(ServerGroup::empty()));
        let previous = loader.previous.and_then(|previous| previous.sites.find(name));
        let builder = SiteBuilder {
            config,
            upstreams,
            passwords,
            handler: self.handler(settings),
            previous: previous.map(|site| &**site).filter(|site| site.name() == name),
        };
        builder.build(&mut site, settings).map_err(|error| match error {
            SiteError::ErrorPage(source) => StartError::ErrorPage { site: name.to_owned(), source },
            error => StartError::Site { site: name.to_owned(), source: Box::new(error) },
        })?;
        site.policy = TlsPolicy::from_settings(&config.tls, settings)
            .map_err(|source| StartError::ClientAuth { site: name.to_owned(), source })?;
        site.requests = self.metrics.requests.for_site(name);
        site.challenges = settings.cert.may_be_ordered().then(|| Arc::clone(&self.challenges));
        Ok((site, staple))
    }

    /// Opens the access log, or reuses that of `previous` if the settings are unchanged.
    fn access_log(
        &self,
        settings: &LogSettings,
        previous: Option<&Generation>,
    ) -> Result<Option<Arc<AccessLog>>, StartError> {
        let old = previous.and_then(|previous| previous.access_log.as_ref());
        if let Some(same) = old.filter(|old| old.has_settings(settings)) {
            return Ok(Some(Arc::clone(same)));
        }
        AccessLog::open(settings, &self.metrics.access_log).map_err(|source| {
            StartError::AccessLog { path: settings.access.clone().unwrap_or_default(), source }
        })
    }

    fn handler(&self, settings: &SiteSettings) -> Option<&Handler> {
        let serves = |host: &str| settings.host.iter().any(|pattern| pattern.as_str() == host);
        self.handlers.iter().find(|(host, _)| serves(host)).map(|(_, handler)| handler)
    }
}
