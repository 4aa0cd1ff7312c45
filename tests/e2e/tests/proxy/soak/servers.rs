//! Two engines and two proxies, and the events that happen to them.
//!
//! Only the second proxy is upgraded, so that the first gets old. The period of ticket keys is not
//! configurable, so the proxies' wall clock starts in the past, and advances in steps.
//! Only the first reaches the engines through relays, so that the second sees their real sockets.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use hsm_e2e::front::replace;
use hsm_e2e::{
    Installation, InstallationOptions, Orphan, Program, Upstream, address, binary, run, tool, wait,
};
use hsm_hosts::DelayRelay;
use rustix::process::{
    Flock, FlockType, Pid, Resource, Rlimit, Signal, fcntl_getlk, getrlimit, kill_process, prlimit,
};

/// Each site's name, and the kind of its key. The engines' workers sign with RSA, and also log in.
pub(super) const SITES: [(&str, &str); 2] =
    [("ec.test", "ec --curve p256"), ("rsa.test", "rsa --modulus-size-bits 2048")];

const FAKETIME: (&str, &str) = ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");

/// How far the proxies' clock is behind at the start. It returns there when it has caught up.
const MAX_LAG_HOURS: u32 = 300 * 24;

/// The byte of `store.db-shm` that SQLite locks during a commit.
const WRITE_LOCK: u64 = 120;

/// How long an engine refuses, or has each of its delays.
const FAULT_DURATION: Duration = Duration::from_secs(2);

const RELAY_SOCKETS: [&str; 2] = ["relay-0.sock", "relay-1.sock"];

pub(super) struct Servers {
    proxies: Vec<Program>,
    successor: Option<Orphan>,
    addresses: [SocketAddr; 2],
    relays: [DelayRelay; 2],
    _supervisor: Program,
    engines: Installation,
    upstream: Upstream,
    reloads: u32,
    keys: u32,
    lag_hours: u32,
}

impl Servers {
    pub(super) fn start() -> Self {
        tool::require("faketime");
        let configuration = "session-lifetime = '60s'\nlog = 'error'\n[audit-retention]\nmib = 256";
        let mut engines =
            Installation::start(InstallationOptions { configuration, ..Default::default() });
        engines.initialize();
        engines.stop_engines(Signal::TERM);
        // The signal would kill a replica in `refuse`.
        let script = "trap '' XFSZ; exec \"$0\" run --config engine.toml";
        let supervisor = Program::start(
            engines.command("sh".as_ref(), &["-c", script]).arg(binary("hsm-engine")),
        );
        let relays = [0, 1].map(|replica| {
            wait::eventually("the replica serves", || serves(&engines, replica));
            let socket = engines.path(RELAY_SOCKETS[usize::from(replica)]);
            DelayRelay::start(&socket, &engines.socket(replica)).unwrap()
        });
        let mut servers = Self {
            proxies: Vec::new(),
            successor: None,
            addresses: address::free(),
            relays,
            _supervisor: supervisor,
            engines,
            upstream: Upstream::start(),
            reloads: 0,
            keys: 0,
            lag_hours: 0,
        };
        servers.hsm("ca", "key generate-asymmetric-pair ec --curve p384 --label root");
        servers.hsm("ca", "cert ca-init --key root --cn Root --out ca.pem");
        servers.advance_clock();
        servers.replace_keys();
        for index in 0..2 {
            let mut proxy = servers.configure_proxy(index, "run");
            proxy.envs([FAKETIME, ("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("NO_FAKE_STAT", "1")]);
            proxy.env("FAKETIME_TIMESTAMP_FILE", servers.engines.path("clock"));
            proxy.stderr(File::create(servers.log(index)).unwrap());
            servers.proxies.push(Program::start(&mut proxy));
            wait::eventually("the proxy has logged in", || {
                fs::read_to_string(servers.log(index)).unwrap().contains("the engine is ready")
            });
        }
        servers
    }

    pub(super) fn addresses(&self) -> [SocketAddr; 2] {
        self.addresses
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.engines.path("ca.pem")
    }

    pub(super) fn processes(&self) -> [(&'static str, i32); 5] {
        [
            ("proxy", self.pid("proxy-0.pid")),
            ("upgraded proxy", self.pid("proxy-1.pid")),
            ("supervisor", self.pid("run/supervisor.pid")),
            ("engine 0", self.engines.pid(0)),
            ("engine 1", self.engines.pid(1)),
        ]
    }

    pub(super) fn ticket_keys(&self) -> Vec<String> {
        let list = self.hsm("web", "--output json key list");
        list.split('"').filter(|it| it.starts_with("hsm-proxy-tickets-")).map(Into::into).collect()
    }

    pub(super) fn kill(&self, replica: u16) {
        self.replace_only(replica, |pid| signal(pid, Signal::KILL));
    }

    pub(super) fn freeze_in_commit(&self, replica: u16) {
        let index = File::open(self.engines.path("state/store.db-shm")).unwrap();
        let lock = Flock { start: WRITE_LOCK, length: 1, ..FlockType::WriteLock.into() };
        let holder = || Some(fcntl_getlk(&index, &lock).unwrap()?.pid?.as_raw_pid());
        let deadline = Instant::now() + wait::DEFAULT_TIMEOUT;
        self.replace_only(replica, |pid| {
            loop {
                assert!(Instant::now() < deadline, "the replica makes no commit");
                if holder() == Some(pid) {
                    signal(pid, Signal::STOP);
                    std::thread::sleep(Duration::from_millis(100));
                    if holder() == Some(pid) {
                        return;
                    }
                    signal(pid, Signal::CONT);
                }
                std::thread::sleep(Duration::from_micros(100));
            }
        });
    }

    pub(super) fn freeze_and_reload(&self, replica: u16) {
        let frozen = self.engines.pid(replica);
        let other = self.engines.pid(1 - replica);
        signal(frozen, Signal::STOP);
        std::thread::scope(|scope| {
            scope.spawn(|| self.reload_engines());
            wait::eventually("the other replica restarts", || !wait::is_running(other));
            assert!(!wait::is_running(frozen), "the last replica that answered was stopped");
        });
    }

    pub(super) fn slow_down(&self, replica: u16) {
        let relay = &self.relays[usize::from(replica)];
        for millis in [30, 200] {
            relay.set_delay(Duration::from_millis(millis));
            std::thread::sleep(FAULT_DURATION);
        }
        relay.set_delay(Duration::ZERO);
    }

    /// Keeps a replica from writing its audit log, without which it refuses to sign.
    pub(super) fn refuse(&self, replica: u16) {
        let pid = Pid::from_raw(self.engines.pid(replica)).unwrap();
        let usual = getrlimit(Resource::Fsize);
        prlimit(Some(pid), Resource::Fsize, Rlimit { current: Some(1), ..usual }).unwrap();
        wait::eventually("the replica refuses", || !serves(&self.engines, replica));
        std::thread::sleep(FAULT_DURATION);
        assert!(serves(&self.engines, 1 - replica));
        let _may_be_replaced = prlimit(Some(pid), Resource::Fsize, usual);
        wait::eventually("the replica serves again", || serves(&self.engines, replica));
    }

    pub(super) fn reload_engines(&self) {
        let reload = ["reload", "--config", "engine.toml"];
        run(&mut self.engines.command(&binary("hsm-engine"), &reload)).success();
    }

    pub(super) fn upgrade_engines(&self) {
        let last = self.engines.pid(1);
        signal(self.pid("run/supervisor.pid"), Signal::USR2);
        self.engines.await_replacement(1, last);
    }

    pub(super) fn reload_proxies(&mut self) {
        self.reloads += 1;
        for index in 0..self.proxies.len() {
            run(&mut self.configure_proxy(index, "reload")).success();
        }
    }

    pub(super) fn upgrade_proxy(&mut self) {
        let old = self.pid("proxy-1.pid");
        signal(old, Signal::USR2);
        wait::eventually("the old proxy exits", || !wait::is_running(old));
        self.successor.get_or_insert_with(|| Orphan(old)).0 = self.pid("proxy-1.pid");
    }

    /// Gives each site a new key, and deletes the one before the previous.
    pub(super) fn replace_keys(&mut self) {
        self.keys += 1;
        for (site, kind) in SITES {
            let key = format!("{site}-{}", self.keys);
            let generate = format!("key generate-asymmetric-pair {kind} --usage tls-server");
            self.hsm("web", &format!("{generate} --label {key}"));
            self.hsm("web", &format!("cert csr --key {key} --dns {site} --out new.csr --force"));
            let issue = "cert issue --csr new.csr --issuer ca.pem --issuer-key root --days 397";
            self.hsm("ca", &format!("{issue} --out {site}.pem --force"));
            if self.keys > 2 {
                self.hsm("web", &format!("key delete {site}-{} --yes", self.keys - 2));
            }
        }
        self.reload_proxies();
    }

    /// Advances the proxies' clock by the longest lifetime of a ticket.
    pub(super) fn advance_clock(&mut self) {
        self.lag_hours = self.lag_hours.checked_sub(12).unwrap_or(MAX_LAG_HOURS);
        replace(&self.engines.path("clock"), format!("-{}h\n", self.lag_hours));
    }

    /// Applies a fault to a replica, and waits until the supervisor has replaced that one alone.
    fn replace_only(&self, replica: u16, fault: impl FnOnce(i32)) {
        let pid = self.engines.pid(replica);
        let other = self.engines.pid(1 - replica);
        fault(pid);
        wait::eventually("the replica is replaced", || self.engines.pid(replica) != pid);
        assert!(wait::is_running(other), "the healthy replica was replaced");
    }

    /// Writes a configuration that differs from the previous one, and returns a command for it.
    fn configure_proxy(&self, index: usize, command: &str) -> Command {
        let path = |name: &str| self.engines.path(name);
        let mut text = format!(
            "[proxy]\nlisten = ['{}']\nworkers = 2\npid-file = {:?}\n\
             [hsm]\nengines = {:?}\nuser = 'web'\npassword-file = {:?}\n",
            self.addresses[index],
            path(&format!("proxy-{index}.pid")),
            if index == 0 {
                RELAY_SOCKETS.map(path)
            } else {
                [0, 1].map(|replica| self.engines.socket(replica))
            },
            path("web"),
        );
        for (site, _) in SITES {
            text += &format!(
                "[[site]]\nhost = '{site}'\ncert = {:?}\nto = '{}'\n\
                 [[route]]\nsite = '{site}'\npath = '/reload-{}'\nto = 'respond:204'\n",
                path(&format!("{site}.pem")),
                self.upstream.url(),
                self.reloads,
            );
        }
        let file = format!("proxy-{index}.toml");
        replace(&path(&file), text);
        self.engines.command(&binary("hsm-proxy"), &[command, "--config", &file])
    }

    /// Runs `hsm` in the past, so that its certificates are valid by all clocks.
    fn hsm(&self, user: &str, arguments: &str) -> String {
        let arguments = format!("--user {user} --password-file {user} {arguments}");
        let mut hsm = self.engines.hsm_at(&[0, 1], arguments.as_str());
        hsm.envs([FAKETIME, ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        run(hsm.env("FAKETIME", format!("-{}h", MAX_LAG_HOURS + 1))).success()
    }

    fn pid(&self, file: &str) -> i32 {
        fs::read_to_string(self.engines.path(file)).unwrap().trim().parse().unwrap()
    }

    fn log(&self, index: usize) -> PathBuf {
        self.engines.path(&format!("proxy-{index}.log"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for index in (0..2).filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.log(index)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("proxy {index}:\n{}", lines[lines.len().saturating_sub(60)..].join("\n"));
        }
    }
}

/// Returns whether a replica accepts a login, which it must audit.
fn serves(engines: &Installation, replica: u16) -> bool {
    run(&mut engines.hsm_at(&[replica], "--user ca --password-file ca key list")).code == Some(0)
}

fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}
