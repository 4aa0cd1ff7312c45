//! Renews at each stage of an upgrade from the previous release, with its account. Build its `hsm`,
//! `hsm-engine` and `hsm-proxy` as `tests/engines/earlier_release.rs` describes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hsm_e2e::{Program, binaries, run, wait};

use super::{Fixture, HOST, TIMEOUT};

impl Fixture {
    fn start_engine(&self, programs: &Path, index: u16) -> Program {
        let mut command = Command::new(programs.join("hsm-engine"));
        command.args(["replica", "--index", &index.to_string(), "--config"]);
        // A replica exits when its standard input is closed.
        command.arg(self.stack.state_dir().join("engine.toml")).stdin(Stdio::piped());
        let engine = Program::start(command.stderr(Stdio::null()));
        let mut hsm = self.stack.hsm_as("web");
        hsm.env("HSM_ENGINES", self.stack.engine_socket(index)).args(["key", "list"]);
        wait::until("the engine serves", TIMEOUT, || run(&mut hsm).code.filter(|code| *code == 0));
        engine
    }

    /// Has a proxy replace the certificate, after which the CA must have this many accounts.
    fn order_with(&self, programs: &Path, accounts: usize, step: &str) {
        self.forget_certificates();
        let mut command = Command::new(programs.join("hsm-proxy"));
        command.args(["run", "--config"]).arg(self.path("proxy.toml"));
        let _proxy =
            Program::start(command.stderr(fs::File::create(self.proxy.log_file()).unwrap()));
        self.proxy.await_served(&self.authority.root());
        assert!(!self.proxy.log().contains("no new certificate"), "{step}");
        assert_eq!(self.accounts(), accounts, "{step}");
        println!("{step}: a certificate for {HOST}; {accounts} accounts");
    }
}

#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.8.0; needs pebble"]
fn the_state_and_restricted_account_of_an_earlier_release_keep_renewing() {
    let old = &PathBuf::from(std::env::var_os("HSM_OLD_BIN_DIR").expect("HSM_OLD_BIN_DIR"));
    let mut fixture = Fixture::new();
    fixture.stack.proxy().terminate(TIMEOUT).unwrap();
    let engines = [0, 1].map(|index| fixture.start_engine(old, index));
    fixture.order_with(old, 1, "old proxy, old engines");
    let mut show = Command::new(old.join("hsm-proxy"));
    let shown =
        run(show.args(["acme", "account", "--config"]).arg(fixture.path("proxy.toml"))).success();
    fixture.order_with(&binaries(), 1, "new proxy, old engines");
    for mut engine in engines {
        engine.terminate(TIMEOUT).unwrap();
    }

    let _engines = [0, 1].map(|index| fixture.start_engine(&binaries(), index));
    fixture.order_with(old, 1, "old proxy, new engines");
    let first = fixture.proxy.certificate();
    fixture.start_proxy();
    assert_eq!(fixture.proxy.certificate(), first);
    fixture.renew();
    assert_ne!(fixture.proxy.certificate(), first);
    let account = fixture.acme("account", "(restricted)");
    assert!(shown.contains(&format!("{account}\nkey: account-restricted")), "{shown}");
    assert_eq!(fixture.accounts(), 1);
    println!("renewed with the same account, {account}");
}
