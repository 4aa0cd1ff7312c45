//! Tells a key that can't sign from a device that can't sign, by test signatures with other keys.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keycore_link::device::KeyReference;

use crate::protocol::SignRequest;

/// The number of recently used keys that are kept for test signatures.
const MAX_KNOWN_KEYS: usize = 4;

/// The number of consecutive failures after which the device itself may have failed.
const MIN_FAILURES: usize = 3;

/// Failures are forgotten once no request has failed for this long: their keys may be out of use.
const FAILURE_LIFETIME: Duration = Duration::from_mins(15);

/// No protocol gives a meaning to its signature, which never leaves the link.
const TEST_MESSAGE: &[u8] = b"hsm-device-link test";

pub(super) struct Health {
    /// The keys that have signed. A success moves a key to the front, and a failure to the back.
    known: VecDeque<KnownKey>,
    /// `None` if the last signature succeeded.
    failures: Option<Failures>,
    test_interval: Duration,
    next_test: Instant,
}

impl Health {
    pub(super) fn new(test_interval: Duration, now: Instant) -> Self {
        Self { known: VecDeque::new(), failures: None, test_interval, next_test: now }
    }

    pub(super) fn succeeded(&mut self, request: &SignRequest) {
        self.failures = None;
        self.known.iter_mut().for_each(|known| known.has_failed = false);
        let known = self.take(&request.key);
        let known = known.filter(|known| known.test.mechanism == request.mechanism);
        let new = || KnownKey { test: test_request(request), has_failed: false };
        self.known.push_front(known.unwrap_or_else(new));
        self.known.truncate(MAX_KNOWN_KEYS);
    }

    /// Records a signature that has finally failed.
    pub(super) fn failed(
        &mut self,
        request: &SignRequest,
        reason: &str,
        is_test: bool,
        now: Instant,
    ) {
        // A key may lack one mechanism, and still sign with another.
        let mut tests = self.known.iter().map(|known| &known.test);
        if tests.any(|test| test.key == request.key && test.mechanism == request.mechanism) {
            self.suspect(&request.key);
        }
        let earlier = self.failures.take().filter(|failures| now < failures.expires);
        let expires = earlier.as_ref().filter(|_| is_test).map(|failures| failures.expires);
        self.failures = Some(Failures {
            count: earlier.map_or(0, |failures| failures.count).saturating_add(1),
            test: test_request(request),
            reason: reason.to_owned(),
            expires: expires.unwrap_or(now + FAILURE_LIFETIME),
        });
        if is_test && self.other_key().is_some() {
            self.next_test = now;
        }
    }

    /// Excludes a key from [`Self::other_key`] until the next success.
    pub(super) fn suspect(&mut self, key: &KeyReference) {
        let known = self.take(key);
        self.known.extend(known.map(|known| KnownKey { has_failed: true, ..known }));
    }

    /// Forgets a key that has been destroyed.
    pub(super) fn forget(&mut self, key: &KeyReference) {
        self.take(key);
        self.failures.take_if(|failures| failures.test.key == *key);
    }

    /// Returns a test signature with a key that has signed, and has not failed since.
    pub(super) fn other_key(&self) -> Option<&SignRequest> {
        self.known.iter().find(|known| !known.has_failed).map(|known| &known.test)
    }

    /// Returns a test signature, if the device may have failed and one is due.
    pub(super) fn due_test(&mut self, now: Instant) -> Option<SignRequest> {
        let failures = self.many_failures(now).filter(|_| now >= self.next_test)?;
        let test = self.known.front().map_or(&failures.test, |known| &known.test).clone();
        self.next_test = now + self.test_interval;
        Some(test)
    }

    /// Returns why the device counts as down, if no key signs.
    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        let failures = self.many_failures(now).filter(|_| self.other_key().is_none())?;
        Some(format!("every signature fails: {}", failures.reason))
    }

    /// Returns whether the device is down although it has signed before.
    pub(super) fn has_stopped_signing(&self, now: Instant) -> bool {
        !self.known.is_empty() && self.problem(now).is_some()
    }

    fn many_failures(&self, now: Instant) -> Option<&Failures> {
        self.failures.as_ref().filter(|it| it.count >= MIN_FAILURES && now < it.expires)
    }

    fn take(&mut self, key: &KeyReference) -> Option<KnownKey> {
        let index = self.known.iter().position(|known| known.test.key == *key)?;
        self.known.remove(index)
    }
}

struct KnownKey {
    test: SignRequest,
    has_failed: bool,
}

/// The failures since the last success.
struct Failures {
    count: usize,
    /// A test with the key that failed last, for a device that has not signed yet.
    test: SignRequest,
    reason: String,
    expires: Instant,
}

fn test_request(request: &SignRequest) -> SignRequest {
    SignRequest {
        key: request.key.clone(),
        algorithm: request.algorithm,
        mechanism: request.mechanism,
        prehashed: false,
        data: TEST_MESSAGE.to_vec(),
    }
}
