//! Upgrades from the previous release, 0.8.0, to the current one and back, under load, following
//! docs/upgrade.md. To build the old binaries and run the test, as root:
//!
//! ```text
//! git worktree add ../old 338e2765
//! cargo build --manifest-path ../old/Cargo.toml
//! HSM_OLD_BIN_DIR=$PWD/../old/target/debug cargo xtask test --manual earlier_release
//! ```

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::{CommandOutput, Load, Orphan, Program, Upstream, address, binaries, run, tool, wait};
use rustix::process::Signal;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Minimum number of handshakes after each step.
const HANDSHAKES: usize = 300;

const LIBRARY: &str = "libhsm_pkcs11.so";

/// A directory with an earlier release's data, and the programs that are installed now.
struct Installation(tempfile::TempDir);

impl Installation {
    fn new(address: SocketAddr, upstream: &Upstream) -> Self {
        let installation = Self(tempfile::tempdir().unwrap());
        let released = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/store-1.tar.gz");
        run(Command::new("tar").args(["-xzf", released, "-C"]).arg(installation.0.path()))
            .success();
        // Placeholders: `@W@` is the working directory, and `@UP@` the upstream's port.
        for file in ["engine.toml", "proxy.toml"] {
            let text = fs::read_to_string(installation.path(file))
                .unwrap()
                .replace("[proxy]", "[proxy]\npid-file = \"@W@/proxy.pid\"")
                .replace("@W@", installation.0.path().to_str().unwrap())
                .replace("http://127.0.0.1:@UP@", &upstream.url())
                .replace("127.0.0.1:@PORT@", &address.to_string());
            fs::write(installation.path(file), text).unwrap();
        }
        let engines = [installation.path("run")];
        let settings = format!("engines = {engines:?}\n[[slot]]\nlabel = 'app'\nuser = 'app'\n");
        fs::write(installation.path("pkcs11.toml"), settings).unwrap();
        installation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn install(&self, version: &Path, programs: &[&str]) {
        let mut install = Command::new("install");
        run(install.current_dir(version).arg("-t").arg(self.0.path()).args(programs)).success();
    }

    /// Returns a command for an installed program, or for one with an absolute path.
    fn command(&self, program: impl AsRef<Path>, arguments: &str) -> Command {
        let mut command = Command::new(self.0.path().join(program));
        command.current_dir(self.0.path()).args(arguments.split(' ')).stdin(Stdio::null());
        command.env_clear().env("XDG_RUNTIME_DIR", self.path("run"));
        command.env("HSM_ENGINES", "run/engine-0.sock:run/engine-1.sock");
        command.env("HSM_PKCS11_CONFIG", self.path("pkcs11.toml"));
        command
    }

    fn hsm(&self, arguments: &str) -> CommandOutput {
        run(&mut self.command("hsm", arguments))
    }

    fn start_engines(&self) -> Program {
        let engines = Program::start(&mut self.command("hsm-engine", "run --config engine.toml"));
        self.await_engines();
        engines
    }

    fn await_engines(&self) {
        for replica in 0..2 {
            self.await_installed("hsm-engine", &format!("run/engine-{replica}.pid"));
        }
    }

    /// Waits until the process of a pid file runs the file that is installed now.
    fn await_installed(&self, program: &str, pid_file: &str) -> i32 {
        let installed = self.path(program).metadata().unwrap().ino();
        wait::until(&format!("{pid_file} names the installed program"), TIMEOUT, || {
            let pid = fs::read_to_string(self.path(pid_file)).ok()?.trim().parse().ok()?;
            (fs::metadata(format!("/proc/{pid}/exe")).ok()?.ino() == installed).then_some(pid)
        })
    }

    /// Installs the engine and `hsm`, and has the running supervisor replace the replicas.
    fn replace_engines(&self, version: &Path, engines: &Program) {
        run(&mut self.command(version.join("hsm-engine"), "check --config engine.toml")).success();
        self.install(version, &["hsm-engine", "hsm"]);
        engines.signal(Signal::USR2);
        self.await_engines();
    }

    /// Restarts the engines while the proxy is paused. Its clients wait in the listen backlog.
    fn restart_engines(&self, engines: &mut Program, proxy: &Orphan) {
        proxy.signal(Signal::STOP);
        // On a busy machine its workers keep running for a moment. They must not see the engines
        // exit.
        wait::until("the proxy is stopped", TIMEOUT, || is_stopped(proxy).then_some(()));
        engines.signal(Signal::TERM);
        assert_eq!(engines.wait(TIMEOUT), Some(0));
        *engines = self.start_engines();
        proxy.signal(Signal::CONT);
    }

    fn replace_proxy(&self, version: &Path, proxy: &mut Orphan) {
        run(&mut self.command(version.join("hsm-proxy"), "check --config proxy.toml")).success();
        self.install(version, &["hsm-proxy"]);
        proxy.signal(Signal::USR2);
        let successor = Orphan(self.await_installed("hsm-proxy", "proxy.pid"));
        std::mem::replace(proxy, successor).await_exit();
    }

    /// Runs routine commands with a release's `hsm`, in the session that the old `hsm` created.
    fn administer(&self, version: &Path) {
        let hsm = |arguments| run(&mut self.command(version.join("hsm"), arguments)).success();
        hsm("cluster info");
        assert!(hsm("key list").contains("ec-p256"));
        hsm("key info aes");
        hsm("crypto decrypt --key aes --data-file cipher");
        hsm("audit verify --dir state/audit");
    }

    /// Generates, uses and deletes a key with a release's PKCS#11 library.
    fn use_library(&self, version: &Path) {
        let program = tool::require("pkcs11-tool");
        let pin = fs::read_to_string(self.path("pw-app")).unwrap();
        let pkcs11 = |arguments| {
            let mut command = self.command(&program, arguments);
            command.arg("--module").arg(version.join(LIBRARY));
            run(command.args(["--id", "42", "--login", "--pin", pin.trim_end()])).success()
        };
        pkcs11("--keypairgen --key-type EC:prime256v1 --usage-sign --label temporary");
        pkcs11("--sign -m ECDSA-SHA256 --signature-format openssl -i plain -o signature");
        self.hsm("crypto verify --key temporary --data-file plain --signature-file signature")
            .success();
        pkcs11("--delete-object --type privkey");
    }
}

fn is_stopped(process: &Orphan) -> bool {
    fs::read_dir(format!("/proc/{}/task", process.0)).unwrap().flatten().all(|thread| {
        fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T "))
    })
}

#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.8.0; needs root, opensc"]
fn upgrade_and_downgrade_lose_no_handshake() {
    let old = PathBuf::from(std::env::var_os("HSM_OLD_BIN_DIR").expect("$HSM_OLD_BIN_DIR"));
    assert!(rustix::process::geteuid().is_root(), "only root sees which program an engine runs");
    let new = binaries();
    let [address] = address::free();
    let upstream = Upstream::start();
    let installation = Installation::new(address, &upstream);
    installation.install(&old, &["hsm", "hsm-engine", "hsm-proxy"]);
    let mut engines = installation.start_engines();
    let _first_proxy =
        Program::start(&mut installation.command("hsm-proxy", "run --config proxy.toml"));
    let mut proxy = Orphan(installation.await_installed("hsm-proxy", "proxy.pid"));
    address::await_port("the proxy", address);
    installation.hsm("login --user app --password-file pw-app").success();
    let load =
        Load::with_full_handshakes(address, "www.example.org", &installation.path("root.pem"));
    let check_step = |step: &str| {
        // Clients on other machines are upgraded earlier or later than these engines.
        for version in [&old, &new] {
            installation.administer(version);
            installation.use_library(version);
        }
        println!("{step:32}{:6} handshakes so far, none lost", load.await_requests(HANDSHAKES));
    };
    check_step("all old");

    installation.replace_engines(&new, &engines);
    check_step("new engines, in turn");
    installation.replace_proxy(&new, &mut proxy);
    check_step("new proxy");
    installation.restart_engines(&mut engines, &proxy);
    check_step("new supervisor");

    // Changes that the rollback must keep.
    for change in [
        "object create --class data --label note --file plain",
        "key set-names rsa --label Signer",
        "key disable ed",
        "key schedule-deletion ec-p521 --after 30d",
        "key generate-symmetric aes --label kept --usage encrypt",
        "key rotate kept --keep",
    ] {
        installation.hsm(change).success();
    }
    let signs = |key| {
        installation.hsm(&format!("crypto sign --key {key} --data-file plain")).code == Some(0)
    };

    installation.replace_engines(&old, &engines);
    check_step("old engines, in turn");
    installation.replace_proxy(&old, &mut proxy);
    check_step("old proxy");
    installation.restart_engines(&mut engines, &proxy);
    check_step("old supervisor");
    assert!(installation.hsm("object list").success().contains("note"));
    assert!(installation.hsm("key info rsa").success().contains("Signer"));
    assert_eq!(["rsa", "ed", "ec-p521"].map(signs), [true, false, false]);
    assert_ne!(installation.hsm("key delete kept --yes").code, Some(0));
    installation.hsm("--user alice --password-file pw-alice backup create").success();

    installation.install(&new, &["hsm", "hsm-engine"]);
    installation.restart_engines(&mut engines, &proxy);
    check_step("new engines, by a restart");
    installation.hsm("key enable ed").success();
    assert_eq!(["ed", "ec-p521"].map(signs), [true, false]);
    load.end();
}
