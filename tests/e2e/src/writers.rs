//! Clients that change a cluster while a test injects faults, and record which changes were
//! acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, Identity};
use keycore_wire::{
    Attributes, DeleteKey, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyId, KeyTemplate, ListKeys,
    MAX_PAGE, RefusalCode, Role, Secret, Sign, SignatureScheme, UserChangePassword, UserCreate,
    UserDelete, UserList,
};
use serde_json::Value;

use crate::wait;

/// A generous timeout for operations that take milliseconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Number of passwords that are checked for each writer. Password hashing is deliberately slow.
const MAX_CHECKED_LOGINS: usize = 3;

/// The client resends a request to another engine if the first has not replied within this time.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// Changes keys as its own crypto user, and users as an admin.
pub struct Writer {
    name: String,
    admin: Client,
    crypto_user: Client,
    rng: Rng,
    counter: usize,
    history: History,
    /// The pause after each change. `Some` if the store is shared.
    pause: Option<Duration>,
    /// Users whose creation request may still be queued in an engine that timed out. If such a user
    /// were deleted, that engine could create it again.
    resent_users: BTreeSet<String>,
}

/// The replies that a writer has received.
pub struct History {
    /// The writer's user.
    name: String,
    keys: ExpectedStates<KeyId, bool>,
    users: ExpectedStates<String, bool>,
    passwords: ExpectedStates<String, String>,
    /// Operation and object of every acknowledged change.
    changes: Vec<(&'static str, String)>,
}

/// The expected state of each object according to the replies; `None` if a reply was lost.
struct ExpectedStates<T, F>(BTreeMap<T, Option<F>>);

/// The successful operations in the audit logs, with their objects.
#[derive(Debug, Default)]
pub struct AuditRecords(BTreeSet<(String, String)>);

impl Writer {
    /// Logs in as `admin` with `password`, then creates a crypto user and logs in as that user too.
    ///
    /// # Panics
    ///
    /// On timeout, or if an engine refuses.
    pub fn new(name: &str, admin: &str, password: &str, endpoints: &[Endpoint]) -> Self {
        let mut admin = log_in(admin, password, endpoints);
        let request = user_create_request(name, &password_of(name, 0));
        wait::eventually("the writer has a user", || {
            acknowledged_reply(true, admin.call(&request)).is_some()
        });
        let crypto_user = log_in(name, &password_of(name, 0), endpoints);
        let history = History {
            name: name.to_owned(),
            keys: ExpectedStates(BTreeMap::new()),
            users: ExpectedStates(BTreeMap::new()),
            passwords: ExpectedStates(BTreeMap::new()),
            changes: Vec::new(),
        };
        let name = name.to_owned();
        let rng = Rng::new();
        Self {
            name,
            admin,
            crypto_user,
            rng,
            counter: 0,
            history,
            pause: None,
            resent_users: BTreeSet::new(),
        }
    }

    /// Tolerates refusals caused by an unavailable shared store, and pauses after each change.
    #[must_use]
    pub const fn with_shared_store(mut self, pause: Duration) -> Self {
        self.pause = Some(pause);
        self
    }

    /// Makes random changes until `stop` is set.
    ///
    /// # Panics
    ///
    /// If an engine refuses a change for a reason that no injected fault explains.
    pub fn write_until(mut self, stop: &AtomicBool) -> History {
        while !stop.load(Ordering::Relaxed) {
            match self.rng.below(16) {
                0 | 1 => self.delete_key(),
                2 | 3 => self.create_user(),
                4 => self.delete_user(),
                5 => self.change_password(),
                _ => self.generate_key(),
            }
            std::thread::sleep(self.pause.unwrap_or_default());
        }
        self.history
    }

    fn generate_key(&mut self) {
        self.counter += 1;
        let label = format!("key-{}", self.counter).parse().expect("a label");
        let algorithm = KeyAlgorithm::Ed25519;
        let template = KeyTemplate::new(label, Attributes::SIGN);
        let request = GenerateKey {
            idempotency_key: random_idempotency_key(&mut self.rng),
            algorithm,
            template,
        };
        // If the reply is lost, the key may exist, but its id is unknown.
        if let Some(key) = acknowledged_reply(self.pause.is_some(), self.crypto_user.call(&request))
        {
            self.history.keys.0.insert(key.id, Some(true));
            self.history.changes.push(("GenerateKey", key.id.to_string()));
        }
    }

    fn delete_key(&mut self) {
        let Some(key) = pick(&self.history.keys, &mut self.rng) else { return };
        let new_state =
            acknowledged_reply(self.pause.is_some(), self.crypto_user.call(&DeleteKey { key }))
                .map(|_done| false);
        self.history.keys.0.insert(key, new_state);
        self.history.changes.extend(new_state.map(|_| ("DeleteKey", key.to_string())));
    }

    fn create_user(&mut self) {
        self.counter += 1;
        let user = format!("{}-{}", self.name, self.counter);
        let password = password_of(&user, 0);
        let started = Instant::now();
        let created = acknowledged_reply(
            self.pause.is_some(),
            self.admin.call(&user_create_request(&user, &password)).map(drop),
        );
        if started.elapsed() >= RESEND_AFTER {
            self.resent_users.insert(user.clone());
        }
        self.history.users.0.insert(user.clone(), created.map(|()| true));
        self.history.passwords.0.insert(user.clone(), created.map(|()| password));
        self.history.changes.extend(created.map(|()| ("UserCreate", user)));
    }

    fn delete_user(&mut self) {
        let Some(user) = pick(&self.history.users, &mut self.rng) else { return };
        if self.resent_users.contains(&user) {
            return;
        }
        let new_state = acknowledged_reply(
            self.pause.is_some(),
            self.admin.call(&UserDelete { name: user.parse().expect("a name") }),
        )
        .map(|_done| false);
        self.history.users.0.insert(user.clone(), new_state);
        self.history.passwords.0.remove(&user);
        self.history.changes.extend(new_state.map(|_| ("UserDelete", user)));
    }

    fn change_password(&mut self) {
        let Some(user) = pick(&self.history.users, &mut self.rng) else { return };
        self.counter += 1;
        let password = password_of(&user, self.counter);
        let request = UserChangePassword {
            name: Some(user.parse().expect("a name")),
            current: None,
            new: Secret::new(password.clone().into_bytes()),
        };
        let changed = acknowledged_reply(self.pause.is_some(), self.admin.call(&request))
            .map(|_done| password);
        self.history.changes.extend(changed.iter().map(|_| ("UserChangePassword", user.clone())));
        self.history.passwords.0.insert(user, changed);
    }
}

impl History {
    /// Number of acknowledged changes.
    pub fn acknowledged(&self) -> usize {
        self.changes.len()
    }

    /// Checks at these engines that created keys sign, created users log in, and deleted objects
    /// are gone. `admin` must be logged in there.
    ///
    /// # Panics
    ///
    /// If an acknowledged change is missing.
    #[track_caller]
    pub fn check(&self, admin: &mut Client, endpoints: &[Endpoint]) {
        let mut users = Vec::new();
        loop {
            let after = users.last().map(|(id, _)| *id);
            let page = admin.call(&UserList { after, limit: MAX_PAGE }).expect("a list");
            users.extend(
                page.users.into_iter().map(|user| (user.id, user.name.as_str().to_owned())),
            );
            if !page.more {
                break;
            }
        }
        self.users.check("user", |name| users.iter().any(|(_, existing)| existing == name));

        let mut client = log_in(&self.name, &password_of(&self.name, 0), endpoints);
        let mut keys: Vec<KeyId> = Vec::new();
        loop {
            let request = ListKeys { after: keys.last().copied(), limit: MAX_PAGE };
            let page = client.call(&request).expect("a list");
            keys.extend(page.keys.iter().map(|key| key.id));
            if !page.more {
                break;
            }
        }
        self.keys.check("key", |id| keys.contains(id));
        for key in keys {
            let sign = Sign { key, scheme: SignatureScheme::Ed25519, message: b"both halves" };
            client.call(&sign).expect("a signature");
        }
        let known =
            self.passwords.0.iter().filter_map(|(user, state)| Some((user, state.as_ref()?)));
        for (user, password) in known.rev().take(MAX_CHECKED_LOGINS) {
            log_in(user, password, endpoints);
        }
    }

    /// Checks that every acknowledged change is in the audit log.
    ///
    /// # Panics
    ///
    /// If one is missing.
    #[track_caller]
    pub fn check_audit(&self, recorded: &AuditRecords) {
        for (operation, subject) in &self.changes {
            let is_recorded = recorded.0.contains(&((*operation).to_owned(), subject.clone()));
            assert!(
                is_recorded,
                "{operation} of {subject} was acknowledged and is not in the audit log"
            );
        }
    }
}

impl AuditRecords {
    /// Adds the records from the output of `hsm audit tail --output json`.
    ///
    /// # Panics
    ///
    /// If the output has another format.
    pub fn add(&mut self, log: &Value) {
        for record in log["data"]["records"].as_array().expect("records") {
            let subject = &record["subject"];
            if let Some(subject) = subject["key"].as_str().or(subject["user"].as_str())
                && record["outcome"] == "done"
            {
                let operation = record["operation"].as_str().expect("a name").to_owned();
                self.0.insert((operation, subject.to_owned()));
            }
        }
    }
}

impl<T: Ord + core::fmt::Debug> ExpectedStates<T, bool> {
    #[track_caller]
    fn check(&self, what: &str, exists: impl Fn(&T) -> bool) {
        for (object, state) in &self.0 {
            if let Some(expected) = state {
                assert_eq!(
                    exists(object),
                    *expected,
                    "{what} {object:?}: acknowledged as {expected}"
                );
            }
        }
    }
}

/// Picks a random object that is known to exist.
fn pick<T: Ord + Clone>(states: &ExpectedStates<T, bool>, rng: &mut Rng) -> Option<T> {
    let existing: Vec<_> = states.0.iter().filter(|(_, state)| **state == Some(true)).collect();
    let index = usize::try_from(rng.below(existing.len().max(1) as u64)).expect("a small number");
    existing.get(index).map(|(object, _)| (*object).clone())
}

/// Returns the reply, or `None` if it was lost. Panics on a refusal, unless the store is shared and
/// the refusal reports an outage.
#[track_caller]
fn acknowledged_reply<T>(is_shared: bool, result: Result<T, Error>) -> Option<T> {
    match result {
        Ok(reply) => Some(reply),
        Err(Error::OutcomeUnknown { .. } | Error::NoEngine { .. } | Error::DeadlineExceeded) => {
            None
        }
        Err(Error::Refused(refusal)) if is_shared && is_outage(refusal.code) => None,
        Err(error) => panic!("{error}"),
    }
}

/// Returns whether dead or unreachable machines can cause this refusal.
pub const fn is_outage(code: RefusalCode) -> bool {
    matches!(
        code,
        RefusalCode::StoreUnavailable
            | RefusalCode::ReadOnly
            | RefusalCode::CutOff
            | RefusalCode::Overloaded
    )
}

fn user_create_request(user: &str, password: &str) -> UserCreate {
    let idempotency_key = random_idempotency_key(&mut Rng::new());
    let password = Some(Secret::new(password.as_bytes().to_vec()));
    let name = user.parse().expect("a name");
    let role = Role::CryptoUser;
    UserCreate { idempotency_key, name, role, password, peer_uid: None }
}

/// Returns a client that is logged in with a password. Retries while the engines are starting.
///
/// # Panics
///
/// On timeout.
#[track_caller]
pub fn log_in(user: &str, password: &str, endpoints: &[Endpoint]) -> Client {
    let secret = Secret::new(password.as_bytes().to_vec());
    let identity: Arc<Identity> = Identity::with_password(user.parse().expect("a name"), secret);
    wait::until(&format!("{user} can log in"), TIMEOUT, || {
        let mut client = Client::connect(endpoints, TIMEOUT).ok()?;
        client.login(&identity).ok()?;
        Some(client)
    })
}

fn password_of(user: &str, number: usize) -> String {
    format!("password {number} of {user}")
}

/// Returns a random idempotency key.
pub fn random_idempotency_key(rng: &mut Rng) -> IdempotencyKey {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&rng.next().to_le_bytes());
    key[8..].copy_from_slice(&rng.next().to_le_bytes());
    IdempotencyKey(key)
}

/// A SplitMix64 random number generator.
#[derive(Debug)]
pub struct Rng(u64);

impl Default for Rng {
    fn default() -> Self {
        Self::new()
    }
}

impl Rng {
    /// Seeds a generator from the clock, so that every run differs.
    pub fn new() -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a clock");
        let stack_variable = Instant::now();
        let nanos = u64::try_from(now.as_nanos() % u128::from(u64::MAX)).expect("a remainder");
        Self(nanos ^ (&raw const stack_variable as u64) << 32)
    }

    /// Creates a generator with a fixed seed.
    pub const fn seeded(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}
