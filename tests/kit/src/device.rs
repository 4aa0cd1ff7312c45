//! Software devices for `hsm-device-link`: SoftHSM, a simulated TPM, a p11-kit server that stands
//! for a network HSM, and a test token that misbehaves on request.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use rustix::process::{Signal, kill_process_group};
use tempfile::TempDir;

use crate::file::write_private;
use crate::program::{CommandOutput, Program, run};
use crate::{address, tool, wait};

mod link;

pub use link::{DeviceLink, link_settings};

/// The label of each device's token.
pub const TOKEN: &str = "dev";

/// The PIN of each device's token.
pub const PIN: &str = "pin-271828";

const OFFICER_PIN: &str = "12345678";
const TPM_INTERFACE: &str = "tabrmd:bus_type=session";
/// The default of tpm2-abrmd for the keys that a client can load.
const MAX_TRANSIENTS: u8 = 27;
const SOFTHSM: &str = "/usr/lib/softhsm/libsofthsm2.so";

/// A device with its own directory. Its servers are killed on drop.
#[derive(Debug)]
pub struct TestDevice {
    kind: Kind,
    module: PathBuf,
    env: Vec<(String, String)>,
    state: Mutex<State>,
    directory: TempDir,
}

impl TestDevice {
    /// SoftHSM. Needs `softhsm`.
    pub fn softhsm() -> Self {
        let [utility, module] = tool::require_all(["softhsm2-util", SOFTHSM]);
        let mut device = Self::new(Kind::Softhsm, module);
        fs::create_dir(device.path("tokens")).expect("a new directory");
        let settings = format!("directories.tokendir = {}\n", device.path("tokens").display());
        fs::write(device.path("softhsm2.conf"), settings).expect("a new file");
        device.set_env("SOFTHSM2_CONF", "", "softhsm2.conf");
        let arguments = ["--init-token", "--free", "--label", TOKEN];
        run(device.command(&utility).args(arguments).args(["--pin", PIN, "--so-pin", OFFICER_PIN]))
            .success();
        device
    }

    /// SoftHSM behind a library that obeys [`Self::faults`]. Needs `softhsm`.
    pub fn test_token() -> Self {
        let mut device = Self::softhsm();
        device.kind = Kind::TestToken;
        device.module = device.path("libtest_token.so");
        device.set_env("HSM_TEST_TOKEN", "", "");
        fs::create_dir(device.path("sessions")).expect("a new directory");
        fs::write(device.path("calls"), "").expect("a new file");
        let source = device.path("test_token.c");
        fs::write(&source, include_str!("device/test_token.c")).expect("a new file");
        let mut compiler = Command::new(tool::require("cc"));
        compiler.args(["-shared", "-fPIC", "-pthread", "-Wall", &format!("-DSOFTHSM={SOFTHSM:?}")]);
        compiler.arg(format!("-DPIN={PIN:?}"));
        run(compiler.arg(source).arg("-ldl").arg("-o").arg(&device.module)).success();
        device.start();
        device
    }

    /// swtpm with tpm2-pkcs11, and no token yet. Needs `swtpm`.
    ///
    /// tpm2-abrmd, on a bus of its own, takes the place of the kernel's resource manager. Without
    /// one, the TPM is full after two keys.
    pub fn blank_tpm() -> Self {
        Self::blank_tpm_with(MAX_TRANSIENTS)
    }

    fn blank_tpm_with(transients: u8) -> Self {
        let mut device = Self::new(Kind::Tpm { transients }, tool::require("libtpm2_pkcs11.so.1"));
        for directory in ["tpm", "store"] {
            fs::create_dir(device.path(directory)).expect("a new directory");
        }
        let bus = format!(
            "<busconfig><listen>unix:path={}</listen><policy context='default'>\
             <allow user='*'/><allow own='*'/><allow send_destination='*'/>\
             <allow receive_sender='*'/></policy></busconfig>",
            device.path("bus.sock").display()
        );
        fs::write(device.path("bus.conf"), bus).expect("a new file");
        device.set_env("DBUS_SESSION_BUS_ADDRESS", "unix:path=", "bus.sock");
        device.env.push(("TPM2_PKCS11_TCTI".into(), TPM_INTERFACE.into()));
        device.set_env("TPM2_PKCS11_STORE", "", "store");
        device.env.push(("TPM2_PKCS11_BACKEND".into(), "esysdb".into()));
        device.start();
        device
    }

    /// swtpm with a token. Needs `swtpm` and `opensc`.
    pub fn tpm() -> Self {
        Self::tpm_with(MAX_TRANSIENTS)
    }

    /// Like [`Self::tpm`], but a client can load only three keys, as with Linux's `/dev/tpmrm0`.
    pub fn small_tpm() -> Self {
        Self::tpm_with(3)
    }

    fn tpm_with(transients: u8) -> Self {
        let device = Self::blank_tpm_with(transients);
        let officer = ["--so-pin", OFFICER_PIN];
        let create = ["--slot-index", "0", "--init-token", "--label", TOKEN];
        run(device.pkcs11_tool(&device.module).args(create).args(officer)).success();
        device.tool(&[&["--init-pin"], &officer[..]].concat()).success();
        device
    }

    /// SoftHSM behind a p11-kit server. Needs `softhsm` and `p11-kit`.
    pub fn p11_kit() -> Self {
        let mut device = Self::softhsm();
        device.kind = Kind::P11Kit;
        device.module = tool::require("pkcs11/p11-kit-client.so");
        device.set_env("P11_KIT_SERVER_ADDRESS", "unix:path=", "p11-kit.sock");
        device.start();
        device
    }

    /// The URI of the token.
    pub fn uri(&self) -> String {
        format!("pkcs11:token={TOKEN}?module-path={}", self.module.display())
    }

    /// The PKCS#11 library.
    pub fn module(&self) -> &Path {
        &self.module
    }

    /// The environment variables with which the library finds this device.
    pub fn env(&self) -> Vec<(String, String)> {
        self.env.clone()
    }

    /// A file with the PIN.
    pub fn pin_file(&self) -> PathBuf {
        self.path("pin")
    }

    /// Returns the path of a file in the device's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The link's configuration for this device. See [`link_settings`].
    pub fn settings(&self) -> String {
        self.settings_with("")
    }

    /// Like [`Self::settings`], with further lines.
    pub fn settings_with(&self, lines: &str) -> String {
        link_settings(&self.uri(), &format!("pin-file = {:?}\n{lines}", self.pin_file()), &self.env)
    }

    /// Runs `pkcs11-tool`, logged in, past the test token. Needs `opensc`.
    pub fn tool(&self, arguments: &[&str]) -> CommandOutput {
        let module = if self.kind == Kind::TestToken { Path::new(SOFTHSM) } else { &self.module };
        let login = ["--token-label", TOKEN, "--login", "--pin", PIN];
        // SoftHSM rewrites the token's file at each login. A process that starts meanwhile does
        // not find the token.
        wait::until("pkcs11-tool finds the token", wait::DEFAULT_TIMEOUT, || {
            let output = run(self.pkcs11_tool(module).args(login).args(arguments));
            (!output.stderr.contains("No slot with token named")).then_some(output)
        })
    }

    /// Runs a command of tpm2-tools.
    pub fn tpm2(&self, arguments: &[&str]) -> CommandOutput {
        run(self
            .command(&tool::require("tpm2"))
            .env("TPM2TOOLS_TCTI", TPM_INTERFACE)
            .args(arguments))
    }

    /// Switches the device off, which ends all sessions. Plain SoftHSM is not affected.
    pub fn stop(&self) {
        self.update(|state| {
            state.is_present = false;
            state.servers.clear();
        });
    }

    /// Switches the device on, and waits until it listens.
    pub fn start(&self) {
        self.update(|state| {
            state.servers.clear();
            state.servers = self.start_servers();
            state.boot += 1;
            state.is_present = true;
        });
    }

    /// Replaces the test token's rules, which `device/test_token.c` describes.
    pub fn faults(&self, rules: &str) {
        self.update(|state| {
            state.rules = rules.to_owned();
            state.version += 1;
        });
    }

    /// Returns how often the test token has logged a function or event, in all processes.
    pub fn calls(&self, name: &str) -> usize {
        let log = fs::read_to_string(self.path("calls")).expect("the test token's log");
        log.lines().filter(|line| *line == name).count()
    }

    fn new(kind: Kind, module: PathBuf) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let device = Self { kind, module, env: Vec::new(), state: Mutex::default(), directory };
        write_private(&device.pin_file(), &format!("{PIN}\n"));
        device
    }

    fn set_env(&mut self, name: &str, prefix: &str, file: &str) {
        self.env.push((name.into(), format!("{prefix}{}", self.path(file).display())));
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.envs(self.env()).current_dir(self.directory.path());
        command
    }

    fn pkcs11_tool(&self, module: &Path) -> Command {
        let mut command = self.command(&tool::require("pkcs11-tool"));
        command.arg("--module").arg(module);
        command
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock().expect("no earlier panic");
        change(&mut state);
        let State { version, boot, is_present, rules, .. } = &*state;
        let text = format!("{version} {boot} {}\n{rules}\n", u8::from(*is_present));
        fs::write(self.path("faults.new"), text).expect("a writable directory");
        fs::rename(self.path("faults.new"), self.path("faults")).expect("a writable directory");
    }

    fn start_servers(&self) -> Vec<Server> {
        match self.kind {
            Kind::Softhsm | Kind::TestToken => Vec::new(),
            Kind::Tpm { transients } => {
                let tpm = "socket --tpm2 --flags not-need-init,startup-clear --tpmstate dir=tpm \
                           --server type=unixio,path=tpm.sock \
                           --ctrl type=unixio,path=tpm.sock.ctrl";
                let manager =
                    format!("--session --allow-root --tcti swtpm:path=tpm.sock -r {transients}");
                let servers = vec![
                    self.start_server("swtpm", tpm, Some("tpm.sock")),
                    self.start_server(
                        "dbus-daemon",
                        "--nofork --config-file bus.conf",
                        Some("bus.sock"),
                    ),
                    self.start_server("tpm2-abrmd", &manager, None),
                ];
                wait::eventually("the TPM answers", || {
                    self.tpm2(&["getrandom", "1"]).code == Some(0)
                });
                servers
            }
            Kind::P11Kit => {
                let arguments =
                    format!("server -f --provider {SOFTHSM} -n p11-kit.sock pkcs11:token={TOKEN}");
                vec![self.start_server("p11-kit", &arguments, Some("p11-kit.sock"))]
            }
        }
    }

    /// Starts a program in the device's directory, and waits until it listens on `socket`.
    fn start_server(&self, name: &str, arguments: &str, socket: Option<&str>) -> Server {
        let socket = socket.map(|socket| self.path(socket));
        if let Some(stale) = &socket {
            let _ = fs::remove_file(stale);
        }
        let log = File::create(self.path(&format!("{name}.log"))).expect("a writable directory");
        let mut command = self.command(&tool::require(name));
        command.args(arguments.split_whitespace()).process_group(0);
        let server =
            Server(Program::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log)));
        if let Some(socket) = socket {
            address::await_socket(name, &socket);
        }
        server
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Softhsm,
    TestToken,
    Tpm { transients: u8 },
    P11Kit,
}

#[derive(Debug, Default)]
struct State {
    servers: Vec<Server>,
    rules: String,
    /// Counts the changes of the rules, and so resets those that apply once.
    version: u64,
    boot: u64,
    is_present: bool,
}

/// A process that leads a group of its own. p11-kit starts one more for each connection.
#[derive(Debug)]
struct Server(Program);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0.pid(), Signal::KILL);
    }
}
