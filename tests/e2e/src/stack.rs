//! Runs `hsm-proxy dev` as a user would.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use hsm_hosts::engines::{EngineDirectory, Replica};
use rustix::process::Signal;

use crate::logins::Logins;
use crate::{Program, binary};

/// How to start the stack.
#[derive(Debug, Default)]
pub struct StackOptions {
    /// The upstream; `None` for the built-in page.
    pub to: Option<String>,
    /// The state directory; `None` for a temporary one.
    pub state_dir: Option<PathBuf>,
}

/// A running `hsm-proxy dev` with its engines. Dropping this kills the proxy, and the engines exit
/// with it.
#[derive(Debug)]
pub struct Stack {
    proxy: Program,
    state_dir: PathBuf,
    address: SocketAddr,
    /// The proxy's output up to the line `ready`.
    pub banner: String,
    logins: Logins,
    _temporary: Option<tempfile::TempDir>,
}

impl Stack {
    /// Starts with a new state directory and the built-in page.
    pub fn start() -> Self {
        Self::start_with(StackOptions::default())
    }

    /// Starts with this upstream.
    pub fn in_front_of(to: &str) -> Self {
        Self::start_with(StackOptions { to: Some(to.to_owned()), ..StackOptions::default() })
    }

    /// Starts with these options, and waits until the proxy is ready.
    ///
    /// # Panics
    ///
    /// If it isn't ready within 60 s.
    pub fn start_with(options: StackOptions) -> Self {
        Self::start_with_command(Command::new(binary("hsm-proxy")), options)
    }

    /// Like [`Self::start_with`], with a custom command to which the arguments are appended.
    ///
    /// # Panics
    ///
    /// If it isn't ready within 60 s.
    pub fn start_with_command(mut command: Command, options: StackOptions) -> Self {
        let (state_dir, temporary) = match options.state_dir {
            Some(directory) => (directory, None),
            None => {
                let temporary = tempfile::tempdir().expect("a temporary directory");
                (temporary.path().join("state"), Some(temporary))
            }
        };
        command.args(["dev", "--listen", "127.0.0.1:0", "--state-dir"]).arg(&state_dir);
        if let Some(to) = &options.to {
            command.args(["--to", to]);
        }
        let mut proxy = Program::start(command.stdin(Stdio::null()).stdout(Stdio::piped()));
        let banner = read_banner(&mut proxy);
        let address = banner
            .split_whitespace()
            .find_map(|word| {
                word.strip_prefix("https://localhost:")?.trim_end_matches('/').parse::<u16>().ok()
            })
            .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
            .unwrap_or_else(|| panic!("no URL in the greeting:\n{banner}"));
        Self { proxy, state_dir, address, banner, logins: Logins::new(), _temporary: temporary }
    }

    /// The process `hsm-proxy dev`.
    pub fn proxy(&mut self) -> &mut Program {
        &mut self.proxy
    }

    /// Process id of the proxy.
    pub fn proxy_pid(&self) -> i32 {
        self.proxy.pid().as_raw_nonzero().get()
    }

    /// The address of the proxy.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The state directory.
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// The CA's certificate.
    pub fn ca(&self) -> PathBuf {
        self.state_dir.join("ca.pem")
    }

    /// Socket of a replica.
    pub fn engine_socket(&self, replica: u16) -> PathBuf {
        self.replica(replica).socket()
    }

    /// Process id of a running replica.
    #[track_caller]
    pub fn engine_pid(&self, replica: u16) -> i32 {
        self.replica(replica).await_running().as_raw_pid()
    }

    /// Sends a signal to a replica. Returns its process id.
    #[track_caller]
    pub fn signal_engine(&self, replica: u16, signal: Signal) -> i32 {
        self.replica(replica).signal(signal).as_raw_pid()
    }

    /// Returns a `curl` command that trusts the CA.
    pub fn curl(&self, curl: &Path) -> Command {
        let mut command = Command::new(curl);
        command
            .args(["--silent", "--show-error", "--max-time", "120", "--noproxy", "*", "--cacert"])
            .arg(self.ca());
        command
    }

    /// The URL of a path.
    pub fn url(&self, path: &str) -> String {
        format!("https://localhost:{}{path}", self.address.port())
    }

    /// Returns an `hsm` command for these engines.
    pub fn hsm(&self) -> Command {
        let mut command = Command::new(binary("hsm"));
        command.env("HSM_ENGINES", format!("{}", self.engine_socket(0).display()));
        command.env("XDG_RUNTIME_DIR", self.state_dir.join("run"));
        command
    }

    /// Like [`Self::hsm`], as a user who logs in only once. A test that ends the user's sessions
    /// needs [`Self::hsm_with_password`].
    pub fn hsm_as(&self, user: &str) -> Command {
        let mut hsm = self.hsm();
        hsm.args(["--user", user]);
        let resumed = self.logins.resume(user, hsm, self.hsm_with_password(user));
        resumed.unwrap_or_else(|| self.hsm_with_password(user))
    }

    /// Like [`Self::hsm`], with a login by the user's password from the state directory.
    pub fn hsm_with_password(&self, user: &str) -> Command {
        let mut command = self.hsm();
        command.args(["--user", user, "--password-file"]).arg(self.password_file(user));
        command
    }

    /// The file with the password of a user.
    pub fn password_file(&self, user: &str) -> PathBuf {
        self.state_dir.join(format!("secrets/{user}-password"))
    }

    fn replica(&self, index: u16) -> Replica {
        EngineDirectory::new(&self.state_dir).replica(index)
    }
}

fn read_banner(proxy: &mut Program) -> String {
    let stdout = proxy.child().stdout.take().expect("a pipe");
    let (lines, banner) = mpsc::channel();
    // Keeps reading after `ready`, so that the pipe is never full or closed.
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            let _ = lines.send(line);
        }
    });
    let mut text = String::new();
    loop {
        match banner.recv_timeout(Duration::from_secs(60)) {
            Ok(line) => {
                text.push_str(&line);
                text.push('\n');
                if line.starts_with("ready") {
                    return text;
                }
            }
            Err(_) => panic!("hsm-proxy dev is not ready; its output:\n{text}"),
        }
    }
}
