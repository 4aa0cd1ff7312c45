//! Clients that change a cluster while a test disturbs it, and remember what was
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

/// Time limit for something that takes milliseconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How many passwords of each writer are checked: the engines hash them slowly on purpose.
const LOGINS: usize = 3;

/// A client sends a request again to another engine after the first was silent for so long.
const SILENCE: Duration = Duration::from_secs(1);

/// Changes keys as a crypto user of its own, and users as an admin.
pub struct Writer {
    name: String,
    admin: Client,
    crypto_user: Client,
    chance: Rng,
    made: usize,
    history: History,
    /// The pause after each change, if the store is shared.
    pause: Option<Duration>,
    /// Users whose creation may still wait in an engine that was given up. Deleting one would let
    /// that engine create it again.
    sent_twice: BTreeSet<String>,
}

/// The replies that a writer has received.
pub struct History {
    /// The writer's user.
    name: String,
    keys: Fates<KeyId, bool>,
    users: Fates<String, bool>,
    passwords: Fates<String, String>,
    /// Operation and object of every acknowledged change.
    changes: Vec<(&'static str, String)>,
}

/// What each object should be, according to the replies; `None` if a reply was lost.
struct Fates<T, F>(BTreeMap<T, Option<F>>);

/// What the audit logs say was done: operations with their objects.
#[derive(Debug, Default)]
pub struct AuditRecords(BTreeSet<(String, String)>);

impl Writer {
    /// Logs in as `admin`, creates a crypto user and logs in as that, too. `password` is the
    /// admin's.
    ///
    /// # Panics
    ///
    /// If no engine allows it.
    pub fn new(name: &str, admin: &str, password: &str, endpoints: &[Endpoint]) -> Self {
        let mut admin = log_in(admin, password, endpoints);
        let request = creation(name, &password_of(name, 0));
        wait::eventually("the writer has a user", || {
            answered(true, admin.call(&request)).is_some()
        });
        let crypto_user = log_in(name, &password_of(name, 0), endpoints);
        let history = History {
            name: name.to_owned(),
            keys: Fates(BTreeMap::new()),
            users: Fates(BTreeMap::new()),
            passwords: Fates(BTreeMap::new()),
            changes: Vec::new(),
        };
        let (name, chance) = (name.to_owned(), Rng::new());
        Self {
            name,
            admin,
            crypto_user,
            chance,
            made: 0,
            history,
            pause: None,
            sent_twice: BTreeSet::new(),
        }
    }

    /// For a shared store: engines may say that it is out of reach. Pauses after each change.
    #[must_use]
    pub const fn with_shared_store(mut self, pause: Duration) -> Self {
        self.pause = Some(pause);
        self
    }

    /// Makes changes until it is told to stop.
    ///
    /// # Panics
    ///
    /// If an engine refuses one for a reason that no disturbance explains.
    pub fn write_until(mut self, stop: &AtomicBool) -> History {
        while !stop.load(Ordering::Relaxed) {
            match self.chance.below(16) {
                0 | 1 => self.delete_key(),
                2 | 3 => self.create_user(),
                4 => self.delete_user(),
                5 => self.change_password(),
                _ => self.make_key(),
            }
            std::thread::sleep(self.pause.unwrap_or_default());
        }
        self.history
    }

    fn make_key(&mut self) {
        self.made += 1;
        let label = format!("key-{}", self.made).parse().expect("a label");
        let (algorithm, template) =
            (KeyAlgorithm::Ed25519, KeyTemplate::new(label, Attributes::SIGN));
        let request = GenerateKey {
            idempotency_key: random_idempotency_key(&mut self.chance),
            algorithm,
            template,
        };
        // If the reply is lost, the key may exist, but its id is unknown.
        if let Some(key) = answered(self.pause.is_some(), self.crypto_user.call(&request)) {
            self.history.keys.0.insert(key.id, Some(true));
            self.history.changes.push(("GenerateKey", key.id.to_string()));
        }
    }

    fn delete_key(&mut self) {
        let Some(key) = pick(&self.history.keys, &mut self.chance) else { return };
        let gone = answered(self.pause.is_some(), self.crypto_user.call(&DeleteKey { key }))
            .map(|_done| false);
        self.history.keys.0.insert(key, gone);
        self.history.changes.extend(gone.map(|_| ("DeleteKey", key.to_string())));
    }

    fn create_user(&mut self) {
        self.made += 1;
        let user = format!("{}-{}", self.name, self.made);
        let password = password_of(&user, 0);
        let began = Instant::now();
        let there =
            answered(self.pause.is_some(), self.admin.call(&creation(&user, &password)).map(drop));
        if began.elapsed() >= SILENCE {
            self.sent_twice.insert(user.clone());
        }
        self.history.users.0.insert(user.clone(), there.map(|()| true));
        self.history.passwords.0.insert(user.clone(), there.map(|()| password));
        self.history.changes.extend(there.map(|()| ("UserCreate", user)));
    }

    fn delete_user(&mut self) {
        let Some(user) = pick(&self.history.users, &mut self.chance) else { return };
        if self.sent_twice.contains(&user) {
            return;
        }
        let gone = answered(
            self.pause.is_some(),
            self.admin.call(&UserDelete { name: user.parse().expect("a name") }),
        )
        .map(|_done| false);
        self.history.users.0.insert(user.clone(), gone);
        self.history.passwords.0.remove(&user);
        self.history.changes.extend(gone.map(|_| ("UserDelete", user)));
    }

    fn change_password(&mut self) {
        let Some(user) = pick(&self.history.users, &mut self.chance) else { return };
        self.made += 1;
        let password = password_of(&user, self.made);
        let request = UserChangePassword {
            name: Some(user.parse().expect("a name")),
            current: None,
            new: Secret::new(password.clone().into_bytes()),
        };
        let changed =
            answered(self.pause.is_some(), self.admin.call(&request)).map(|_done| password);
        self.history.changes.extend(changed.iter().map(|_| ("UserChangePassword", user.clone())));
        self.history.passwords.0.insert(user, changed);
    }
}

impl History {
    /// Number of acknowledged changes.
    pub fn acknowledged(&self) -> usize {
        self.changes.len()
    }

    /// Checks that what was created exists, signs and logs in at these engines, and that what was
    /// deleted does not exist. `admin` has a login there.
    ///
    /// # Panics
    ///
    /// If an acknowledged change is not there.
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
        self.users.check("user", |name| users.iter().any(|(_, there)| there == name));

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
        let known = self.passwords.0.iter().filter_map(|(user, fate)| Some((user, fate.as_ref()?)));
        for (user, password) in known.rev().take(LOGINS) {
            log_in(user, password, endpoints);
        }
    }

    /// Checks that every acknowledged change is on record.
    ///
    /// # Panics
    ///
    /// If one is not.
    #[track_caller]
    pub fn check_audit(&self, recorded: &AuditRecords) {
        for (operation, subject) in &self.changes {
            let found = recorded.0.contains(&((*operation).to_owned(), subject.clone()));
            assert!(found, "{operation} of {subject} was acknowledged and is not in the audit log");
        }
    }
}

impl AuditRecords {
    /// Adds what `hsm audit tail --output json` shows.
    ///
    /// # Panics
    ///
    /// If it shows something else than records.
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

impl<T: Ord + core::fmt::Debug> Fates<T, bool> {
    #[track_caller]
    fn check(&self, what: &str, is_there: impl Fn(&T) -> bool) {
        for (thing, fate) in &self.0 {
            if let Some(expected) = fate {
                assert_eq!(
                    is_there(thing),
                    *expected,
                    "{what} {thing:?}: acknowledged as {expected}"
                );
            }
        }
    }
}

/// One object that exists.
fn pick<T: Ord + Clone>(fates: &Fates<T, bool>, chance: &mut Rng) -> Option<T> {
    let there: Vec<_> = fates.0.iter().filter(|(_, fate)| **fate == Some(true)).collect();
    let at = usize::try_from(chance.below(there.len().max(1) as u64)).expect("a small number");
    there.get(at).map(|(thing, _)| (*thing).clone())
}

/// The reply; `None` if the engines died before it came. A refusal fails the test, unless it says
/// that a shared store is out of reach.
#[track_caller]
fn answered<T>(is_shared: bool, result: Result<T, Error>) -> Option<T> {
    match result {
        Ok(answer) => Some(answer),
        Err(Error::OutcomeUnknown { .. } | Error::NoEngine { .. } | Error::DeadlineExceeded) => {
            None
        }
        Err(Error::Refused(refusal)) if is_shared && is_outage(refusal.code) => None,
        Err(error) => panic!("{error}"),
    }
}

/// Whether an engine may refuse so because other machines are dead or out of reach.
pub const fn is_outage(code: RefusalCode) -> bool {
    matches!(
        code,
        RefusalCode::StoreUnavailable
            | RefusalCode::ReadOnly
            | RefusalCode::CutOff
            | RefusalCode::Overloaded
    )
}

fn creation(user: &str, password: &str) -> UserCreate {
    let idempotency_key = random_idempotency_key(&mut Rng::new());
    let password = Some(Secret::new(password.as_bytes().to_vec()));
    let (name, role) = (user.parse().expect("a name"), Role::CryptoUser);
    UserCreate { idempotency_key, name, role, password, peer_uid: None }
}

/// A client that has logged in by a password. Waits for engines that are just starting.
///
/// # Panics
///
/// If none lets the user in.
#[track_caller]
pub fn log_in(user: &str, password: &str, endpoints: &[Endpoint]) -> Client {
    let secret = Secret::new(password.as_bytes().to_vec());
    let identity: Arc<Identity> = Identity::with_password(user.parse().expect("a name"), secret);
    wait::until(&format!("somebody logs {user} in"), TIMEOUT, || {
        let mut client = Client::connect(endpoints, TIMEOUT).ok()?;
        client.login(&identity).ok()?;
        Some(client)
    })
}

fn password_of(user: &str, number: usize) -> String {
    format!("password {number} of {user}")
}

/// An idempotency key that no other request has.
pub fn random_idempotency_key(chance: &mut Rng) -> IdempotencyKey {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&chance.next().to_le_bytes());
    key[8..].copy_from_slice(&chance.next().to_le_bytes());
    IdempotencyKey(key)
}

/// Random numbers.
#[derive(Debug)]
pub struct Rng(u64);

impl Default for Rng {
    fn default() -> Self {
        Self::new()
    }
}

impl Rng {
    /// A series that is seeded by the clock, so that every run differs.
    pub fn new() -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a clock");
        let here = Instant::now();
        let nanos = u64::try_from(now.as_nanos() % u128::from(u64::MAX)).expect("a remainder");
        Self(nanos ^ (&raw const here as u64) << 32)
    }

    /// The series that belongs to `seed`.
    pub const fn seeded(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}
