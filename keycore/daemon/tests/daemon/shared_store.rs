//! Engines with `[cluster]`, connected to a simulated `hsm-store-link`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use keycore_link::{FromEngine, FromLink, VERSION};
use keycore_wire::{ActivateCluster, InitializeCluster, Login, Secret};

use crate::fixture::{Daemon, TestEnv, await_some};

mod link;
mod simulated;

use link::Connection;
use simulated::{SimulatedLink, SimulatedStore};

const CLUSTER: &str = "replicas = 1\nsandbox = 'required'\n[cluster]\nstale-for = '30s'";

#[test]
fn there_is_no_link_socket_without_the_cluster_section() {
    let daemon = Daemon::start("replicas = 1");
    assert!(!daemon.env().path("run/link-0.sock").exists());
    let pid = daemon.replica_pid(0).unwrap();
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .unwrap()
        .map(|thread| fs::read_to_string(thread.unwrap().path().join("comm")).unwrap_or_default());
    assert!(threads.into_iter().all(|name| !name.starts_with("link") && name != "copier\n"));
}

#[test]
fn only_one_live_link_is_accepted() {
    let daemon = Daemon::start(&format!(
        "listen-tcp = ['{}']\n{CLUSTER}",
        hsm_hosts::address::free::<1>()[0]
    ));
    let socket = daemon.env().path("run/link-0.sock");
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);
    let mut link = Connection::open(&socket);
    let FromEngine::Hello { version, machine, replica, address, stale_for_secs, .. } = link.next()
    else {
        panic!("the engine did not begin with its hello")
    };
    assert_eq!((version, machine, replica, stale_for_secs), (VERSION, None, 0, 30));
    assert!(address.unwrap().starts_with("tcp://127.0.0.1:"));
    link.send(&FromLink::Hello { version: VERSION, store: "a test's".into() });
    assert!(matches!(link.next(), FromEngine::Have { copy: None, .. }));

    assert!(Connection::open(&socket).sees_disconnect(), "the first link is still alive");
    daemon.await_log("another hsm-store-link is connected");
    // A link that has been silent for a second is replaced.
    std::thread::sleep(Duration::from_millis(1100));
    let mut second = Connection::open(&socket);
    assert!(matches!(second.next(), FromEngine::Hello { .. }));
    assert!(link.sees_disconnect());
}

#[test]
fn a_link_of_another_version_is_refused_with_the_reason() {
    let daemon = Daemon::start(CLUSTER);
    let mut link = Connection::open(&daemon.env().path("run/link-0.sock"));
    link.next();
    link.send(&FromLink::Hello { version: VERSION + 1, store: String::new() });
    assert!(link.sees_disconnect());
    daemon.await_log("install both from one release");
}

#[test]
fn check_opens_no_socket_for_a_link() {
    let env = TestEnv::new(CLUSTER);
    let (status, output) = env.run_to_exit("check");
    assert!(status.success(), "{output}");
    assert!(!env.path("run").exists());
}

/// A machine: its engine, and the link to the shared store.
struct Machine {
    daemon: Daemon,
    link: Option<SimulatedLink>,
}

impl Machine {
    fn start(store: &SimulatedStore) -> Self {
        let daemon = Daemon::start(CLUSTER);
        let mut machine = Self { daemon, link: None };
        machine.connect(store);
        machine
    }

    fn connect(&mut self, store: &SimulatedStore) {
        self.link = Some(store.link(self.daemon.env().path("run/link-0.sock")));
    }

    /// Runs `hsm-engine store`, which has to succeed.
    fn store(&self, args: &[&str]) -> String {
        let (code, output) = self.daemon.env().run(&[&["store"], args].concat());
        assert_eq!(code, Some(0), "{args:?}: {output}");
        output
    }

    fn refused(&self, args: &[&str]) -> String {
        let (code, output) = self.daemon.env().run(&[&["store"], args].concat());
        assert_eq!(code, Some(70), "{args:?}: {output}");
        output
    }
}

#[test]
fn an_empty_store_is_published_and_joined_and_left() {
    let store = SimulatedStore::default();
    let one = Machine::start(&store);
    let other = Machine::start(&store);
    assert!(other.refused(&["follow"]).contains("is not shared"));
    assert!(one.store(&["status"]).contains("machine's own"));
    assert!(one.store(&["publish"]).contains("this is machine 0"));
    assert!(one.store(&["publish"]).contains("already has these records"));
    assert!(other.refused(&["publish"]).contains("exists already"));

    let before = other.daemon.replica_pid(0);
    assert!(other.store(&["join"]).contains("this is machine 1"));
    other.daemon.await_replica(0, before);
    assert!(other.daemon.env().path("state/audit/engine-64").exists());
    assert!(other.store(&["status"]).contains("This is machine 1"));
    let status = await_some("contact", || {
        let status = other.store(&["status", "--json"]);
        status.contains("\"last_contact_secs\":0").then_some(status)
    });
    assert!(
        status.contains("\"machine\":1") && status.contains("\"standing\":\"shared\""),
        "{status}"
    );

    let before = other.daemon.replica_pid(0);
    assert!(other.store(&["leave"]).contains("has left"));
    other.daemon.await_replica(0, before);
    assert!(other.store(&["status"]).contains("machine's own"));
    assert!(one.store(&["leave", "--last"]).contains("this machine's own"));
    assert_eq!(store.locked().head, None);
}

#[test]
fn a_hung_link_is_unreachable_until_it_resumes() {
    let store = SimulatedStore::default();
    let machine = Machine::start(&store);
    await_some("the link", || {
        machine.store(&["status"]).contains("a simulated store").then_some(())
    });
    let link = machine.link.as_ref().unwrap();
    link.freeze(true);
    assert!(machine.refused(&["publish"]).contains("hsm-store-link does not answer"));
    link.freeze(false);
    machine.store(&["publish"]);
}

#[test]
fn an_admin_reset_reaches_the_other_machines_or_fails() {
    let store = SimulatedStore::default();
    let one = Machine::start(&store);
    let other = Machine::start(&store);
    let admin = || "admin".parse().unwrap();
    let password = |text: &str| Secret::new(text.into());
    let mut client = one.daemon.connect(0).greet();
    client.call(&InitializeCluster).unwrap();
    client.call(&ActivateCluster { admin: admin(), password: password("forgotten") }).unwrap();
    one.store(&["publish"]);
    let before = other.daemon.replica_pid(0);
    other.store(&["join"]);
    other.daemon.await_replica(0, before);

    let env = other.daemon.env();
    let file = env.path("password");
    let reset = |text: &str| {
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
        env.run(&["reset-admin", "admin", "--new-password-file", file.to_str().unwrap()])
    };
    let (code, output) = reset("a new password");
    assert_eq!(code, Some(0), "{output}");
    other.link.as_ref().unwrap().freeze(true);
    let (code, output) = reset("a third password");
    assert_eq!(code, Some(70), "{output}");
    client.call(&Login { user: admin(), password: password("a new password") }).unwrap();

    // No command holds the lock, so nobody waits for this request.
    let request = one.daemon.env().path("state/admin-reset");
    fs::write(&request, "interrupted").unwrap();
    await_some("the request to be dropped", || (!request.exists()).then_some(()));
    assert!(!one.daemon.env().log().contains("admin's password"));
}

#[test]
fn the_request_of_an_interrupted_command_is_dropped() {
    let store = SimulatedStore::default();
    let machine = Machine::start(&store);
    machine.store(&["publish"]);
    let request = machine.daemon.env().path("state/wish");
    fs::write(&request, r#"{"number":1,"want":{"leave":{"last":true}}}"#).unwrap();
    await_some("the request to be dropped", || (!request.exists()).then_some(()));
    assert!(machine.store(&["status"]).contains("The store is shared"));
}

#[test]
fn a_shared_copy_is_refused_without_the_cluster_section() {
    let store = SimulatedStore::default();
    let mut machine = Machine::start(&store);
    machine.store(&["publish"]);
    machine.daemon.close_stdin();
    machine.daemon.await_exit();
    let env = machine.daemon.env();
    assert_eq!(env.run(&["check"]).0, Some(0));
    assert!(machine.refused(&["publish"]).contains("no engine runs here"));
    let config = fs::read_to_string(env.config()).unwrap();
    let standalone = config.split_once("[cluster]").unwrap().0;
    fs::write(env.config(), standalone).unwrap();
    for command in [&["check"][..], &["run"]] {
        let (code, output) = env.run(command);
        assert!(matches!(code, Some(64 | 70)), "{output}");
        assert!(output.contains("a copy of a store that several machines share"), "{output}");
    }
    assert_eq!(env.run(&["store", "publish"]).0, Some(64));
}
