//! The certificate of one site: when it is ordered, with which key, and what follows a failure.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hsm_certs::ServerNames;
use keycore_client::Error;
use keycore_wire::{
    Attribute, Attributes, KeyLabel, KeyTemplate, PublicKeyReply, RefusalCode, SpkiSha256,
};
use time::OffsetDateTime;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};

use super::account::{Account, AccountKey};
use super::cluster::{self, Claim};
use super::directory::KnownDirectory;
use super::error::Failure;
use super::https::Https;
use super::order::Orderer;
use super::renewal::{self, Advice, Window};
use super::state::{Progress, SiteFiles};
use super::storage::{Place, chain_of};
use super::{on_blocking_thread, random_fraction};
use crate::certs::chain::Chain;
use crate::challenges::Challenges;
use crate::config::{AcmeSettings, HostPattern};
use crate::metrics::AcmeMetrics;
use crate::signing::CertificateKeys;

/// How long one attempt may take, from fetching the directory to the certificate in its file.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);

/// After this many attempts in a row that don't finish the order, another order is made.
const SLOW_ATTEMPTS: u32 = 3;

/// The longest time that a task sleeps before it looks at the clock again, which may have been set
/// meanwhile.
const LONGEST_SLEEP: Duration = Duration::from_secs(900);

/// How often to check whether another proxy with the same directory has finished its order, or
/// whether engines can be reached.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How much longer than the life of its certificate a rotated key is kept. Other proxies may have
/// got a certificate for it on its last day.
const KEY_MARGIN: Duration = Duration::from_secs(24 * 3600);

/// How far the authority's clock may be ahead of this machine's.
const SKEW: Duration = Duration::from_secs(300);

/// The longest chain that is installed, in bytes of PEM and in certificates: each full handshake
/// sends it.
const LONGEST_CHAIN: usize = 64 * 1024;
const MOST_CERTIFICATES: usize = 10;

/// A site whose certificate comes by ACME.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcmeSite {
    pub(super) name: Box<str>,
    hosts: Vec<HostPattern>,
    names: ServerNames,
    place: Place,
}

impl AcmeSite {
    /// `None` if its hosts can't be in a certificate. The configuration refuses such hosts.
    pub(crate) fn new(hosts: &[HostPattern], certificate: &Path) -> Option<Self> {
        Self::at(hosts, Place::Files(SiteFiles { certificate: certificate.to_owned() }))
    }

    /// A site of the cluster that this proxy has claimed.
    pub(super) fn of_cluster(name: &str, claim: Arc<Claim>) -> Option<Self> {
        Self::at(&[name.parse().ok()?], Place::Cluster(claim))
    }

    fn at(hosts: &[HostPattern], place: Place) -> Option<Self> {
        let names =
            hosts.iter().map(|host| host.as_str().parse()).collect::<Result<Vec<_>, _>>().ok()?;
        Some(Self {
            name: hosts.first()?.as_str().into(),
            hosts: hosts.to_vec(),
            names: ServerNames::new(names).ok()?,
            place,
        })
    }

    /// Describes what is ordered, and where. [`Progress`] with another purpose is ignored.
    fn purpose(&self, settings: &AcmeSettings) -> String {
        let names: Vec<_> = self.hosts.iter().map(HostPattern::as_str).collect();
        format!("{} {} {}", settings.directory, settings.challenge.name(), names.join(" "))
    }

    /// Returns the label of the site's newest key.
    pub(super) fn key_label(&self, settings: &AcmeSettings) -> Result<KeyLabel, Failure> {
        let kind = settings.key_type.algorithm();
        let label = format!("hsm-proxy-acme-{}-{kind}", self.name);
        if let Ok(label) = label.parse() {
            return Ok(label);
        }
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, self.name.as_bytes());
        let short = data_encoding::HEXLOWER.encode(&hash.as_ref()[..16]);
        format!("hsm-proxy-acme-{short}-{kind}").parse().map_err(|_| Failure::WrongKey(label))
    }

    /// Returns the certificate that the site has, if it covers all hosts of the site.
    pub(super) async fn certificate(&self) -> Option<Chain> {
        let this = self.clone();
        let load = move || Ok(this.place.certificate().filter(|chain| this.is_for(chain)));
        on_blocking_thread(load).await.ok().flatten()
    }

    fn is_for(&self, chain: &Chain) -> bool {
        self.hosts.iter().all(|host| chain.covers(host))
    }
}

/// What the tasks of all sites share.
pub(super) struct Shared {
    pub(super) settings: AcmeSettings,
    pub(super) https: Arc<Https>,
    pub(super) directory: KnownDirectory,
    pub(super) keys: Arc<dyn CertificateKeys>,
    pub(super) challenges: Arc<Challenges>,
    pub(super) metrics: Arc<AcmeMetrics>,
    /// The permits for orders.
    pub(super) room: Semaphore,
    /// The permits for requests about renewals.
    pub(super) questions: Semaphore,
    /// Locked while an account is found or opened, since an external binding may be good for one
    /// use only.
    pub(super) opening: Mutex<()>,
    /// How long one attempt may take.
    pub(super) patience: Duration,
}

impl Shared {
    /// Orders and renews the site's certificate, for ever.
    pub(super) async fn follow(self: Arc<Self>, site: AcmeSite) {
        let mut schedule = Schedule::new();
        // Counts the failures even if the progress file can't be written.
        let mut known = Progress::default();
        loop {
            let mut progress = self.progress(&site).await;
            progress.heed(&known);
            let pause = progress.pause(SystemTime::now());
            let due = match self.until_due(&site, &mut schedule).await {
                Some(wait) => wait,
                None => Duration::ZERO,
            };
            let wait = due.max(pause);
            self.metrics.next(&site.name, SystemTime::now() + wait);
            if !due.is_zero() {
                // This proxy or another one was successful.
                known.failures = 0;
            }
            if !wait.is_zero() {
                sleep(wait.min(LONGEST_SLEEP)).await;
                continue;
            }
            let Ok(_permit) = self.room.acquire().await else { return };
            self.attempt(&site, &mut progress, &mut schedule).await;
            known = Progress { order: None, ..progress };
        }
    }

    /// Lets workers answer challenges over HTTP with the thumbprint of the account's key, also for
    /// orders that another proxy makes.
    pub(super) async fn introduce(self: Arc<Self>) {
        loop {
            match AccountKey::open(&self.settings, &self.keys).await {
                Ok(key) => return self.challenges.account(&key.thumbprint),
                Err(error) => tracing::debug!(%error, "no account key yet"),
            }
            sleep(RECHECK_INTERVAL).await;
        }
    }

    /// How long until the certificate is to be renewed; `None` if there is no certificate, or
    /// if its key is missing or may exist outside the engines.
    pub(super) async fn until_due(
        &self,
        site: &AcmeSite,
        schedule: &mut Schedule,
    ) -> Option<Duration> {
        let chain = site.certificate().await?;
        let keys = Arc::clone(&self.keys);
        let key = chain.spki_sha256();
        // If no engine answers, the next call checks again.
        if let Ok(false) = on_blocking_thread(move || Ok(keys.has_confined_key(key)?)).await {
            if schedule.reported_key.replace(key) != Some(key) {
                tracing::warn!(
                    site = &*site.name,
                    %key,
                    "the certificate's key is missing, imported or extractable: renewing early"
                );
            }
            return None;
        }
        let at = match schedule.advice(self, site, &chain).await {
            Some(window) => window.at(schedule.fraction, renewal::latest(&chain)),
            None => renewal::without_advice(&chain, schedule.fraction),
        };
        let wait = at - OffsetDateTime::now_utc();
        Some(Duration::try_from(wait).unwrap_or_default())
    }

    pub(super) async fn progress(&self, site: &AcmeSite) -> Progress {
        let (place, purpose) = (site.place.clone(), site.purpose(&self.settings));
        let fresh = Progress { of: purpose.clone(), ..Progress::default() };
        on_blocking_thread(move || Ok(place.read(&purpose))).await.unwrap_or(fresh)
    }

    /// Orders a certificate, unless another proxy does so or has done so.
    pub(super) async fn attempt(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        schedule: &mut Schedule,
    ) {
        let Place::Files(files) = site.place.clone() else { return };
        let outcome = match on_blocking_thread(move || files.lock()).await {
            Ok(Some(_lock)) => {
                // Another proxy may have renewed it before the lock was free.
                if self.until_due(site, schedule).await.is_some_and(|wait| !wait.is_zero()) {
                    return;
                }
                self.order_in_time(site, progress).await
            }
            Ok(None) => {
                tracing::debug!(site = &*site.name, "another process orders the certificate");
                return sleep(RECHECK_INTERVAL).await;
            }
            // The files can't be written. `follow` remembers the failure.
            Err(failure) => self.conclude(site, progress, SystemTime::now(), Err(failure)).await,
        };
        if outcome.is_ok() {
            (schedule.fraction, schedule.window) = (random_fraction(), None);
        }
    }

    /// Makes one attempt, for a site that no other proxy takes care of now.
    pub(super) async fn order_in_time(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let started = SystemTime::now();
        let ordered = timeout(self.patience, self.order(site, progress)).await;
        let outcome = ordered.unwrap_or(Err(Failure::TooSlow(self.patience)));
        self.conclude(site, progress, started, outcome).await
    }

    /// Stores, counts and logs the outcome of an attempt.
    async fn conclude(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        started: SystemTime,
        outcome: Result<Chain, Failure>,
    ) -> Result<(), Failure> {
        self.note(site, progress, &outcome).await;
        let counted_as = match site.place {
            Place::Files(_) => &site.name,
            Place::Cluster(_) => cluster::METRICS_NAME,
        };
        self.metrics.attempted(counted_as, started, outcome.is_ok());
        match &outcome {
            Ok(chain) => tracing::info!(
                site = &*site.name,
                not_after = %chain.not_after(),
                "obtained a new certificate"
            ),
            Err(error) => {
                let retry_in = progress.pause(SystemTime::now()).as_secs();
                let failures = progress.failures;
                tracing::error!(site = &*site.name, %error, failures, retry_in, "no new \
                    certificate");
            }
        }
        outcome.map(drop)
    }

    /// Remembers the outcome of an attempt.
    async fn note(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        outcome: &Result<Chain, Failure>,
    ) {
        match outcome {
            Ok(chain) => {
                let born_due = renewal::without_advice(chain, 0.0) <= OffsetDateTime::now_utc();
                let (life, first) = (renewal::life(chain), self.settings.retry);
                *progress = progress.succeeded(SystemTime::now(), life, first, born_due);
            }
            Err(failure) => {
                progress.failures = progress.failures.saturating_add(1);
                let pause =
                    renewal::pause(progress.failures, self.settings.retry, failure.retry_after());
                progress.rest(SystemTime::now(), pause);
                if failure.is_of_no_use() && progress.failures >= SLOW_ATTEMPTS {
                    progress.order = None;
                }
            }
        }
        if let Err(error) = self.write(site, progress).await {
            tracing::warn!(site = &*site.name, %error, "can't save the state of an order");
        }
    }

    async fn write(&self, site: &AcmeSite, progress: &Progress) -> Result<(), Failure> {
        let (place, progress) = (site.place.clone(), progress.clone());
        on_blocking_thread(move || place.write(&progress)).await
    }

    /// Orders a certificate, and returns it when it is stored.
    async fn order(&self, site: &AcmeSite, progress: &mut Progress) -> Result<Chain, Failure> {
        // Written first: if that fails, no order and no key is made, since nothing would remember
        // them.
        self.write(site, progress).await?;
        let key = AccountKey::open(&self.settings, &self.keys).await?;
        self.challenges.account(&key.thumbprint);
        let account = {
            let _one_at_a_time = self.opening.lock().await;
            let directory = self.directory.get(&self.https, &self.settings.directory).await?;
            Account::open(&self.settings, &self.https, directory, &self.keys, key).await?
        };
        let before = site.certificate().await;
        let key = self.site_key(site, before.as_ref()).await?;
        let orderer = Orderer {
            account: &account,
            keys: &self.keys,
            challenges: &self.challenges,
            settings: &self.settings,
            names: &site.names,
        };
        if let Some(begun) = progress.order() {
            tracing::info!(site = &*site.name, order = %begun, "resuming an earlier order");
            match self.install(site, orderer.fulfil(&begun, &key).await, &key).await {
                Ok(chain) => return Ok(chain),
                // The order has failed for good. A new one may succeed, unless the authority can't
                // be reached at all.
                Err(failure) if failure.spoils_the_order() => {
                    tracing::info!(site = &*site.name, %failure, "abandoning the order for a new \
                        one");
                    progress.order = None;
                }
                Err(failure) => return Err(failure),
            }
        }
        let replaces = account.directory.renewal_info.as_ref().and(before.as_ref());
        let replaces = replaces.and_then(renewal::certificate_id);
        let begun = orderer.begin(replaces.as_deref()).await?;
        progress.order = Some(begun.to_string());
        self.write(site, progress).await?;
        let outcome = self.install(site, orderer.fulfil(&begun, &key).await, &key).await;
        if outcome.as_ref().is_err_and(Failure::spoils_the_order) {
            progress.order = None;
        }
        outcome
    }

    async fn install(
        &self,
        site: &AcmeSite,
        chain: Result<Bytes, Failure>,
        key: &PublicKeyReply,
    ) -> Result<Chain, Failure> {
        let (chain, key, site) = (chain?, key.clone(), site.clone());
        if chain.len() > LONGEST_CHAIN {
            return Err(Failure::Malformed("its chain of certificates is longer than 64 KiB"));
        }
        on_blocking_thread(move || {
            let certificates = in_order(&chain, &key.spki)?;
            let chain = chain_of(&certificates)?;
            if chain.spki().as_ref() != key.spki {
                return Err(Failure::OtherKey);
            }
            let (from, until, now) =
                (chain.not_before(), chain.not_after(), OffsetDateTime::now_utc());
            if from > now + SKEW || until <= now {
                return Err(Failure::NotNow { from, until });
            }
            if let Some(host) = site.hosts.iter().find(|host| !chain.covers(host)) {
                return Err(Failure::OtherName(host.to_string()));
            }
            site.place.install(certificates).map(|()| chain)
        })
        .await
    }

    /// Returns the key for the next certificate: the site's newest key. If the present certificate
    /// is already for that one, and keys are to be renewed, rotates it.
    ///
    /// So a key that got no certificate is used for the next one, and several proxies use the same
    /// key.
    async fn site_key(
        &self,
        site: &AcmeSite,
        before: Option<&Chain>,
    ) -> Result<PublicKeyReply, Failure> {
        let (keys, label) = (Arc::clone(&self.keys), site.key_label(&self.settings)?);
        let algorithm = self.settings.key_type.algorithm();
        let certified = before.map(|chain| (chain.spki().clone(), renewal::life(chain)));
        let renew = self.settings.renew_key;
        on_blocking_thread(move || {
            let key = match keys.find(&label)? {
                Some(key) => key,
                None => {
                    keys.make(algorithm, KeyTemplate::new(label.clone(), Attributes::TLS_SERVER))?
                }
            };
            // Anyone with the user's credentials can create a key with this label.
            if !key.info.is_confined() {
                return Err(Failure::UnconfinedKey { label, id: key.info.id });
            }
            if key.info.algorithm != algorithm || !key.info.attributes.has(Attribute::TlsServer) {
                return Err(Failure::WrongKey(label.to_string()));
            }
            match certified {
                Some((spki, life))
                    if renew
                        && spki.as_ref() == key.spki
                        && renewal::old_enough(age(key.info.created_at.0), life) =>
                {
                    match keys.rotate(key.info.id, life + KEY_MARGIN) {
                        // A certificate for the old key is better than an expired one.
                        Err(Error::Refused(refusal)) if refusal.code == RefusalCode::ClockOff => {
                            tracing::warn!(%label, %refusal, "renewing with the old key");
                            Ok(key)
                        }
                        rotated => Ok(rotated?),
                    }
                }
                _ => Ok(key),
            }
        })
        .await
    }
}

/// Returns how long ago `created_at` was, which is in milliseconds of Unix time.
fn age(created_at: u64) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_millis(created_at))
}

/// Returns the authority's chain in DER, in the order in which servers send it. Not all authorities
/// write it in that order (RFC 8555, section 7.4.2).
pub(super) fn in_order(chain: &[u8], spki: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    let chain = hsm_certs::Certificate::from_pem(chain).map_err(Failure::Certificates)?;
    let certificates: Vec<_> = chain.chain().collect();
    let certificates = hsm_certs::in_order(&certificates, spki).map_err(Failure::Certificates)?;
    if certificates.len() > MOST_CERTIFICATES {
        return Err(Failure::Malformed("its chain has more than ten certificates"));
    }
    Ok(certificates)
}

/// Decides when to renew the site's certificate.
pub(super) struct Schedule {
    /// The part of the renewal window at which to renew; drawn anew for each certificate.
    fraction: f64,
    /// The last advice of the authority: for which certificate, the window, and until when it is
    /// used.
    window: Option<(String, Option<Window>, SystemTime)>,
    /// The explanation that was logged last.
    explanation: Option<String>,
    /// Whether the last request for advice failed.
    unheard: bool,
    /// The last key that was logged as the reason for an early renewal.
    reported_key: Option<SpkiSha256>,
}

impl Schedule {
    pub(super) fn new() -> Self {
        Self {
            fraction: random_fraction(),
            window: None,
            explanation: None,
            unheard: false,
            reported_key: None,
        }
    }

    /// A schedule by which all proxies find the same time for this name.
    pub(super) fn of(name: &str) -> Self {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, name.as_bytes());
        let drawn = hash.as_ref().first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes));
        Self { fraction: f64::from(drawn) / 65_536.0, ..Self::new() }
    }

    /// Returns the authority's advice for the certificate, which is asked for if the last one is
    /// too old.
    async fn advice(&mut self, shared: &Shared, site: &AcmeSite, chain: &Chain) -> Option<Window> {
        let id = renewal::certificate_id(chain)?;
        let now = SystemTime::now();
        let known = self.window.take().filter(|(of, ..)| *of == id);
        if let Some((_, window, _)) = known.clone().filter(|(.., until)| now < *until) {
            self.window = known;
            return window;
        }
        let asked = async {
            let _permit = shared.questions.acquire().await;
            let directory = shared.directory.get(&shared.https, &shared.settings.directory).await?;
            Window::ask(&shared.https, &directory, &id).await
        };
        let last = known.and_then(|(_, window, _)| window);
        let outcome = asked.await;
        let was_unheard = std::mem::replace(&mut self.unheard, outcome.is_err());
        let (window, holds) = match outcome {
            Ok(Some(Advice { window, holds, explanation })) => {
                self.explain(site, explanation);
                (Some(window), holds)
            }
            Ok(None) => (None, renewal::ASK_AGAIN),
            Err(error) => {
                // Logged once, since the authority is asked again every hour.
                if !was_unheard {
                    tracing::warn!(
                        site = &*site.name, %error,
                        "the CA provides no renewal information"
                    );
                }
                let asked = error.retry_after().unwrap_or_default();
                (last, asked.clamp(renewal::ASK_AGAIN / 6, renewal::ASK_AGAIN * 4))
            }
        };
        // A random pause, so that sites that asked together don't ask again together.
        let holds = holds.mul_f64(1.0 + random_fraction() / 10.0);
        self.window = Some((id, window, now + holds));
        window
    }

    /// Logs the page on which the authority explains its advice (RFC 9773, section 4.2), once.
    fn explain(&mut self, site: &AcmeSite, explanation: Option<String>) {
        if let Some(page) = &explanation
            && self.explanation != explanation
        {
            tracing::warn!(
                site = &*site.name,
                page,
                "the CA provides an explanation of the renewal window"
            );
        }
        self.explanation = explanation;
    }
}
