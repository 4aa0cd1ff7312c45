//! Measures whether a new handshake works on at least one site.
//!
//! A recent client handshake is proof enough. Otherwise a site's key is probed, but only when a
//! report is requested, so the cost follows the monitoring interval and not the number of sites.

use std::cell::{Cell, RefCell};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use time::OffsetDateTime;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::admin::Sources;
use crate::admin::engine_status::EngineStatus;
use crate::certs::files::LoadedCertificate;
use crate::certs::served::SiteCertificates;
use crate::generation::Generation;
use crate::metrics::HandshakeResult;
use crate::signing::ProofError;
use crate::sites::Site;

/// How long a successful handshake or probe is reused.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(3);

/// How long a failed probe is reused.
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);

/// Timeout for a probe, however many keys it tries.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request waits for a probe if the previous result is younger than [`MAX_AGE`].
const SHORT_WAIT: Duration = Duration::from_millis(500);

/// Maximum age of a result that is reported while a probe is running.
const MAX_AGE: Duration = Duration::from_secs(8);

/// How long a probe waits for some keys, or for a directory, before it also tries others.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of sites that one probe tries. The next probe continues after them.
const MAX_CANDIDATES: usize = 256;

const NO_CANDIDATE: &str = "no site has a usable certificate and key";
const TIMED_OUT: &str = "no engine signed in time";

/// The reason why the proxy is not ready, if it is not.
type Verdict = Result<(), Arc<str>>;

/// A site's name, and a certificate that clients accept.
type Candidate = (Box<str>, Arc<LoadedCertificate>);

/// The readiness of the proxy, owned by the worker that serves the admin listener.
pub(super) struct Readiness {
    sources: Arc<Sources>,
    probe_wanted: Notify,
    last: watch::Sender<Option<Measurement>>,
    /// The number of full handshakes at the last sample.
    handshakes: Cell<u64>,
    /// The site that is probed first, which is the last one that worked.
    cursor: RefCell<Box<str>>,
}

#[derive(Clone)]
struct Measurement {
    verdict: Verdict,
    at: Instant,
    generation: u64,
}

impl Readiness {
    pub(super) fn new(sources: Arc<Sources>) -> Self {
        Self {
            sources,
            probe_wanted: Notify::new(),
            last: watch::Sender::new(None),
            handshakes: Cell::new(0),
            cursor: RefCell::default(),
        }
    }

    /// Returns whether the proxy is ready. Waits for a probe if there is no recent result.
    pub(super) async fn verdict(&self, engines: &EngineStatus, draining: bool) -> Verdict {
        let generation = self.generation();
        if draining {
            return Err("the proxy is draining".into());
        }
        if let Some(reason) = obstacle(engines, &generation) {
            return Err(reason.into());
        }
        if generation.sites.is_empty() || generation.has_only_plain_sites {
            return Ok(());
        }
        let now = OffsetDateTime::now_utc();
        if self.candidates(&generation, now).next().is_none()
            && !generation.directories().any(|(name, _)| accepts_clients(&generation, name, now))
            && !needs_traffic(&generation, now)
        {
            return Err(NO_CANDIDATE.into());
        }
        let mut results = self.last.subscribe();
        let last = results.borrow_and_update().clone();
        if let Some(last) = last.as_ref().filter(|last| last.is_fresh(&generation)) {
            return last.verdict.clone();
        }
        self.probe_wanted.notify_one();
        let is_recent = last.is_some_and(|last| last.at.elapsed() < MAX_AGE);
        let wait = if is_recent { SHORT_WAIT } else { PROBE_TIMEOUT };
        let _best_effort = timeout(wait, results.changed()).await;
        let last = results.borrow().clone().filter(|last| is_recent || last.at.elapsed() < MAX_AGE);
        last.map_or_else(|| Err(TIMED_OUT.into()), |last| last.verdict)
    }

    /// Counts the handshakes of clients as a successful probe. Called every second.
    pub(super) fn sample_handshakes(&self) {
        let handshakes = self.sources.metrics.handshakes.get(HandshakeResult::Full);
        if self.handshakes.replace(handshakes) != handshakes {
            self.record(Ok(()), &self.generation());
        }
    }

    /// Makes the probes that [`Self::verdict`] requests. Never returns.
    pub(super) async fn run_probes(&self) {
        loop {
            self.probe_wanted.notified().await;
            let generation = self.generation();
            if self.last.borrow().as_ref().is_some_and(|last| last.is_fresh(&generation)) {
                continue;
            }
            let verdict = timeout(PROBE_TIMEOUT, self.probe(&generation)).await;
            let verdict = verdict.unwrap_or_else(|_| Err(TIMED_OUT.into()));
            // An overloaded device may refuse the probe while it signs for clients.
            let has_traffic = self
                .last
                .borrow()
                .as_ref()
                .is_some_and(|last| last.verdict.is_ok() && last.is_fresh(&generation));
            if !has_traffic {
                self.record(verdict, &generation);
            }
        }
    }

    async fn probe(&self, generation: &Generation) -> Verdict {
        let now = OffsetDateTime::now_utc();
        let mut probes = Probes { readiness: self, running: JoinSet::new(), error: None };
        probes.start(self.candidates(generation, now).take(1).collect());
        if timeout(STEP_TIMEOUT, probes.any_succeeds()).await == Ok(true) {
            return Ok(());
        }
        // If the engines work for no key, there is no point in trying others.
        self.sources.keys.probe_engines().await.map_err(|error| error.to_string())?;
        if needs_traffic(generation, now) {
            return Ok(());
        }
        let mut candidates: Vec<_> =
            self.candidates(generation, now).take(MAX_CANDIDATES).collect();
        let mut may_have_others = false;
        for (name, directory) in generation.directories() {
            if accepts_clients(generation, name, now)
                && let Ok(sample) = timeout(STEP_TIMEOUT, directory.sample(now)).await
            {
                may_have_others |= !sample.is_complete;
                candidates.extend(sample.certificates.into_iter().map(|it| (name.into(), it)));
            }
        }
        let mut batch = 1_usize;
        while !candidates.is_empty() {
            probes.start(candidates.drain(..batch.min(candidates.len())).collect());
            if timeout(STEP_TIMEOUT, probes.any_succeeds()).await == Ok(true) {
                return Ok(());
            }
            batch *= 16;
        }
        if probes.any_succeeds().await {
            return Ok(());
        }
        // A sample of bad certificates or keys says little about the other sites of a directory.
        match probes.error {
            Some(error) if !may_have_others || !error.is_key_error() => {
                Err(error.to_string().into())
            }
            None if !may_have_others => Err(NO_CANDIDATE.into()),
            _ => Ok(()),
        }
    }

    /// Returns the configured certificates that should work, beginning at the cursor.
    fn candidates(
        &self,
        generation: &Generation,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Candidate> {
        let cursor = self.cursor.borrow();
        let sites = &generation.site_certificates;
        let after = sites.range::<str, _>((Bound::Included(&**cursor), Bound::Unbounded));
        let before = sites.range::<str, _>((Bound::Unbounded, Bound::Excluded(&**cursor)));
        after.chain(before).flat_map(move |(name, certificates)| {
            let site =
                generation.sites.named(name).filter(|_| accepts_clients(generation, name, now));
            let hosts = site.map_or(0, |site| site.hosts.len());
            let own = certificates.served.iter().filter(move |it| it.name_problems.len() < hosts);
            let interim = certificates.interim.iter().filter(move |_| hosts > 0);
            let all = own.map(|it| &it.certificate).chain(interim.map(|it| &it.certificate));
            let usable = all.filter(move |certificate| {
                !certificate.problems(&generation.known_keys, now).any(|it| it.is_error())
            });
            usable.map(move |certificate| (name.clone(), Arc::clone(certificate)))
        })
    }

    fn record(&self, verdict: Verdict, generation: &Generation) {
        let measurement =
            Measurement { verdict, at: Instant::now(), generation: generation.number };
        let was_ready = self.last.borrow().as_ref().is_none_or(|last| last.verdict.is_ok());
        match (&measurement.verdict, was_ready) {
            (Err(reason), true) => tracing::error!(%reason, "no site can complete a handshake"),
            (Ok(()), false) => tracing::info!("handshakes work again"),
            _ => {}
        }
        self.last.send_replace(Some(measurement));
    }

    fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.sources.generation.borrow())
    }
}

impl Measurement {
    fn is_fresh(&self, generation: &Generation) -> bool {
        let lifetime = if self.verdict.is_ok() { SUCCESS_LIFETIME } else { FAILURE_LIFETIME };
        self.generation == generation.number && self.at.elapsed() < lifetime
    }
}

/// Concurrent probes of keys, which are cancelled on drop.
struct Probes<'a> {
    readiness: &'a Readiness,
    running: JoinSet<Result<Box<str>, ProofError>>,
    /// The first failure.
    error: Option<ProofError>,
}

impl Probes<'_> {
    fn start(&mut self, candidates: Vec<Candidate>) {
        for (site, certificate) in candidates {
            let Some(spki) = certificate.spki() else { continue };
            let keys = Arc::clone(&self.readiness.sources.keys);
            self.readiness.cursor.replace(site.clone());
            self.running.spawn_local(async move { keys.probe_key(&spki).await.map(|()| site) });
        }
    }

    /// Waits until a probe has succeeded or all have failed.
    async fn any_succeeds(&mut self) -> bool {
        while let Some(joined) = self.running.join_next().await {
            match joined {
                Ok(Ok(site)) => {
                    self.readiness.cursor.replace(site);
                    return true;
                }
                Ok(Err(error)) => self.error = self.error.take().or(Some(error)),
                Err(_panicked) => {}
            }
        }
        false
    }
}

/// Returns why the proxy is not ready, if that is certain without a probe.
pub(super) fn obstacle(engines: &EngineStatus, generation: &Generation) -> Option<&'static str> {
    if engines.unresponsive_workers > 0 {
        Some("a worker is not responding")
    } else if generation.has_document == Some(false) {
        Some("no configuration from the controller is in use yet")
    } else if generation.sites.is_empty() {
        let is_ready = generation.sites.has_passthroughs() || generation.has_document.is_some();
        (!is_ready).then_some("no site is configured")
    } else {
        (!engines.ready).then_some("no engine is usable")
    }
}

/// Whether clients must reach the proxy even if no certificate is usable: for a passthrough, a site
/// without TLS, the challenges of an ACME order, or whatever a controller adds next.
fn needs_traffic(generation: &Generation, now: OffsetDateTime) -> bool {
    let awaits_certificate = |site: &Arc<Site>| {
        let certificates = generation.site_certificates.get(site.name());
        site.challenges.is_some()
            && certificates.is_some_and(|certificates| {
                let mut served = certificates.served.iter();
                !certificates.lacks_file()
                    && served.all(|served| served.certificate.validity.not_after < now)
            })
    };
    generation.sites.has_passthroughs()
        || generation.has_document.is_some()
        || generation.sites.iter().any(|site| !site.has_tls || awaits_certificate(site))
}

/// Whether a site has the files that its handshakes need, and accepts any client.
fn accepts_clients(generation: &Generation, name: &str, now: OffsetDateTime) -> bool {
    let clients =
        generation.sites.named(name).and_then(|it| it.policy.client_certificates.as_ref());
    !generation.site_certificates.get(name).is_some_and(SiteCertificates::lacks_file)
        && !clients.is_some_and(|clients| clients.rejects_all(now))
}
