//! Runs `hsm-proxy run` on any engines, with an admin listener and an in-process client.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConnection, RootCertStore, StreamOwned};

use crate::{CommandOutput, Program, address, binary, run, wait};

/// A proxy that logs in as `web`. Its signatures don't time out on a loaded machine.
#[derive(Debug)]
pub struct StandaloneProxy {
    /// The address for TLS.
    pub tls: SocketAddr,
    /// The address of the admin listener.
    pub admin: SocketAddr,
    /// Whether the next start enables HTTP/3.
    pub http3: bool,
    /// Environment variables for the next start, and for `check`.
    pub environment: Vec<(&'static str, String)>,
    directory: PathBuf,
    program: Option<Program>,
}

impl StandaloneProxy {
    /// Reserves addresses for a proxy whose files are in `directory`.
    pub fn new(directory: &Path) -> Self {
        let [tls, admin] = address::free();
        Self {
            tls,
            admin,
            http3: false,
            environment: Vec::new(),
            directory: directory.to_owned(),
            program: None,
        }
    }

    /// Returns the table of a site that answers with 200, and whose certificate is `HOST.pem`.
    pub fn site(&self, host: &str) -> String {
        let certificate = self.directory.join(format!("{host}.pem"));
        format!("[[site]]\nhost = {host:?}\ncert = {certificate:?}\nto = 'respond:200'\n")
    }

    /// Starts the proxy with these further tables, and waits until it listens.
    pub fn start(&mut self, engines: &[PathBuf], password_file: &Path, tables: &str) {
        let log = File::create(self.directory.join("proxy.log")).expect("a writable directory");
        self.start_with_stderr(engines, password_file, tables, log.into());
    }

    /// Like [`Self::start`], with another destination for the log. Ends a proxy that is running.
    pub fn start_with_stderr(
        &mut self,
        engines: &[PathBuf],
        password_file: &Path,
        tables: &str,
        stderr: Stdio,
    ) {
        self.program = None;
        let Self { tls, admin, http3, .. } = self;
        let http3 = if *http3 { "http3 = true\n" } else { "" };
        let text = format!(
            "[proxy]\nlisten = ['{tls}']\nredirect-listen = []\nadmin-listen = '{admin}'\n\
             workers = 1\n{http3}[hsm]\nengines = {engines:?}\nuser = 'web'\n\
             password-file = {password_file:?}\n\
             [timeouts]\nsign = '50s'\nhandshake = '60s'\n{tables}"
        );
        fs::write(self.directory.join("proxy.toml"), text).expect("a writable directory");
        self.program = Some(Program::start(self.command("run").stderr(stderr)));
        address::await_port("the proxy", self.admin);
        wait::eventually("the proxy is ready", || self.page("/readyz").contains("\"up\":true"));
    }

    /// Returns the process id of the started proxy.
    pub fn pid(&self) -> i32 {
        self.program.as_ref().expect("a started proxy").pid().as_raw_pid()
    }

    /// Runs `hsm-proxy check`.
    pub fn check(&self) -> CommandOutput {
        run(&mut self.command("check"))
    }

    /// Replaces a text in the configuration, and runs `hsm-proxy reload`.
    pub fn reload(&self, old: &str, new: &str) -> CommandOutput {
        let file = self.directory.join("proxy.toml");
        let text = fs::read_to_string(&file).expect("a started proxy");
        crate::front::replace(&file, text.replace(old, new));
        run(&mut self.command("reload"))
    }

    /// Returns the body of a page of the admin listener.
    pub fn page(&self, path: &str) -> String {
        admin_page(self.admin, path)
    }

    /// Makes a full handshake and one request. The connection stays open.
    ///
    /// # Errors
    ///
    /// If the handshake or the request fails.
    pub fn connect(&self, host: &str, ca: &Path) -> io::Result<SiteConnection> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca).expect("a certificate")).expect("a CA");
        let mut config = crate::tls::client().with_root_certificates(roots).with_no_client_auth();
        config.resumption = Resumption::disabled();
        let name = host.to_owned().try_into().map_err(io::Error::other)?;
        let tls = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        let socket = TcpStream::connect(self.tls)?;
        socket.set_read_timeout(Some(wait::DEFAULT_TIMEOUT))?;
        let stream = StreamOwned::new(tls, socket);
        let mut connection = SiteConnection { stream, host: host.to_owned() };
        connection.request().map(|()| connection)
    }

    fn command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(binary("hsm-proxy"));
        command.args([subcommand, "--config"]).arg(self.directory.join("proxy.toml"));
        command.envs(self.environment.iter().cloned());
        command
    }
}

impl Drop for StandaloneProxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.join("proxy.log"));
            eprintln!("log of hsm-proxy:\n{}", log.unwrap_or_default());
        }
    }
}

/// An open connection to a site.
#[derive(Debug)]
pub struct SiteConnection {
    stream: StreamOwned<ClientConnection, TcpStream>,
    host: String,
}

impl SiteConnection {
    /// Sends a HEAD request.
    ///
    /// # Errors
    ///
    /// Unless the status is 200.
    pub fn request(&mut self) -> io::Result<()> {
        let request = format!("HEAD / HTTP/1.1\r\nhost: {}\r\n\r\n", self.host);
        self.stream.write_all(request.as_bytes())?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            self.stream.read_exact(&mut byte)?;
            head.extend(byte);
        }
        match head.starts_with(b"HTTP/1.1 200") {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&head).into_owned())),
        }
    }
}

pub(crate) fn admin_page(admin: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(admin).expect("the admin listener");
    stream.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).expect("a socket");
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("an open connection");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response.split_once("\r\n\r\n").expect("a response").1.to_owned()
}
