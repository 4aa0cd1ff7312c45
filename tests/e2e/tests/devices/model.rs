//! Runs random operations on a device that is slow, small and eventually consistent, and that
//! fails at random, while clients connect. `HSM_TEST_SEED` selects another run.
//!
//! * Healthy keys lose no handshake to another key's fault.
//! * Every reported success is true.
//! * Once the errors stop and `prune` has run, the device holds exactly the cluster's keys.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, fs, thread};

use hsm_e2e::writers::Rng;
use hsm_e2e::{CommandOutput, run, sample_or_full, wait};
use hsm_hosts::device::DeviceLink;
use serde_json::Value;

use crate::cluster::DeviceCluster;

mod device;

use device::{Device, FOREIGN_KEY, Kms, Scope, Token};

/// The key of the last site gets the faults of [`Scope::Key`].
const SITES: [&str; 3] = ["a.example", "b.example", "faulty.example"];

/// Requests wait for a restart for less time than the device needs to open, as with a network HSM
/// and the default settings.
const SETTINGS: &str = "restart-wait = '1s'\nprobe-interval = '1s'\n";

const OPERATIONS_PER_FAULT: usize = 3;

/// The longest time for which a generated rule hides a new key.
const MAX_LATENESS: Duration = Duration::from_secs(2);

/// The pause between a client's handshakes.
const PAUSE: Duration = Duration::from_millis(300);

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_token_keeps_the_invariants() {
    let mut random = seeded();
    let token = Token::new(&mut random);
    check(&token, random);
}

#[test]
#[ignore = "variant of a_token_keeps_the_invariants; slow"]
fn kms_keeps_the_invariants() {
    let mut random = seeded();
    let kms = Kms::new(&mut random);
    check(&kms, random);
}

fn seeded() -> Rng {
    let seed = env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("HSM_TEST_SEED={seed}");
    Rng::seeded(seed)
}

fn check(device: &dyn Device, random: Rng) {
    device.set_faults("");
    let mut cluster = DeviceCluster::start(&device.settings(SETTINGS), "");
    cluster.link.as_ref().unwrap().child_pid();
    cluster.bind();
    for site in SITES {
        cluster.add_site(site);
    }
    cluster.start_proxy(&SITES.map(|site| cluster.proxy.site(site)).concat());
    for user in ["alice", "web"] {
        fs::create_dir(cluster.engines.path(&format!("{user}.session"))).unwrap();
        hsm(&cluster, user, &format!("--user {user} --password-file {user} login")).success();
    }
    // A `late` rule hides keys by their age, so it would also hide the sites' new keys.
    thread::sleep(MAX_LATENESS);
    let clients = Clients::default();
    let mut model = Model {
        device,
        cluster: &cluster,
        clients: &clients,
        random,
        keys: Vec::new(),
        seen: BTreeSet::new(),
        destroyed: 0,
        labels: 0,
        has_checked: false,
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&clients);
        for index in 0..SITES.len() {
            let cluster = model.cluster;
            let clients = model.clients;
            scope.spawn(move || clients.visit(cluster, index));
        }
        model.run();
    });
    let violations = clients.violations.lock().unwrap().clone();
    assert!(violations.is_empty(), "{violations:#?}");
}

/// The operator's view of the cluster.
struct Model<'a> {
    device: &'a dyn Device,
    cluster: &'a DeviceCluster,
    clients: &'a Clients,
    random: Rng,
    /// The ids of the keys that were made during the run, and not deleted.
    keys: Vec<String>,
    /// The labels that the device has had.
    seen: BTreeSet<String>,
    /// The sum of what `prune` has reported.
    destroyed: u64,
    labels: u32,
    /// `check` runs only once, because its RSA key takes long.
    has_checked: bool,
}

impl Model<'_> {
    fn run(&mut self) {
        let listed = listed_keys(self.cluster);
        let faulty = listed.iter().find(|key| key["label"] == SITES[2]).unwrap();
        let faulty = text(&faulty["object_label"]);
        for _ in 0..sample_or_full(1, 2) {
            for scope in [Scope::Key(&faulty), Scope::Management, Scope::Device] {
                self.run_with_faults(scope);
            }
        }
        self.check_final_state();
    }

    fn run_with_faults(&mut self, scope: Scope<'_>) {
        let rules = self.device.random_faults(scope, &mut self.random);
        println!("--- {scope:?}\n{rules}");
        if scope == Scope::Device {
            self.clients.outages.fetch_add(1, SeqCst);
        }
        self.device.set_faults(&rules);
        for _ in 0..OPERATIONS_PER_FAULT {
            self.device.update();
            self.operate(scope);
        }
        self.clients.await_attempts();
        if scope == Scope::Device {
            self.device.set_faults("");
            self.await_recovery(&SITES[..2]);
            self.clients.outages.fetch_add(1, SeqCst);
        }
    }

    fn operate(&mut self, scope: Scope<'_>) {
        // Drawn first, so that the run's outcomes don't change its later choices.
        let choice = self.random.below(10);
        let index = usize::try_from(self.random.below(1000)).unwrap();
        let key = self.keys.get(index % self.keys.len().max(1)).cloned();
        self.labels += 1;
        let label = format!("key-{}", self.labels);
        let adopt = |name| {
            let key = self.device.key_name(name);
            format!("device adopt main {key} --owner web --usage tls-server --label {label}")
        };
        match (choice, key) {
            (0, _) if scope != Scope::Management => self.create("alice", &adopt("absent")),
            (1, _) if scope != Scope::Management => self.create("alice", &adopt(FOREIGN_KEY)),
            (2, _) if !self.has_checked => self.check_device(),
            (3, Some(key)) => self.create("web", &format!("key rotate id:{key}")),
            (4..=7, Some(key)) => {
                self.hsm("web", &format!("key delete id:{key} --yes --wait")).success();
                self.keys.retain(|other| *other != key);
                self.prune("");
            }
            _ => {
                let line = "key generate-asymmetric-pair ec --curve p256 --usage tls-server";
                self.create("web", &format!("{line} --label {label}"));
            }
        }
    }

    /// Runs a command that generates or adopts a key.
    fn create(&mut self, user: &str, line: &str) {
        let output = self.hsm(user, line);
        let present = self.look();
        if output.code != Some(0) {
            return;
        }
        let id = text(&output.json()["data"]["id"]);
        let key = listed_keys(self.cluster).into_iter().find(|key| key["id"] == id);
        if !key.is_some_and(|key| present.contains(&text(&key["object_label"]))) {
            self.clients.report(format!("{line} reported {id}, which the device lacks"));
        }
        self.keys.push(id);
    }

    /// Returns whether the command succeeded.
    fn prune(&mut self, options: &str) -> bool {
        self.look();
        let before = self.records();
        let output = self.hsm("alice", &format!("device prune main --yes {options}"));
        let present = self.look();
        for label in before.difference(&self.records()) {
            if present.contains(label) {
                self.clients.report(format!("prune dropped the record of {label}, which exists"));
            }
        }
        let reply: Value = serde_json::from_str(&output.stdout).unwrap();
        // A key may be gone before the device confirms that, so only the sums can be compared.
        self.destroyed += reply["data"]["destroyed"].as_u64().unwrap_or_default();
        let gone = self.seen.iter().filter(|label| !present.contains(label)).count();
        if self.destroyed > gone as u64 {
            let reported = self.destroyed;
            self.clients.report(format!("prune has reported {reported} keys, but {gone} are gone"));
            self.destroyed = gone as u64;
        }
        output.code == Some(0)
    }

    fn check_device(&mut self) {
        self.has_checked = true;
        let before = self.look();
        let output = run(DeviceLink::command("check", self.link().config()).arg("--seconds=0"));
        println!("check: {:?} {}", output.code, output.stderr.lines().last().unwrap_or_default());
        let after = self.look();
        let is_left = |label: &String| !before.contains(label) && !output.stdout.contains(label);
        if output.code == Some(0) && after.iter().any(is_left) {
            self.clients.report(format!("check succeeded, and left keys unmentioned: {after:?}"));
        }
    }

    fn check_final_state(&mut self) {
        println!("--- no faults");
        self.device.set_faults("");
        self.await_recovery(&SITES);
        let cluster = self.cluster;
        let is_pruned = || listed_keys(cluster).iter().all(|key| key["state"] != "prunable");
        if !(self.prune("") && is_pruned()) {
            // Failed generations may have left records without a key.
            wait::eventually("prune succeeds", || self.prune("--forget-missing") && is_pruned());
        }
        let output = self.hsm("alice", "device list --check");
        let reply: Value = serde_json::from_str(&output.stdout).unwrap();
        let listed = reply["data"]["keys"].as_array().unwrap();
        for id in &self.keys {
            if !listed.iter().any(|key| key["id"] == **id && key["state"] == "verified") {
                self.clients.report(format!("key {id} was reported, but does not sign: {reply}"));
            }
        }
        let mut expected = self.records();
        expected.extend(self.device.has_foreign_key().then(|| FOREIGN_KEY.to_owned()));
        let mut present = self.look();
        present.extend(self.device.orphans());
        if !present.iter().eq(&expected) {
            self.clients.report(format!("the device has {present:?}, not {expected:?}"));
        }
    }

    fn await_recovery(&self, sites: &[&str]) {
        wait::eventually("the sites are served again", || {
            self.device.update();
            let is_served = sites.iter().all(|site| self.cluster.connect(site).is_ok());
            if !is_served {
                // An error of a login may have meant a wrong PIN.
                run(&mut DeviceLink::command("retry-pin", self.link().config()));
            }
            is_served
        });
    }

    /// Returns the labels of the keys in the device, in order.
    fn look(&mut self) -> Vec<String> {
        let present = self.device.keys();
        self.seen.extend(present.iter().cloned().chain(self.device.deleted_keys()));
        present
    }

    /// Returns the labels of the objects that the cluster lists.
    fn records(&self) -> BTreeSet<String> {
        listed_keys(self.cluster).iter().map(|key| text(&key["object_label"])).collect()
    }

    fn hsm(&self, user: &str, line: &str) -> CommandOutput {
        let output = hsm(self.cluster, user, line);
        let reply =
            if output.code == Some(0) && !line.contains("prune") { "" } else { &output.stdout };
        println!("{line}: {:?} {}", output.code, reply.trim());
        output
    }

    fn link(&self) -> &DeviceLink {
        self.cluster.link.as_ref().unwrap()
    }
}

/// One client for each site.
#[derive(Default)]
struct Clients {
    attempts: [AtomicU64; SITES.len()],
    /// Odd while the whole device fails, and may take any site with it.
    outages: AtomicU64,
    is_stopped: AtomicBool,
    violations: Mutex<Vec<String>>,
}

impl Clients {
    fn visit(&self, cluster: &DeviceCluster, index: usize) {
        while !self.is_stopped.load(SeqCst) {
            let outages = self.outages.load(SeqCst);
            let result = cluster.connect(SITES[index]);
            let is_excused = outages % 2 == 1 || outages != self.outages.load(SeqCst);
            if let Err(error) = result
                && index < 2
                && !is_excused
            {
                self.report(format!("{} lost a handshake: {error}", SITES[index]));
            }
            self.attempts[index].fetch_add(1, SeqCst);
            thread::sleep(PAUSE);
        }
    }

    /// Waits until each client has made a whole attempt.
    fn await_attempts(&self) {
        let before = self.attempts.each_ref().map(|count| count.load(SeqCst));
        wait::until("the clients try", wait::DEFAULT_TIMEOUT, || {
            let mut counts = self.attempts.iter().zip(before);
            counts.all(|(now, before)| now.load(SeqCst) >= before + 2).then_some(())
        });
    }

    fn report(&self, violation: String) {
        println!("VIOLATION: {violation}");
        self.violations.lock().unwrap_or_else(PoisonError::into_inner).push(violation);
    }
}

/// Ends the clients' threads even if the test panics.
struct StopOnDrop<'a>(&'a Clients);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, SeqCst);
    }
}

/// Runs `hsm` in a user's saved session, because hashing passwords would take most of the time.
fn hsm(cluster: &DeviceCluster, user: &str, line: &str) -> CommandOutput {
    let mut command =
        cluster.engines.hsm_at(&[0, 1], &format!("--timeout 100 --output json {line}"));
    run(command.env("XDG_RUNTIME_DIR", cluster.engines.path(&format!("{user}.session"))))
}

fn listed_keys(cluster: &DeviceCluster) -> Vec<Value> {
    hsm(cluster, "alice", "device list").json()["data"]["keys"].as_array().unwrap().clone()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}
