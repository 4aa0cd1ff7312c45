//! Periodically checks that the engines have the keys of the served certificates, and reloads when
//! a renewed certificate that could not be served yet becomes usable. Runs on its own thread,
//! because it blocks on the engines.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use keycore_wire::SpkiSha256;
use time::OffsetDateTime;

use crate::certs::files::LoadedCertificate;
use crate::certs::health::KeyState;
use crate::generation::{Generation, SharedResources};
use crate::process::reload::Reloader;
use crate::signing::keys::KeyFate;
use crate::signing::{ProofError, Side};

/// How often the thread wakes up to see whether a check is due.
const TICK: Duration = Duration::from_secs(1);

/// The check interval while all certificates are healthy.
const NORMAL_INTERVAL: Duration = Duration::from_mins(1);
/// The check interval while a certificate has a problem.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(5);

/// How many times per check interval the dates are evaluated, which needs no engine.
const EVALUATIONS_PER_INTERVAL: u32 = 12;

/// The interval grows by its base value for every this many keys, because each request adds a
/// record to the engines' audit log.
const KEYS_PER_INTERVAL: usize = 1_000;

/// A larger difference between wall-clock and monotonic time means that the clock was stepped.
const MAX_CLOCK_DRIFT: Duration = Duration::from_secs(60);

/// A handle to the watcher thread, which exits when this is dropped.
pub(crate) struct CertificateWatch {
    _stop: Sender<()>,
}

impl CertificateWatch {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// Fails if the thread can't be spawned.
    pub(crate) fn start(reloader: Reloader) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        thread::Builder::new().name("certificates".to_owned()).spawn(move || {
            let mut checker = Checker::new();
            loop {
                checker.poll(&reloader);
                if stopped.recv_timeout(TICK) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Self { _stop: stop })
    }
}

/// The state carried between checks.
struct Checker {
    /// The generation's number.
    number: u64,
    /// The number of signatures that the engines had refused at the last check.
    refusals: u64,
    last_check: Instant,
    last_evaluation: Instant,
    interval: Duration,
    clock: (Instant, SystemTime),
    /// The last logged reload error, to avoid repeating it.
    last_error: String,
}

impl Checker {
    fn new() -> Self {
        let now = Instant::now();
        let clock = (now, SystemTime::now());
        Self {
            number: 0,
            refusals: 0,
            last_check: now,
            last_evaluation: now,
            interval: NORMAL_INTERVAL,
            clock,
            last_error: String::new(),
        }
    }

    fn poll(&mut self, reloader: &Reloader) {
        let generation = reloader.generation();
        let resources = reloader.resources();
        if generation.has_new_survey() {
            generation.update_health(&resources.known_keys, OffsetDateTime::now_utc());
            resources.logged_problems.log_changes(&generation.health());
        }
        let clock_stepped = self.clock_was_set();
        let refusals = resources.keys.refusals();
        let since = self.last_check.elapsed();
        let has_new_refusals = refusals != self.refusals && since >= PROBLEM_INTERVAL;
        if generation.number == self.number
            && !clock_stepped
            && !has_new_refusals
            && since < self.interval
        {
            let interval = (self.interval / EVALUATIONS_PER_INTERVAL).max(PROBLEM_INTERVAL);
            if self.last_evaluation.elapsed() >= interval {
                self.evaluate(resources, &generation, OffsetDateTime::now_utc());
            }
            return;
        }
        (self.number, self.refusals) = (generation.number, refusals);
        let (keys, all_known) = check_keys(resources, &generation);
        let now = OffsetDateTime::now_utc();
        self.evaluate(resources, &generation, now);
        let health = generation.health();
        if generation.needs_reload(&resources.known_keys, now, clock_stepped) {
            match reloader.reload_files().map_err(|error| error.to_string()) {
                Ok(()) => {
                    tracing::info!(
                        "reloaded: a certificate or file that was held back is now used"
                    );
                }
                Err(error) if error == self.last_error => {}
                Err(error) => {
                    tracing::error!(
                        error,
                        "a renewed certificate could be served now, but can't be loaded"
                    );
                    self.last_error = error;
                }
            }
        }
        let is_healthy = all_known && health.errors().next().is_none();
        self.interval = if is_healthy { NORMAL_INTERVAL } else { PROBLEM_INTERVAL }
            * u32::try_from(1 + keys / KEYS_PER_INTERVAL).unwrap_or(u32::MAX);
        self.last_check = Instant::now();
    }

    fn evaluate(
        &mut self,
        resources: &SharedResources,
        generation: &Generation,
        now: OffsetDateTime,
    ) {
        generation.directories().for_each(|(_, directory)| directory.recheck_problems(now));
        generation.update_health(&resources.known_keys, now);
        resources.logged_problems.log_changes(&generation.health());
        self.last_evaluation = Instant::now();
    }

    /// Whether the clock was stepped since the last call, which may change the validity of
    /// certificates and OCSP responses.
    fn clock_was_set(&mut self) -> bool {
        let (instant, clock) =
            std::mem::replace(&mut self.clock, (Instant::now(), SystemTime::now()));
        let expected = clock + (self.clock.0 - instant);
        let drift =
            self.clock.1.duration_since(expected).unwrap_or_else(|earlier| earlier.duration());
        drift > MAX_CLOCK_DRIFT
    }
}

/// Queries the engines about each of the generation's keys in turn. Returns the number of keys, and
/// whether the state of all of them is known.
fn check_keys(resources: &SharedResources, generation: &Generation) -> (usize, bool) {
    let SharedResources { keys, known_keys, .. } = resources;
    let mut certificates: HashMap<SpkiSha256, (Side, &str, &LoadedCertificate)> = HashMap::new();
    for (name, site) in generation.all_certificates() {
        let all = site.all().chain(site.all_negotiated());
        certificates.extend(all.map(|it| (it.key, (site.side, &**name, &**it))));
    }
    known_keys.retain(&certificates.keys().copied().collect::<HashSet<_>>());
    let known: Vec<_> =
        certificates.keys().copied().filter(|key| !known_keys.is_unknown(key)).collect();
    let key_statuses = known_keys.look_up(&**keys, &known);
    let gone: HashSet<_> = known
        .iter()
        .zip(&key_statuses)
        .filter(|(_, status)| **status == KeyFate::Gone)
        .map(|(key, _)| *key)
        .collect();
    known_keys.update(known.into_iter().zip(key_statuses));
    let mut proven = Vec::new();
    let mut all_known = true;
    for (key, (side, site, certificate)) in &certificates {
        let needs_proof = match known_keys.state(key) {
            KeyState::Signs { .. } => false,
            KeyState::Unknown => true,
            // A key that could not sign is tried again unless it is known to be gone.
            KeyState::Unusable(_) => !gone.contains(key),
        };
        if !needs_proof {
            continue;
        }
        let Some(spki) = certificate.spki() else { continue };
        match known_keys.prove(&**keys, *side, &spki, *key, site) {
            Ok(KeyState::Signs { .. }) => proven.push(*key),
            Ok(_) => {}
            Err(error @ ProofError::DeviceUnavailable(_)) => {
                tracing::debug!(%error, site, "the key of a certificate can't be verified yet");
                all_known = false;
            }
            Err(error) => {
                // The remaining keys would fail in the same way.
                tracing::debug!(%error, "the keys of certificates can't be verified yet");
                return (certificates.len(), false);
            }
        }
    }
    // A key that signs may nevertheless have been rotated and be scheduled for deletion.
    let key_statuses = known_keys.look_up(&**keys, &proven);
    known_keys.update(proven.into_iter().zip(key_statuses));
    (certificates.len(), all_known)
}
