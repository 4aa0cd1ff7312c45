//! Watches the certificates in service: asks engines whether they have the keys, and reloads when a
//! better certificate can be served. It has a thread of its own, since it may wait for engines.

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
use crate::signing::End;
use crate::signing::keys::KeyFate;

/// How often to check whether there is a reason to ask the engines.
const TICK: Duration = Duration::from_secs(1);

/// The time between two requests to the engines: while all certificates are good, and while one is
/// not.
const NORMAL_INTERVAL: Duration = Duration::from_mins(1);
const PROBLEM_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two requests grows by its own length for each [`KEYS`] keys, since every
/// request is a record in the engines' audit log.
const KEYS: usize = 1_000;

/// If the clock differs by more than this from the time that has passed, it was set.
const JUMP: Duration = Duration::from_secs(60);

/// The thread that watches. It ends when this is dropped.
pub(crate) struct Watch {
    _stop: Sender<()>,
}

impl Watch {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// If the system allows no further thread.
    pub(crate) fn start(reloader: Reloader) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        thread::Builder::new().name("certificates".to_owned()).spawn(move || {
            let mut rounds = Rounds::new();
            loop {
                rounds.look(&reloader);
                if stopped.recv_timeout(TICK) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Self { _stop: stop })
    }
}

/// The results of the last check.
struct Rounds {
    /// The generation's number.
    number: u64,
    refusals: u64,
    asked: Instant,
    pause: Duration,
    clock: (Instant, SystemTime),
    /// The last reason in the log why a better certificate could not be loaded.
    last_error: String,
}

impl Rounds {
    fn new() -> Self {
        let now = Instant::now();
        let clock = (now, SystemTime::now());
        Self {
            number: 0,
            refusals: 0,
            asked: now,
            pause: NORMAL_INTERVAL,
            clock,
            last_error: String::new(),
        }
    }

    fn look(&mut self, reloader: &Reloader) {
        let (generation, resources) = (reloader.generation(), reloader.resources());
        let was_set = self.clock_was_set();
        let refusals = resources.keys.refusals();
        let since = self.asked.elapsed();
        let is_refused = refusals != self.refusals && since >= PROBLEM_INTERVAL;
        if generation.number == self.number && !was_set && !is_refused && since < self.pause {
            return;
        }
        (self.number, self.refusals) = (generation.number, refusals);
        let (keys, all_known) = ask(resources, &generation);
        let now = OffsetDateTime::now_utc();
        generation.look_at_certificates(&resources.known_keys, now);
        let health = generation.health();
        resources.logged_problems.log_changes(&health);
        if generation.can_be_renewed(&resources.known_keys, now, was_set) {
            match reloader.renew().map_err(|error| error.to_string()) {
                Ok(()) => {
                    tracing::info!(
                        "reloaded: a certificate that was not good enough before is served now"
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
        let is_well = all_known && health.errors().next().is_none();
        self.pause = if is_well { NORMAL_INTERVAL } else { PROBLEM_INTERVAL }
            * u32::try_from(1 + keys / KEYS).unwrap_or(u32::MAX);
        self.asked = Instant::now();
    }

    /// Whether the clock was set since the last call. Then certificates and OCSP responses may have
    /// become valid, or may have expired.
    fn clock_was_set(&mut self) -> bool {
        let (instant, clock) =
            std::mem::replace(&mut self.clock, (Instant::now(), SystemTime::now()));
        let expected = clock + (self.clock.0 - instant);
        let off =
            self.clock.1.duration_since(expected).unwrap_or_else(|earlier| earlier.duration());
        off > JUMP
    }
}

/// Asks engines about all keys of a generation, one after the other. Returns how many keys there
/// are, and whether the state of all is known.
fn ask(resources: &SharedResources, generation: &Generation) -> (usize, bool) {
    let SharedResources { keys, known_keys, .. } = resources;
    let mut certificates: HashMap<SpkiSha256, (End, &str, &LoadedCertificate)> = HashMap::new();
    for (name, site) in generation.all_certificates() {
        certificates.extend(
            site.all().map(|certificate| (certificate.key, (site.end, &**name, &**certificate))),
        );
    }
    known_keys.retain(&certificates.keys().copied().collect::<HashSet<_>>());
    let known: Vec<_> =
        certificates.keys().copied().filter(|key| !known_keys.is_unknown(key)).collect();
    let fates = keys.fates(&known);
    let gone: HashSet<_> = known
        .iter()
        .zip(&fates)
        .filter(|(_, fate)| **fate == KeyFate::Gone)
        .map(|(key, _)| *key)
        .collect();
    known_keys.update(known.into_iter().zip(fates));
    let mut proven = Vec::new();
    for (key, (end, site, certificate)) in &certificates {
        let is_worth_asking = match known_keys.state(key) {
            KeyState::Signs { .. } => false,
            KeyState::Unknown => true,
            // A key that could not sign is tried again unless it is known to be gone.
            KeyState::Unusable(_) => !gone.contains(key),
        };
        if !is_worth_asking {
            continue;
        }
        let Some(spki) = certificate.spki() else { continue };
        match known_keys.prove(&**keys, *end, &spki, *key, site) {
            Ok(KeyState::Signs { .. }) => proven.push(*key),
            Ok(_) => {}
            Err(error) => {
                // No engine can be asked for the others either.
                tracing::debug!(%error, "the keys of certificates can't be verified yet");
                return (certificates.len(), false);
            }
        }
    }
    // Keys that have just signed may have been rotated before.
    let fates = keys.fates(&proven);
    known_keys.update(proven.into_iter().zip(fates));
    (certificates.len(), true)
}
