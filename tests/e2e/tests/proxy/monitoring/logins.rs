//! Servers don't lock their own account, and report a failing login while they still work.

use std::fs::{self, File};
use std::process::Command;

use hsm_e2e::{InstallationOptions, Program, StandaloneProxy, address, binary, run, tool, wait};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::Monitored;

/// The renewal is due after 30 seconds.
const SHORT_SESSIONS: &str = "session-lifetime = '90s'";

impl Monitored {
    fn serving(configuration: &str) -> Self {
        let mut stack = Self::new(InstallationOptions { configuration, ..Default::default() });
        stack.start_proxy("");
        stack
    }

    /// Starts another proxy with a short `timeouts.sign`, and does not wait for its login.
    fn second_proxy(&self, password_file: &str) -> (StandaloneProxy, Program) {
        let proxy = StandaloneProxy::new(&self.engines.path(""));
        let config = format!(
            "[proxy]\nlisten = ['{}']\nredirect-listen = []\nadmin-listen = '{}'\nworkers = 1\n\
             [hsm]\nengines = {:?}\nuser = 'web'\npassword-file = '{password_file}'\n\
             [timeouts]\nsign = '4s'\n{}",
            proxy.tls,
            proxy.admin,
            [0, 1].map(|replica| self.engines.socket(replica)),
            proxy.site("localhost")
        );
        let program = self.start_server("hsm-proxy", &config);
        address::await_port("the second proxy", proxy.admin);
        (proxy, program)
    }

    fn start_server(&self, name: &str, config: &str) -> Program {
        fs::write(self.engines.path("server.toml"), config).unwrap();
        let mut command = self.engines.command(&binary(name), &["run", "--config", "server.toml"]);
        Program::start(command.stderr(File::create(self.engines.path("server.log")).unwrap()))
    }

    /// Waits for the warning about a failing renewal, and checks that the site still works.
    #[track_caller]
    fn await_failing_renewal(&self, reason: &str) {
        self.await_text("/readyz", &format!(" s, and can't be renewed: {reason}"));
        self.await_text("/readyz", "\"verdict\":\"warning\"");
        self.await_text("/metrics", "\nhsm_proxy_login_failing 1\n");
        assert!((1..=60).contains(&number_after(
            &self.proxy.page("/metrics"),
            "\nhsm_proxy_session_left_seconds"
        )));
        self.assert_serves();
    }

    #[track_caller]
    fn await_renewal(&self) {
        self.await_text("/metrics", "\nhsm_proxy_login_failing 0\n");
        self.await_text("/readyz", "\"verdict\":\"ok\"");
        self.assert_serves();
    }
}

fn number_after(text: &str, label: &str) -> u64 {
    text.split_once(label).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn a_proxy_with_an_outdated_password_locks_out_no_other() {
    let mut stack = Monitored::serving("");
    stack.sh("umask 077; echo an outdated password >outdated");
    // Each start is one more attempt, without the backoff.
    for _ in 0..7 {
        let (proxy, _program) = stack.second_proxy("outdated");
        wait::eventually("the login is refused", || {
            proxy.page("/readyz").contains("the login fails: wrong user name or password")
        });
        let page = proxy.page("/readyz");
        assert!(page.contains("`password-file`") && !page.contains("is unsealed"), "{page}");
    }
    stack.start_proxy("");
    stack.assert_serves();
}

#[test]
fn a_refused_password_file_is_reported_while_the_previous_password_works() {
    let stack = Monitored::serving("");
    let is_reported = || stack.proxy.page("/readyz").contains("the engines refuse the password in");
    stack.sh("cp -p web right; echo a mistyped password >web");
    let log = || fs::read_to_string(stack.engines.path("proxy.log")).unwrap();
    wait::eventually("the file is read", || log().contains("reloaded the files"));
    stack.engines.as_user("alice", "user logout web").success();
    wait::eventually("a login tries the file", is_reported);
    stack.proxy.connect("localhost", &stack.engines.path("localhost.pem")).unwrap();
    stack.sh("mv right web");
    wait::eventually("the warning ends", || !is_reported());
}

#[test]
#[ignore = "slow"]
fn a_refused_renewal_is_reported_with_the_time_left() {
    let stack = Monitored::serving(SHORT_SESSIONS);
    let [metrics] = address::free();
    let config = format!(
        "listen = ['unix:kms.sock']\nmetrics-listen = '{metrics}'\n[hsm]\nengines = [{:?}]\n\
         user = 'web'\npassword-file = 'web'\n",
        stack.engines.socket(0)
    );
    let _gateway = stack.start_server("hsm-kms", &config);
    let await_gateway = |line: &str| {
        wait::eventually(line, || {
            let mut curl = Command::new(tool::require("curl"));
            run(curl.arg(format!("http://{metrics}/metrics"))).stdout.contains(line)
        });
    };
    await_gateway("\nhsm_kms_usable_engines 1\n");

    let mut guesses = 0..;
    wait::eventually("guessing locks the account", || {
        stack.sh(&format!("umask 077; echo wrong guess {} >guess", guesses.next().unwrap()));
        let refused = stack.engines.hsm("--user web --password-file guess key list");
        refused.stderr.contains("too many wrong passwords")
    });
    stack.await_failing_renewal("too many wrong passwords");
    await_gateway("\nhsm_kms_login_failing 1\n");
    await_gateway("\nhsm_kms_session_left_seconds ");

    stack.engines.as_user("alice", "user change-password web --new-password-file web").success();
    stack.assert_serves();
    stack.await_renewal();
    await_gateway("\nhsm_kms_login_failing 0\n");
}

#[test]
#[ignore = "slow"]
fn a_hash_without_memory_is_refused_and_does_not_count() {
    let mut stack = Monitored::serving(SHORT_SESSIONS);
    // New replicas have no memory left over from earlier hashes.
    for replica in [0, 1] {
        stack.engines.await_replacement(replica, stack.engines.kill(replica));
    }
    stack.await_engine_metric("hsm_proxy_engine_up", |up| up == 1);
    let pids = [0, 1].map(|replica| stack.engines.pid(replica));
    let original = getrlimit(Resource::Data);
    for pid in pids {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let current = Some((number_after(&status, "VmData:") + 12 * 1024) * 1024);
        prlimit(Pid::from_raw(pid), Resource::Data, Rlimit { current, ..original }).unwrap();
    }
    stack.await_failing_renewal("the engine can't allocate 19 MiB");
    let refused = stack.engines.with_password("web", "key list");
    assert!(refused.stderr.contains("can't allocate 19 MiB"), "{refused:?}");

    for pid in pids {
        prlimit(Pid::from_raw(pid), Resource::Data, original).unwrap();
    }
    stack.await_renewal();
    assert_eq!([0, 1].map(|replica| stack.engines.pid(replica)), pids);
    stack.start_proxy("");
}

#[test]
#[ignore = "needs python3"]
fn a_visitor_of_a_new_proxy_waits_for_its_first_login() {
    const HOLD_LOCK: &str = "import signal, sqlite3; store = sqlite3.connect('state/store.db', 60); \
        store.execute('BEGIN IMMEDIATE'); open('locked', 'w'); signal.pause()";
    let stack = Monitored::new(InstallationOptions::default());
    let mut python = stack.engines.command(&tool::require("python3"), &["-c", HOLD_LOCK]);
    let lock = Program::start(&mut python);
    wait::eventually("the store is locked", || stack.engines.path("locked").exists());
    let (proxy, _program) = stack.second_proxy("web");
    let ca = stack.engines.path("localhost.pem");
    std::thread::scope(|scope| {
        let visitor = scope.spawn(|| proxy.connect("localhost", &ca));
        // An engine waits for the lock for longer than `timeouts.sign`.
        wait::eventually("an engine refuses the login", || {
            proxy.page("/readyz").contains("connecting: ")
        });
        drop(lock);
        visitor.join().unwrap().unwrap();
    });
}
