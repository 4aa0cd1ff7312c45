//! Runs `hsm-proxy run` as a service manager would.

use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::address;
use crate::stack::Stack;
use crate::{Program, binary, run, wait};

const CERTIFICATE: &str = "localhost.pem";

/// An `hsm-proxy run` that uses the engines of a [`Stack`], and its sd-notify socket.
#[derive(Debug)]
pub struct ProxyProcess {
    program: Program,
    /// The configuration file.
    pub file: PathBuf,
    /// The certificate of its site, `localhost`.
    pub certificate: PathBuf,
    /// The listen address.
    pub address: SocketAddr,
    notify_socket: UnixDatagram,
}

impl ProxyProcess {
    /// Starts a proxy for the upstream `to` with its files in `directory`, and waits until it is
    /// ready.
    ///
    /// # Panics
    ///
    /// If it isn't ready in time.
    pub fn start(stack: &Stack, directory: &Path, to: &str) -> Self {
        let [address] = address::free();
        let command = Command::new(binary("hsm-proxy"));
        let proxy = Self::start_with_command(command, address, stack, directory, to);
        proxy.await_login(stack);
        proxy
    }

    /// Like [`Self::start`], with a custom command to which the arguments are appended.
    ///
    /// # Panics
    ///
    /// If it isn't ready in time.
    pub fn start_with_command(
        command: Command,
        address: SocketAddr,
        stack: &Stack,
        directory: &Path,
        to: &str,
    ) -> Self {
        let text = configuration(stack, &directory.join(CERTIFICATE), address, to);
        Self::run(command, address, stack, directory, &text)
    }

    /// Like [`Self::start`], with a modified configuration. `change` gets the default configuration
    /// and the listen address.
    ///
    /// # Panics
    ///
    /// If it isn't ready in time.
    pub fn start_with(
        stack: &Stack,
        directory: &Path,
        to: &str,
        change: impl FnOnce(String, SocketAddr) -> String,
    ) -> Self {
        let [address] = address::free();
        let text = change(configuration(stack, &directory.join(CERTIFICATE), address, to), address);
        let text = with_time_to_log_in(&text);
        Self::run(Command::new(binary("hsm-proxy")), address, stack, directory, &text)
    }

    /// Starts `command` with a complete [`configuration`], whose certificate is `localhost.pem` in
    /// `directory`.
    ///
    /// # Panics
    ///
    /// If it isn't ready in time.
    pub fn run(
        mut command: Command,
        address: SocketAddr,
        stack: &Stack,
        directory: &Path,
        configuration: &str,
    ) -> Self {
        let certificate = directory.join(CERTIFICATE);
        std::fs::copy(stack.state_dir().join(CERTIFICATE), &certificate).expect("a certificate");
        let file = directory.join("proxy.toml");
        std::fs::write(&file, configuration).expect("a writable directory");
        let notify_socket = UnixDatagram::bind(directory.join("notify")).expect("a socket");
        notify_socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
        command
            .arg("run")
            .arg("--config")
            .arg(&file)
            .env("NOTIFY_SOCKET", directory.join("notify"));
        let proxy = Self {
            program: Program::start(&mut command),
            file,
            certificate,
            address,
            notify_socket,
        };
        assert_eq!(proxy.next_message(), "READY=1");
        proxy
    }

    /// Waits until a handshake succeeds. On a busy machine, the first ones can time out while the
    /// proxy logs in.
    pub fn await_login(&self, stack: &Stack) {
        let mut client = Command::new(binary("hsm-loadtest"));
        client.args(["handshakes", "--count", "1", "--connect", &self.address.to_string()]);
        client.arg("--ca").arg(stack.ca());
        wait::eventually("the proxy signs", || run(&mut client).code == Some(0));
    }

    /// Returns the original process, which may have been replaced by an upgrade.
    pub fn program(&mut self) -> &mut Program {
        &mut self.program
    }

    /// Receives the next sd-notify message.
    ///
    /// # Panics
    ///
    /// If there is none for a minute.
    #[track_caller]
    pub fn next_message(&self) -> String {
        let mut buffer = [0; 4096];
        let length = self.notify_socket.recv(&mut buffer).expect("a notification");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    /// Waits for a reload, and returns the message that completes it.
    ///
    /// # Panics
    ///
    /// If there is any other message.
    #[track_caller]
    pub fn await_reload(&self) -> String {
        let reloading = self.next_message();
        let microseconds = reloading.strip_prefix("RELOADING=1\nMONOTONIC_USEC=");
        assert!(microseconds.is_some_and(|number| number.parse::<u64>().is_ok()), "{reloading}");
        self.next_message()
    }

    /// Waits until another process has taken over, and returns its id.
    ///
    /// # Panics
    ///
    /// If there is any other message.
    #[track_caller]
    pub fn successor(&self) -> i32 {
        let message = self.next_message();
        let pid = message.strip_prefix("MAINPID=").and_then(|rest| rest.strip_suffix("\nREADY=1"));
        pid.and_then(|pid| pid.parse().ok()).unwrap_or_else(|| panic!("{message}"))
    }

    /// Requests `/hello` with curl, and returns the body.
    ///
    /// # Panics
    ///
    /// If curl fails.
    #[track_caller]
    pub fn get(&self, stack: &Stack, curl: &Path) -> String {
        let url = format!("https://localhost:{}/hello", self.address.port());
        run(stack.curl(curl).arg(url)).success()
    }
}

/// Returns the configuration of a proxy for `localhost` that uses the engines of `stack`.
pub fn configuration(stack: &Stack, certificate: &Path, address: SocketAddr, to: &str) -> String {
    format!(
        "[proxy]\nlisten = [\"{address}\"]\n[hsm]\n\
         engines = [\"{run}/engine-0.sock\", \"{run}/engine-1.sock\"]\n\
         user = \"web\"\npassword-file = \"{state}/secrets/web-password\"\n\
         [[site]]\nhost = \"localhost\"\ncert = \"{cert}\"\nto = \"{to}\"\n",
        run = stack.state_dir().join("run").display(),
        state = stack.state_dir().display(),
        cert = certificate.display(),
    )
}

/// Raises `timeouts.sign`, unless `[timeouts]` is present.
/// It also limits how long the first handshake and `check` wait for a login on a busy machine.
pub fn with_time_to_log_in(configuration: &str) -> String {
    let line = if configuration.contains("[timeouts]") { "" } else { "timeouts.sign = '9s'\n" };
    format!("{line}{configuration}")
}

/// Replaces a file atomically.
///
/// # Panics
///
/// If it can't be written.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) {
    let new = path.with_extension("new");
    std::fs::write(&new, content)
        .and_then(|()| std::fs::rename(&new, path))
        .expect("a writable directory");
}
