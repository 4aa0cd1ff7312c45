//! State that outlives reloads, and the construction of generations from it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::OffsetDateTime;

use super::certificates::CertificateLoader;
use super::{Generation, StartError};
use crate::acme::AcmePlan;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::{CurrentHealth, KnownKeys, LoggedProblems};
use crate::certs::ocsp::Staple;
use crate::challenges::Challenges;
use crate::config::{Config, LogSettings, RouteSettings, SiteSettings};
use crate::http::alt_svc::AltSvc;
use crate::http::headers::LoadBalancers;
use crate::http::policy::HttpPolicy;
use crate::metrics::{GenerationGuard, Metrics};
use crate::observe::access_log::AccessLog;
use crate::observe::traces::{Exporter, Exporters};
use crate::signing::keys::KeySource;
use crate::sites::passthrough::Passthroughs;
use crate::sites::policy::TlsPolicy;
use crate::sites::routes::{Route, Routes};
use crate::sites::{Handler, Site, Sites, Upstream};
use crate::throttle::SharedBucket;
use crate::tls::{TicketKeys, Tls};
use crate::upstream::ServerGroups;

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
    pub(crate) known_keys: KnownKeys,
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
            known_keys: KnownKeys::default(),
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
        let (sites, staples) = self.sites(&mut loader, config, &upstreams)?;
        let CertificateLoader {
            files: certificates,
            sites: site_certificates,
            client_certs,
            directories,
            ..
        } = loader;
        for warning in config.warnings() {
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
            health: CurrentHealth::default(),
            staples,
            _guard: GenerationGuard::new(&self.metrics),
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
    ) -> Result<(Arc<Sites>, Vec<Staple>), StartError> {
        let mut sites = Sites::new();
        let mut staples = Vec::new();
        for settings in &config.sites {
            let (site, staple) = self.site(loader, config, settings, upstreams)?;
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
        for settings in &config.sites {
            match self.site(&mut loader, config, settings, &upstreams) {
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
    ) -> Result<(Site, Option<Staple>), StartError> {
        let mut certificates = loader.load_site(config, settings)?;
        let staple = Staple::load(settings, &mut certificates);
        let site =
            Site::new(settings.host.clone(), certificates, self.upstream(settings, upstreams));
        let http = HttpPolicy::from_settings(settings)
            .map_err(|source| StartError::ErrorPage { site: settings.name().to_owned(), source })?;
        let previous = loader.previous.map(|previous| &*previous.sites);
        let site = Site {
            policy: TlsPolicy::from_settings(&config.tls, settings).map_err(|source| {
                StartError::ClientAuth { site: settings.name().to_owned(), source }
            })?,
            requests: self.metrics.requests.for_site(settings.name()),
            routes: site_routes(settings, &config.routes, upstreams),
            max_requests: request_limiter(settings, previous),
            body_bytes: settings
                .body_bytes
                .or(config.limits.body_bytes)
                .map_or(u64::MAX, |size| size as u64),
            http,
            challenges: settings.cert.may_be_ordered().then(|| Arc::clone(&self.challenges)),
            ..site
        };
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

    fn upstream(&self, settings: &SiteSettings, upstreams: &ServerGroups) -> Upstream {
        let handler = self.handlers.iter().find(|(host, _)| {
            settings.host.iter().any(|pattern| pattern.as_str() == host.as_str())
        });
        match handler {
            Some((_, handler)) => Upstream::Handler(handler.clone()),
            None => Upstream::from_destination(&settings.to, upstreams),
        }
    }
}

/// Returns the site's request rate limiter. It is reused if the rate is unchanged, so that a reload
/// doesn't grant a fresh burst.
fn request_limiter(site: &SiteSettings, old: Option<&Sites>) -> Option<Arc<SharedBucket>> {
    let rate = site.max_requests?;
    let known =
        old.and_then(|old| old.find(site.name())).filter(|known| known.name() == site.name());
    let kept =
        known.and_then(|known| known.max_requests.as_ref()).filter(|bucket| bucket.has_rate(rate));
    Some(kept.map_or_else(|| Arc::new(SharedBucket::new(rate)), Arc::clone))
}

fn site_routes(site: &SiteSettings, all: &[RouteSettings], upstreams: &ServerGroups) -> Routes {
    let own = all.iter().filter(|route| site.host.contains(&route.site));
    Routes::new(own.map(|route| Route::from_settings(route, upstreams)).collect())
}
