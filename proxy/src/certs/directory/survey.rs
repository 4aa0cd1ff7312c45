//! Monitors all sites stored in the cluster, whether clients visit them or not.
//!
//! A thread lists the sites once, and then follows their changes. The engines don't report deleted
//! objects and keys, so it repeats the listings, at intervals that grow with the number of sites.

use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use hsm_certs::{CertificateKind, SiteState, SiteStatus, StoredSite};
use keycore_client::Error;
use keycore_sync::lock;
use keycore_wire::{ObjectFilter, ObjectInfo, SpkiSha256};
use time::OffsetDateTime;

use crate::certs::chain::Chain;
use crate::certs::health::{Expiry, KeyState, Problem, SiteProblem, Validity};
use crate::certs::metrics::MAX_LISTED;
use crate::certs::trust_anchor::AnchorError;
use crate::signing::keys::{KeyFate, KeySource};
use crate::signing::{Change, ChangeTracker, SharedObjects};

/// The interval between updates.
const UPDATE: Interval = Interval { base: Duration::from_secs(1), sites_per_step: 10_000 };

/// The minimum interval between checks of all keys.
const KEY_CHECK: Interval = Interval { base: Duration::from_secs(5), sites_per_step: 1_000 };
/// The same after the engines have refused a signature.
const URGENT_KEY_CHECK: Interval = Interval { base: Duration::from_secs(1), ..KEY_CHECK };

/// The minimum interval between listings of all sites, after `hsm site remove`.
const LISTING: Interval = Interval { base: Duration::from_secs(1), sites_per_step: 100 };
/// The same after any other change, which may have been `hsm object delete`.
const ROUTINE_LISTING: Interval = Interval { base: Duration::from_secs(60), ..LISTING };

/// A listing pauses for this multiple of the time that a page took, to leave room for handshakes.
const LISTING_PAUSE_FACTOR: u32 = 3;

/// The state of all stored sites.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Survey {
    /// The number of sites in each of [`SiteState::ALL`].
    pub(crate) states: Vec<(SiteState, usize)>,
    /// The number of sites whose last order failed.
    pub(crate) failed_orders: usize,
    /// The number of sites whose handshakes fail, or whose certificate clients reject.
    pub(crate) failing: usize,
    /// Whether there are sites, all of them fail, and none awaits an ACME challenge.
    pub(super) needs_no_traffic: bool,
    /// At most [`MAX_LISTED`] problems of each severity.
    pub(crate) problems: Vec<SiteProblem>,
    /// The [`MAX_LISTED`] earliest expiries.
    earliest: Vec<(OffsetDateTime, Box<str>)>,
    pub(crate) post_quantum: PostQuantumSurvey,
}

/// The state of the sites' post-quantum certificates.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PostQuantumSurvey {
    /// At most [`MAX_LISTED`].
    pub(crate) problems: Vec<SiteProblem>,
    /// The [`MAX_LISTED`] earliest expiries.
    pub(crate) earliest: Vec<Expiry>,
    pub(super) missing_keys: HashSet<SpkiSha256>,
}

impl Survey {
    pub(crate) fn earliest(&self) -> impl Iterator<Item = Expiry> {
        self.earliest.iter().map(|(time, site)| Expiry { site: site.clone(), not_after: *time })
    }
}

/// The latest survey. Its thread exits when this is dropped.
#[derive(Default)]
pub(super) struct LatestSurvey(Mutex<Option<Arc<Survey>>>);

impl LatestSurvey {
    pub(super) fn start(objects: Arc<dyn SharedObjects>, keys: Arc<dyn KeySource>) -> Arc<Self> {
        let latest = Arc::<Self>::default();
        let weak = Arc::downgrade(&latest);
        let run = move || Index::new(objects, keys).run(&weak);
        if let Err(error) = std::thread::Builder::new().name("site-survey".to_owned()).spawn(run) {
            tracing::error!(%error, "can't start the thread that monitors the cluster's sites");
        }
        latest
    }

    /// Returns `None` until the sites have been listed. An unchanged survey keeps its `Arc`.
    pub(super) fn get(&self) -> Option<Arc<Survey>> {
        lock(&self.0).clone()
    }

    fn set(&self, survey: Survey) {
        if self.get().as_deref() != Some(&survey) {
            *lock(&self.0) = Some(Arc::new(survey));
        }
    }
}

/// The status of each site and key.
struct Index {
    objects: Arc<dyn SharedObjects>,
    keys: Arc<dyn KeySource>,
    changes: ChangeTracker,
    sites: BTreeMap<Box<str>, SiteStatus>,
    post_quantum: BTreeMap<Box<str>, PostQuantumStatus>,
    /// The keys that are gone, or that will be deleted.
    fates: HashMap<SpkiSha256, KeyFate>,
    /// Whether sites may have been removed since the last listing.
    has_removals: bool,
    last_listing: Option<Pass>,
    last_key_check: Option<Pass>,
    /// The number of refused signatures at the last check of all keys.
    refusals: u64,
}

struct PostQuantumStatus {
    status: SiteStatus,
    /// Why no client can ask for the certificate.
    anchor_error: Option<AnchorError>,
}

/// When a pass over all sites ended, and the store's revision before it began.
#[derive(Clone, Copy)]
struct Pass {
    ended: Instant,
    revision: u64,
}

/// An interval that grows by `base` for every `sites_per_step` sites.
struct Interval {
    base: Duration,
    sites_per_step: usize,
}

impl Interval {
    fn for_sites(&self, count: usize) -> Duration {
        self.base.saturating_mul(u32::try_from(1 + count / self.sites_per_step).unwrap_or(u32::MAX))
    }
}

impl Index {
    fn new(objects: Arc<dyn SharedObjects>, keys: Arc<dyn KeySource>) -> Self {
        Self {
            changes: ChangeTracker::new(Arc::clone(&objects)),
            objects,
            keys,
            sites: BTreeMap::new(),
            post_quantum: BTreeMap::new(),
            fates: HashMap::new(),
            has_removals: false,
            last_listing: None,
            last_key_check: None,
            refusals: 0,
        }
    }

    fn run(mut self, latest: &Weak<LatestSurvey>) {
        loop {
            if let Err(error) = self.update() {
                tracing::debug!(%error, "can't get updates of the cluster's sites");
            }
            let Some(latest) = latest.upgrade() else { return };
            // Certificates also expire while no engine answers.
            if self.last_listing.is_some() {
                latest.set(self.survey(OffsetDateTime::now_utc()));
            }
            drop(latest);
            std::thread::sleep(UPDATE.for_sites(self.sites.len()));
        }
    }

    fn update(&mut self) -> Result<(), Error> {
        let revision = self.objects.revision()?;
        let Self { changes, sites, post_quantum, has_removals, .. } = self;
        changes.poll(|change| match change {
            Change::Object(object) if object.content.label.as_str() != StoredSite::REMOVALS => {
                sites.extend(entry(&object));
                post_quantum.extend(post_quantum_entry(&object));
            }
            _ => *has_removals = true,
        })?;
        let count = self.sites.len();
        let is_after = |pass: Pass, wait: Interval| pass.ended.elapsed() >= wait.for_sites(count);
        if self.last_listing.is_none_or(|last| {
            (self.has_removals && is_after(last, LISTING))
                || (last.revision != revision && is_after(last, ROUTINE_LISTING))
        }) {
            self.list()?;
            self.last_listing = Some(Pass { ended: Instant::now(), revision });
        }
        let refusals = self.keys.refusals();
        // A missing key may only have been unknown to an engine that lags.
        let lacks_keys = self.fates.values().any(|fate| *fate == KeyFate::Gone);
        let needs_key_check = self.last_key_check.is_none_or(|last| {
            (refusals != self.refusals && is_after(last, URGENT_KEY_CHECK))
                || ((last.revision != revision || lacks_keys) && is_after(last, KEY_CHECK))
        });
        if needs_key_check && self.check_keys() {
            self.refusals = refusals;
            self.last_key_check = Some(Pass { ended: Instant::now(), revision });
        }
        Ok(())
    }

    fn list(&mut self) -> Result<(), Error> {
        let mut sites = BTreeMap::new();
        let mut post_quantum = BTreeMap::new();
        let mut requested = Instant::now();
        self.objects.each_page(&ObjectFilter::All, &mut |page| {
            // If several objects have a label, proxies serve the first.
            for (name, status) in page.objects.iter().filter_map(entry) {
                sites.entry(name).or_insert(status);
            }
            post_quantum.extend(page.objects.iter().filter_map(post_quantum_entry));
            if page.more {
                std::thread::sleep(requested.elapsed() * LISTING_PAUSE_FACTOR);
            }
            requested = Instant::now();
        })?;
        (self.sites, self.post_quantum, self.has_removals) = (sites, post_quantum, false);
        Ok(())
    }

    /// Returns whether an engine has answered.
    fn check_keys(&mut self) -> bool {
        let all = self.sites.values().chain(self.post_quantum.values().map(|it| &it.status));
        let mut keys: Vec<_> = all.filter_map(|status| status.key).collect();
        keys.sort_unstable_by_key(|key| key.0);
        keys.dedup();
        let fates = self.keys.fates(&keys);
        if fates.len() != keys.len() {
            return false;
        }
        let is_notable =
            |(_, fate): &(SpkiSha256, KeyFate)| *fate != KeyFate::Kept { retired_until: None };
        self.fates = keys.into_iter().zip(fates).filter(is_notable).collect();
        true
    }

    fn survey(&self, now: OffsetDateTime) -> Survey {
        let states = SiteState::ALL.iter().map(|state| (*state, 0)).collect();
        let mut survey = Survey { states, ..Survey::default() };
        let mut earliest = BinaryHeap::new();
        let mut listed = HashMap::<u8, usize>::new();
        let pending = Problem::Pending("see hsm site show".into());
        for (name, status) in &self.sites {
            let key = self.key_state(status);
            let state = status.state(!matches!(key, KeyState::Unusable(_)), now);
            for (counted, count) in &mut survey.states {
                *count += usize::from(*counted == state);
            }
            survey.failed_orders += usize::from(status.has_failed);
            let validity = validity(status);
            let expires_at = validity.map(|validity| validity.usable_until(&key));
            let problems: Vec<_> = match validity {
                Some(validity) => validity.problems(&key, now).collect(),
                None => vec![pending.clone()],
            };
            survey.failing += usize::from(problems.iter().any(|problem| problem.severity() > 0));
            for problem in problems {
                let count = listed.entry(problem.severity()).or_default();
                if *count < MAX_LISTED {
                    *count += 1;
                    survey.problems.push(SiteProblem { site: name.clone(), problem, expires_at });
                }
            }
            earliest.extend(expires_at.map(|time| (time, name)));
            if earliest.len() > MAX_LISTED {
                earliest.pop();
            }
        }
        survey.needs_no_traffic = survey.failing == self.sites.len().max(1)
            && !self.sites.values().any(|status| status.is_acme);
        let earliest = earliest.into_sorted_vec().into_iter();
        survey.earliest = earliest.map(|(time, name)| (time, name.clone())).collect();
        survey.post_quantum = self.survey_post_quantum(now);
        survey
    }

    fn survey_post_quantum(&self, now: OffsetDateTime) -> PostQuantumSurvey {
        let mut survey = PostQuantumSurvey::default();
        for (name, PostQuantumStatus { status, anchor_error }) in &self.post_quantum {
            let key = self.key_state(status);
            if matches!(key, KeyState::Unusable(_)) {
                survey.missing_keys.extend(status.key);
            }
            let mut problems = Vec::new();
            if let Some(validity) = validity(status) {
                problems.extend(validity.problems(&key, now).map(Problem::of_negotiated));
                let not_after = validity.usable_until(&key);
                survey.earliest.push(Expiry { site: name.clone(), not_after });
            }
            problems.extend(anchor_error.map(Problem::unusable_negotiated));
            if status.has_failed {
                problems.push(Problem::OrderFailed.of_negotiated());
            }
            for problem in problems.into_iter().take(MAX_LISTED - survey.problems.len()) {
                survey.problems.push(SiteProblem { site: name.clone(), problem, expires_at: None });
            }
        }
        survey.earliest.sort_by_key(|expiry| expiry.not_after);
        survey.earliest.truncate(MAX_LISTED);
        survey
    }

    fn key_state(&self, status: &SiteStatus) -> KeyState {
        match status.key.and_then(|key| self.fates.get(&key)) {
            Some(KeyFate::Gone) => {
                KeyState::Unusable("the certificate's key was deleted or disabled".into())
            }
            Some(KeyFate::Kept { retired_until }) => KeyState::Signs { until: *retired_until },
            None => KeyState::Unknown,
        }
    }
}

fn post_quantum_entry(object: &ObjectInfo) -> Option<(Box<str>, PostQuantumStatus)> {
    let site = StoredSite::parse(CertificateKind::PostQuantum, &object.content)?;
    let anchor_error = Chain::from_stored(&site).and_then(|it| it.audience.anchor().err());
    let status = PostQuantumStatus { status: SiteStatus::new(&site), anchor_error };
    Some((site.name.as_str().into(), status))
}

fn entry(object: &ObjectInfo) -> Option<(Box<str>, SiteStatus)> {
    let site = StoredSite::from_content(&object.content)?;
    Some((site.name.as_str().into(), SiteStatus::new(&site)))
}

/// Returns `None` if the site has no certificate.
fn validity(status: &SiteStatus) -> Option<Validity> {
    let time = |seconds| OffsetDateTime::from_unix_timestamp(seconds).ok();
    status.key?;
    Some(Validity { not_before: time(status.not_before)?, not_after: time(status.not_after)? })
}
