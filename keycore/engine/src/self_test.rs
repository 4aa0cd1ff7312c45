//! Self-tests as in FIPS 140-3. Every cryptographic algorithm is tested before the engine uses it,
//! and after a failed test the engine stops using all of them.
//!
//! - At start-up, before anything is unsealed, and on demand: aws-lc's own tests, a known-answer
//!   test of every algorithm through the production code path, and the random generator's health
//!   tests on 1,024 bytes.
//! - For each new key pair: a pairwise consistency test (`private_key.rs`).
//! - For each new key and all random bytes returned to clients: the generator's continuous health
//!   tests.
//!
//! **The error state** begins with the first failure and lasts as long as the process. The engine
//! then refuses everything but hello, ping, cluster information, health checks and the report of
//! its self-tests. The refusal is `SelfTestFailed`, which makes clients fail over to another
//! engine. The process is not restarted automatically, because a broken machine would fail again.

use core::time::Duration;
use std::sync::{Mutex, OnceLock};

use aws_lc_rs::error::Unspecified;
use keycore_sync::lock;
use keycore_wire::{
    KeyAlgorithm, Request, SELF_TEST_PAUSE_SECS, Secret, SelfTestOutcome, SelfTestReport,
    UnixMillis,
};

use crate::crypto::material::Material;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::Caller;
use crate::session::audit_writer::{self, AuditWriter};

mod ciphers;
mod derivations;
mod entropy;
mod hashes;
mod known_answer;
mod library;
mod post_quantum;
mod signatures;

use entropy::EntropyHealth;
use known_answer::{KnownAnswer, hex};

/// Keys and plain text of the examples in NIST SP 800-38A and 800-38B.
const AES_128: [u8; 16] = hex("2b7e151628aed2a6abf7158809cf4f3c");
const AES_192: [u8; 24] = hex("8e73b0f7da0e6452c810f32b809079e562f8ead2522c6b7b");
const AES_256: [u8; 32] = hex("603deb1015ca71be2b73aef0857d77811f352c073b6108d72d9810a30914dff4");
const NIST_PLAINTEXT: [u8; 64] = hex(concat!(
    "6bc1bee22e409f96e93d7e117393172aae2d8a571e03ac9c9eb76fac45af8e51",
    "30c81c46a35ce411e5fbc1191a0a52eff69f2445df4f9b17ad2b417be66c3710",
));

/// Loads a key as if it came from the store.
fn material(algorithm: KeyAlgorithm, bytes: &[u8]) -> Result<Material, Unspecified> {
    Material::load(algorithm, Secret::new(bytes.to_vec())).map_err(|_| Unspecified)
}

/// The continuous tests of the random generator.
pub(crate) const ENTROPY: &str = "health of the random generator";

/// All tests that run at start. An algorithm is tested before those that use it.
pub(crate) fn all() -> impl Iterator<Item = &'static KnownAnswer> {
    [
        library::LIBRARY,
        hashes::HASHES,
        ciphers::CIPHERS,
        derivations::DERIVATIONS,
        signatures::SIGNATURES,
        if cfg!(feature = "fips") { &[] } else { post_quantum::POST_QUANTUM },
        entropy::GENERATOR,
    ]
    .into_iter()
    .flatten()
}

/// The results of this engine's self-tests.
#[derive(Default)]
pub(crate) struct SelfTests {
    /// The test that failed first, if one did.
    failed: OnceLock<String>,
    last: Mutex<Option<Run>>,
    entropy: Mutex<EntropyHealth>,
}

/// The results of one run of all tests.
struct Run {
    mono: Duration,
    wall: UnixMillis,
    outcomes: Vec<SelfTestOutcome>,
}

impl SelfTests {
    /// Returns the test that failed, if one did.
    pub(crate) fn failed(&self) -> Option<&str> {
        self.failed.get().map(String::as_str)
    }

    /// Refuses if a test failed, unless an engine in that state still answers the request.
    pub(crate) fn check(&self, request: &Request<'_>) -> Result<(), Denial> {
        match self.failed() {
            Some(test) if !request.row().health.allows_failed() => {
                Err(Denial::self_test_failed(test))
            }
            _ => Ok(()),
        }
    }

    /// Enters the error state if a failed self-test was the reason for this denial.
    pub(crate) fn latch(&self, denial: &Denial) {
        if let Some(test) = denial.failed_self_test() {
            let _ = self.failed.set(test.to_owned());
        }
    }

    /// Runs all tests. Does nothing after a failure.
    fn run(&self, now: Now) {
        if self.failed().is_some() {
            return;
        }
        let mut outcomes = Vec::new();
        for test in all() {
            let passed = test.passes();
            outcomes.push(SelfTestOutcome {
                name: test.name.into(),
                source: test.source.into(),
                passed,
            });
            if !passed {
                self.latch(&Denial::self_test_failed(test.name));
                break;
            }
        }
        self.store_results(now, outcomes);
    }

    fn store_results(&self, now: Now, outcomes: Vec<SelfTestOutcome>) {
        *lock(&self.last) = Some(Run { mono: now.mono, wall: now.wall, outcomes });
    }

    /// Whether the tests may run again on request.
    fn is_due(&self, now: Now) -> bool {
        let pause = Duration::from_secs(SELF_TEST_PAUSE_SECS);
        self.failed().is_none()
            && lock(&self.last)
                .as_ref()
                .is_none_or(|run| now.mono.saturating_sub(run.mono) >= pause)
    }

    fn report(&self) -> SelfTestReport {
        let last = lock(&self.last);
        let last = last.as_ref();
        SelfTestReport {
            ran_at: last.map_or(UnixMillis(0), |run| run.wall),
            library: library::name(),
            fips: aws_lc_rs::try_fips_mode().is_ok(),
            failed: self.failed().map(str::to_owned),
            tests: last.map(|run| run.outcomes.clone()).unwrap_or_default(),
        }
    }

    /// Tests the random generator. To be called before a key is generated: aws-lc draws the random
    /// bytes of the key itself, so they can't be tested.
    pub(crate) fn check_rng_health(&self) -> Result<(), Denial> {
        let mut sample = [0; entropy::SAMPLE_LEN];
        entropy::draw(&mut sample)?;
        self.check_random(&sample)
    }

    /// Tests random bytes that were drawn, before they are used.
    pub(crate) fn check_random(&self, sample: &[u8]) -> Result<(), Denial> {
        match lock(&self.entropy).feed(sample) {
            Ok(()) => Ok(()),
            Err(entropy::HealthTestError) => Err(Denial::self_test_failed(ENTROPY)),
        }
    }
}

/// The results of the first run in this process, if all tests passed.
static PASSED: OnceLock<Vec<SelfTestOutcome>> = OnceLock::new();

/// Runs the tests when an engine is opened. They run once in a process, because all its engines use
/// the same library. A failure is in the audit log before the first request.
pub(crate) fn at_start(tests: &SelfTests, audit: &AuditWriter, now: Now) {
    match PASSED.get() {
        // Unit tests inject failures, so they never use the cached results.
        Some(outcomes) if !cfg!(test) => tests.store_results(now, outcomes.clone()),
        _ => tests.run(now),
    }
    if let (None, Some(run)) = (tests.failed(), &*lock(&tests.last)) {
        PASSED.get_or_init(|| run.outcomes.clone());
    }
    if tests.failed().is_some() {
        let caller = Caller { connection: 0, peer: None, session: None, seen: None };
        record(tests, audit, &caller, now);
    }
}

/// Runs the tests on request, unless they ran a short time ago. Returns the results.
pub(crate) fn on_demand(
    tests: &SelfTests,
    audit: &AuditWriter,
    _permission: &Permission,
    caller: &Caller,
    now: Now,
) -> SelfTestReport {
    if tests.is_due(now) {
        tests.run(now);
        record(tests, audit, caller, now);
    }
    tests.report()
}

/// Writes the audit record of a run on request, or of a failure at start. The pipeline does not
/// record these requests, because anybody may read the report as often as they like.
fn record(tests: &SelfTests, audit: &AuditWriter, caller: &Caller, now: Now) {
    let denial = tests.failed().map(Denial::self_test_failed);
    let detail = denial.as_ref().map_or("", |denial| &denial.refusal.detail);
    let entry = audit_writer::entry(
        "SelfTest",
        caller,
        now,
        denial.as_ref().map(|denial| &denial.refusal),
        detail,
    );
    // If the log can't be written, the engine refuses every audited request anyway.
    let _recorded = audit.append(&entry);
}

#[cfg(test)]
mod tests;
