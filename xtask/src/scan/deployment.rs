//! The system under scan: two engines, and a proxy with one site for each target, set up as in
//! docs/operations.md.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::ValueEnum;
use hsm_hosts::address;
use hsm_hosts::engines::{EngineDirectory, User};
use tempfile::TempDir;

use super::Target;
use crate::certificate::{Algorithm, Authority};
use crate::engines::{self, UNSEAL_KEY};
use crate::error::Error;
use crate::process::Server;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Not a secret: the cluster exists only in a temporary directory while the scan runs.
const PASSWORD: &str = "the scan's password";

/// The name of every site.
const HOST: &str = "localhost";

/// The certificates resemble those of public CAs: they are valid for ninety days, and have the
/// address of a revocation list.
const VALIDITY_DAYS: u16 = 90;
const CRL_EXTENSION: &str = "crlDistributionPoints=URI:http://localhost/ca.crl";

/// Headers that operators add for browsers, to check that they reach the scanner.
const HEADERS: &str = r#"hsts = "max-age=31536000; includeSubDomains"
add-headers = ["X-Content-Type-Options: nosniff", "X-Frame-Options: DENY",
  "Content-Security-Policy: default-src 'none'", "Referrer-Policy: no-referrer"]
"#;

/// The proxies and the engines. When this is dropped, the proxies stop first.
pub(super) struct Deployment {
    proxies: Vec<(Target, SocketAddr, Server)>,
    _engines: Server,
    ca: PathBuf,
    // The last field, because fields are dropped in order: processes that use the directory must
    // exit first.
    _directory: TempDir,
}

impl Deployment {
    pub(super) fn start(programs: &Path) -> Result<Self, Error> {
        let directory = tempfile::Builder::new().prefix("hsm-scan-").tempdir()?;
        let engine = EngineDirectory::new(directory.path());
        engine.prepare(UNSEAL_KEY, "")?;
        engine.write_secret("password", PASSWORD)?;
        let command = engine.run_command(programs);
        let mut engines = Server::start(command, &engine.path("engine.log"))?;
        engines::await_ready(&engine, &mut engines, 2)?;

        let password = engine.path("password").display().to_string();
        engines::initialize(&engine, programs, &password)?;

        let ca = Authority::generate(directory.path(), "CA of a scan", VALIDITY_DAYS)?;
        let upstream = start_upstream()?;
        let mut proxies = Vec::new();
        for target in Target::value_variants() {
            let algorithm =
                if *target == Target::Rsa { Algorithm::Rsa2048 } else { Algorithm::P256 };
            let files = ca.issue(target.name(), HOST, algorithm, &[CRL_EXTENSION])?;
            let key = files.key.display().to_string();
            let import = [
                "key",
                "import",
                "--label",
                target.name(),
                "--usage",
                "tls-server",
                "--file",
                &key,
            ];
            engine.hsm(programs, &User::new("web", &password).run(&import))?;
            let address = address::reserve()?;
            let config = engine.path(&format!("{}.toml", target.name()));
            let text = format!(
                "[proxy]\nlisten = [\"{address}\"]\n[tls]\npreset = \"{preset}\"\n\
                 default-site = \"{HOST}\"\n\
                 [hsm]\nuser = \"web\"\npassword-file = {password:?}\nengines = {sockets:?}\n\
                 [[site]]\nhost = \"{HOST}\"\ncert = {chain:?}\nto = \"http://{upstream}\"\n\
                 {HEADERS}",
                preset = target.preset(),
                sockets = [engine.replica(0).socket(), engine.replica(1).socket()],
                chain = files.certificate,
            );
            std::fs::write(&config, text).map_err(Error::file(&config))?;
            let mut command = Command::new(programs.join("hsm-proxy"));
            command.args(["run", "--config"]).arg(&config);
            let log = engine.path(&format!("{}.log", target.name()));
            let mut proxy = Server::start(command, &log)?;
            let accepts = || TcpStream::connect(address).is_ok();
            proxy.await_ready("hsm-proxy", &address, START_TIMEOUT, accepts)?;
            proxies.push((*target, address, proxy));
        }
        Ok(Self {
            proxies,
            _engines: engines,
            ca: ca.certificate().to_owned(),
            _directory: directory,
        })
    }

    /// The address that a scanner connects to.
    pub(super) fn server(&self, target: Target) -> String {
        let found = self.proxies.iter().find(|(candidate, ..)| *candidate == target);
        found.map_or_else(String::new, |(_, address, _)| format!("{HOST}:{}", address.port()))
    }

    pub(super) fn ca(&self) -> &Path {
        &self.ca
    }
}

/// Starts a web server that always sends the same response. It runs until the process exits.
fn start_upstream() -> Result<SocketAddr, Error> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            // One connection at a time; errors of clients are ignored.
            let _ = respond(stream);
        }
    });
    Ok(address)
}

fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut head = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    while head.read_line(&mut line)? > 2 {
        line.clear();
    }
    stream.write_all(
        b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 5\r\nconnection: close\r\n\
          \r\nhello",
    )
}
