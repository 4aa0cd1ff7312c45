//! Runs and tests `cargo xtask dev --kms`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::wait::{self, DEFAULT_TIMEOUT};
use hsm_e2e::{Program, binaries, binary, run, tool};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// The running command, whose proxy is in front of the gateway.
pub(super) struct Dev {
    xtask: Program,
    /// The variables from the `export` line that it prints.
    pub(super) exported: BTreeMap<String, String>,
    pub(super) proxy: SocketAddr,
}

impl Dev {
    pub(super) fn start(home: &Path) -> Self {
        let output = home.join("dev.out");
        let mut command = command(home, "127.0.0.1:0");
        let mut xtask = Program::start(command.stdout(File::create(&output).unwrap()));
        let (text, proxy) = wait::until("dev --kms is ready", DEFAULT_TIMEOUT, || {
            assert_eq!(xtask.child().try_wait().unwrap(), None);
            let text = fs::read_to_string(&output).unwrap();
            let proxy = text.split_once("\nready on ")?.1.split_once(';')?.0.parse().unwrap();
            Some((text, proxy))
        });
        let line = text.lines().find_map(|line| line.trim().strip_prefix("export ")).unwrap();
        let pairs = line.split(' ').map(|pair| pair.split_once('=').unwrap());
        let exported = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { xtask, exported, proxy }
    }

    fn transit(&self, curl: &Path, path: &str, body: &Value) -> Value {
        let mut curl = Command::new(curl);
        curl.args(["--silent", "--fail-with-body", "--noproxy", "*", "--data", &body.to_string()]);
        curl.args(["--header", &format!("X-Vault-Token: {}", self.exported["VAULT_TOKEN"])]);
        curl.arg(format!("{}/v1/transit/{path}", self.exported["VAULT_ADDR"]));
        run(&mut curl).json()["data"].take()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Ok(None) = self.xtask.child().try_wait() {
            self.xtask.signal(Signal::TERM);
            let _ended = self.xtask.child().wait();
        }
    }
}

fn command(home: &Path, listen: &str) -> Command {
    let mut command = Command::new(binary("xtask"));
    command.args(["dev", "--kms", "--kms-listen", listen, "--listen", "127.0.0.1:0"]);
    command.arg(format!("--to=unix:{}/.hsm-dev/run/kms.sock", home.display()));
    command.arg("--programs").arg(binaries()).current_dir(home).stdin(Stdio::null());
    command
}

/// The running processes whose arguments name a file in this directory, each with its name.
fn processes(home: &Path) -> Vec<(String, Pid)> {
    let matching_process = |entry: fs::DirEntry| {
        let read = |name| fs::read_to_string(entry.path().join(name)).ok();
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        read("cmdline")?.contains(home.to_str()?).then_some((read("comm")?.trim().to_owned(), pid))
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(matching_process).collect()
}

#[test]
fn a_restart_keeps_keys_and_credentials_and_exit_stops_all_children() {
    let curl = tool::require("curl");
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let mut first = Dev::start(home);
    let sealed = first.transit(&curl, "encrypt/dev", &json!({ "plaintext": "a2VwdA==" }));
    assert!(processes(home).len() >= 6, "xtask, proxy, gateway, supervisor, two engines");
    first.xtask.signal(Signal::INT);
    assert_eq!(first.xtask.wait(DEFAULT_TIMEOUT), Some(0));
    assert_eq!(processes(home), []);

    let second = Dev::start(home);
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "VAULT_TOKEN"] {
        assert_eq!(second.exported[name], first.exported[name]);
    }
    let request = json!({ "ciphertext": sealed["ciphertext"] });
    assert_eq!(second.transit(&curl, "decrypt/dev", &request)["plaintext"], "a2VwdA==");
    second.xtask.signal(Signal::KILL);
    wait::eventually("all processes exit with xtask", || processes(home).is_empty());
}

#[test]
fn a_gateway_failure_stops_all_processes() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let refused = run(&mut command(home, &address));
    assert!(refused.stderr.contains(&format!("can't listen on http://{address}")), "{refused:?}");
    assert_eq!((refused.code, processes(home)), (Some(1), vec![]));

    let mut dev = Dev::start(home);
    let (_, gateway) = processes(home).into_iter().find(|(name, _)| name == "hsm-kms").unwrap();
    kill_process(gateway, Signal::KILL).unwrap();
    assert_eq!((dev.xtask.wait(DEFAULT_TIMEOUT), processes(home)), (Some(1), vec![]));
}
