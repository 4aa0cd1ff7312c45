//! The servers that are compared, and how each is started and configured.

mod caddy;
mod device;
mod haproxy;
mod in_process;
mod nginx;
mod ours;
mod stunnel;
mod token;

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_hosts::address;
use hsm_hosts::tool::find;
use rustix::process::Pid;
use serde::Serialize;
use tempfile::TempDir;

use super::certificates::Certificates;
use super::cores::{Cores, count_processes, cpu_time, cpu_time_with_exited_threads};
use super::scenario::{PostQuantum, Scenario, Site};
use super::upstream::Upstream;
use xtask::error::Error;
use xtask::process::{Server, succeeds};

pub(crate) use device::BenchToken;
pub(crate) use ours::Cluster;
pub(crate) use token::{PIN, Token};

/// How long a server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running server.
pub(crate) struct Peer {
    kind: Kind,
    version: String,
    /// The first program is the one that listens.
    programs: Vec<Program>,
    address: SocketAddr,
    ca: PathBuf,
    post_quantum: PostQuantum,
    has_quic: bool,
}

/// A program of a server with all its processes.
struct Program {
    name: &'static str,
    server: Server,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    /// `hsm-proxy run`, and a supervisor with two engines.
    Ours,
    /// The same with the programs of `--baseline`.
    Baseline,
    /// The same proxy with the private key in its own process.
    InProcess,
    Nginx,
    /// nginx with its key in SoftHSM, through OpenSSL's PKCS#11 engine.
    Softhsm,
    /// nginx with our PKCS#11 library and engines.
    Library,
    Haproxy,
    /// The program of `--haproxy`. Its goals are meant for version 3 with AWS-LC.
    GivenHaproxy,
    Stunnel,
    Caddy,
}

/// The service that a server offers to clients.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Service {
    Https,
    /// HTTPS with gzip, WebSockets and streamed uploads. Only this proxy buffers responses.
    Website {
        workers: u16,
        buffers_responses: bool,
    },
    /// Only this proxy and nginx are configured for it.
    PlainHttp,
    /// Terminates TLS, and relays the bytes to the upstream. HAProxy and nginx get buffers of this
    /// size.
    Stream {
        buffer_len: usize,
    },
}

/// The resources that all servers of a benchmark share: a directory, certificates and the upstream.
pub(crate) struct Testbed<'a> {
    programs: &'a Path,
    cores: &'a Cores,
    certificates: Certificates,
    upstream: Upstream,
    // The last field, because fields are dropped in order: processes that use the directory must
    // exit first.
    directory: TempDir,
}

impl<'a> Testbed<'a> {
    /// Creates the certificates and starts the upstream.
    pub(crate) fn new(programs: &'a Path, cores: &'a Cores) -> Result<Self, Error> {
        // Child processes inherit the limit.
        keycore_files::raise_open_files(u64::MAX);
        let directory = tempfile::Builder::new().prefix("hsm-bench-").tempdir()?;
        let certificates = Certificates::generate(directory.path())?;
        let upstream = Upstream::start(directory.path(), cores)?;
        Ok(Self { programs, cores, certificates, upstream, directory })
    }

    /// Gives the servers an ML-DSA certificate too, if this `openssl` can create one.
    pub(crate) fn add_ml_dsa(&mut self, openssl: &Path) -> Result<(), Error> {
        self.certificates.add_ml_dsa(openssl)
    }

    /// Gives the servers an RSA-4096 certificate too.
    pub(crate) fn add_rsa4096(&mut self) -> Result<(), Error> {
        self.certificates.add_rsa4096()
    }

    /// The default settings of a server.
    pub(crate) fn settings(&self) -> Settings<'_> {
        let Self { programs, cores, certificates, upstream, directory } = self;
        let scratch = directory.path();
        Settings {
            programs,
            scratch,
            certificates,
            upstream,
            cores,
            service: Service::Https,
            ip: Ipv4Addr::LOCALHOST,
            many_idle_connections: false,
            http3: false,
            on_all_cores: false,
            valgrind: None,
            files: None,
            routes: "",
            nginx_workers: 1,
            proxy_workers: None,
            engine_sockets: None,
            admitted_rate: None,
            json_log: false,
            application: false,
            site: Site::P256,
            sends_events: false,
        }
    }
}

/// The settings with which a server is started.
#[derive(Clone)]
pub(crate) struct Settings<'a> {
    pub(crate) programs: &'a Path,
    pub(crate) scratch: &'a Path,
    pub(crate) certificates: &'a Certificates,
    pub(crate) upstream: &'a Upstream,
    pub(crate) cores: &'a Cores,
    pub(crate) service: Service,
    /// The address on which this proxy, nginx, HAProxy and Caddy listen.
    pub(crate) ip: Ipv4Addr,
    /// Whether to allow thousands of connections that are idle for up to an hour.
    pub(crate) many_idle_connections: bool,
    /// Whether this proxy, the given HAProxy and an nginx with QUIC serve HTTP/3, too.
    pub(crate) http3: bool,
    /// Whether the servers may use all cores instead of one.
    pub(crate) on_all_cores: bool,
    /// The path of valgrind, if instructions are counted.
    pub(crate) valgrind: Option<PathBuf>,
    /// The directory that this proxy and nginx serve, instead of forwarding to the upstream.
    pub(crate) files: Option<&'a Path>,
    /// The `[[route]]` tables of this proxy.
    pub(crate) routes: &'a str,
    pub(crate) nginx_workers: u16,
    /// The workers of this proxy for [`Service::Https`], instead of one for each core.
    pub(crate) proxy_workers: Option<u16>,
    /// The sockets to which this proxy connects, instead of its engines' own.
    pub(crate) engine_sockets: Option<&'a [PathBuf]>,
    /// The handshakes per second for which the admission limits of nginx and HAProxy are tuned.
    pub(crate) admitted_rate: Option<u32>,
    /// Whether all servers log the fields of this proxy's JSON format, through a buffer.
    pub(crate) json_log: bool,
    /// Whether the site has the routes and headers of [`super::application`].
    pub(crate) application: bool,
    /// The site that has the application, and HTTP/3.
    pub(crate) site: Site,
    /// Whether each part of a response must be forwarded at once.
    pub(crate) sends_events: bool,
}

impl Settings<'_> {
    fn reserve_address(&self) -> Result<SocketAddr, Error> {
        Ok((self.ip, address::reserve()?.port()).into())
    }

    /// Returns the length of a listen queue that holds a quarter of a second of admitted work.
    fn limited_backlog(&self) -> Option<u32> {
        self.admitted_rate.map(|rate| rate.div_ceil(4))
    }

    /// Adapts the settings to a scenario of `traffic` or `visits`.
    pub(crate) fn for_traffic(self, scenario: &Scenario) -> Self {
        let service = if scenario.is_plain() { Service::PlainHttp } else { Service::Https };
        Self {
            service,
            http3: scenario.is_http3(),
            json_log: true,
            application: scenario.is_browser(),
            site: scenario.site,
            many_idle_connections: scenario.idle_connections() > 0,
            ..self
        }
    }
}

impl Peer {
    /// Starts all installed servers, and the HAProxy of `--haproxy`. nginx must be installed.
    pub(crate) fn start_all(
        settings: &Settings<'_>,
        given_haproxy: Option<&Path>,
    ) -> Result<Vec<Self>, Error> {
        super::cores::check_cpu_time_accounting()?;
        let nginx = find("nginx").ok_or(Error::MissingTool("nginx"))?;
        let mut peers = vec![
            ours::start(settings)?,
            in_process::start(settings)?,
            nginx::start(&nginx, settings, nginx::Keys::Files)?,
        ];
        match Token::softhsm(settings)?.filter(|_| Token::has_openssl_engine()) {
            Some(token) => peers.push(Self::nginx_with(Kind::Softhsm, token, settings)?),
            None => println!(
                "not measured: nginx with SoftHSM (Debian: apt install softhsm2 \
                 libengine-pkcs11-openssl)"
            ),
        }
        match find("haproxy") {
            Some(haproxy) => peers.push(haproxy::start(&haproxy, Kind::Haproxy, settings)?),
            None => println!("not measured: HAProxy (Debian: apt install haproxy)"),
        }
        if let Some(program) = given_haproxy {
            peers.push(haproxy::start(program, Kind::GivenHaproxy, settings)?);
        }
        for peer in &peers {
            println!("{:<28} {}", peer.name(), peer.version);
        }
        Ok(peers)
    }

    /// Starts the servers for [`Service::Stream`]. `given_haproxy` replaces the installed one.
    pub(crate) fn start_for_streams(
        settings: &Settings<'_>,
        given_haproxy: Option<&Path>,
    ) -> Result<Vec<Self>, Error> {
        let haproxy = Self::haproxy(settings, given_haproxy)?;
        Ok(vec![ours::start(settings)?, haproxy, Self::nginx(settings)?, stunnel::start(settings)?])
    }

    /// The `given` HAProxy, or else the installed one.
    pub(crate) fn haproxy(settings: &Settings<'_>, given: Option<&Path>) -> Result<Self, Error> {
        if let Some(program) = given {
            return haproxy::start(program, Kind::GivenHaproxy, settings);
        }
        let program = find("haproxy").ok_or(Error::MissingTool("haproxy"))?;
        haproxy::start(&program, Kind::Haproxy, settings)
    }

    pub(crate) fn caddy(settings: &Settings<'_>, program: &Path) -> Result<Self, Error> {
        caddy::start(program, settings)
    }

    /// hsm-proxy and its engines.
    pub(crate) fn ours(settings: &Settings<'_>) -> Result<Self, Error> {
        ours::start(settings)
    }

    /// hsm-proxy and its engines from another build.
    pub(crate) fn baseline(settings: &Settings<'_>, programs: &Path) -> Result<Self, Error> {
        let scratch = &create_directory(settings, "baseline")?;
        let peer = ours::start(&Settings { programs, scratch, valgrind: None, ..*settings })?;
        Ok(Self { kind: Kind::Baseline, ..peer })
    }

    /// hsm-proxy with its P-256 key in a device, and the RSA key in the engines. With two tokens,
    /// each replica has its own, as on two machines.
    pub(crate) fn ours_with(
        tokens: &[BenchToken],
        sessions: u16,
        settings: &Settings<'_>,
    ) -> Result<Self, Error> {
        device::start(settings, tokens, sessions)
    }

    /// nginx with its keys in files.
    pub(crate) fn nginx(settings: &Settings<'_>) -> Result<Self, Error> {
        let nginx = find("nginx").ok_or(Error::MissingTool("nginx"))?;
        nginx::start(&nginx, settings, nginx::Keys::Files)
    }

    /// nginx with its P-256 key in a token.
    pub(crate) fn nginx_with(
        kind: Kind,
        token: Token,
        settings: &Settings<'_>,
    ) -> Result<Self, Error> {
        let nginx = find("nginx").ok_or(Error::MissingTool("nginx"))?;
        nginx::start(&nginx, settings, nginx::Keys::Token(kind, token))
    }

    /// The process that listens, or its parent.
    pub(crate) fn pid(&self) -> Result<Pid, Error> {
        let listener = self.programs.first().map(|program| program.server.pid());
        listener.ok_or_else(|| Error::LoadReport(format!("{} has no process", self.name())))
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    pub(crate) fn name(&self) -> &'static str {
        self.kind.name()
    }

    pub(crate) fn version(&self) -> &str {
        &self.version
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn ca(&self) -> &Path {
        &self.ca
    }

    /// Whether the server has the protocol, the algorithms and the certificate of a scenario.
    pub(crate) fn supports(&self, scenario: &Scenario) -> bool {
        self.post_quantum >= scenario.post_quantum() && (self.has_quic || !scenario.is_http3())
    }

    /// The CPU time that each program has used so far, with all its processes.
    pub(crate) fn cpu_times(&self) -> Result<Vec<(&'static str, Duration)>, Error> {
        // stunnel has a thread for each connection. The other servers keep their threads.
        let read = if self.kind == Kind::Stunnel { cpu_time_with_exited_threads } else { cpu_time };
        self.programs
            .iter()
            .map(|program| Ok((program.name, read(program.server.pid())?)))
            .collect()
    }

    /// Counts the server's processes and threads.
    pub(crate) fn count_processes(&self) -> Result<(usize, usize), Error> {
        self.programs.iter().try_fold((0, 0), |(processes, threads), program| {
            let (more_processes, more_threads) = count_processes(program.server.pid())?;
            Ok((processes + more_processes, threads + more_threads))
        })
    }

    /// The name and the first process of each of its programs.
    pub(crate) fn programs(&self) -> impl Iterator<Item = (&'static str, Pid)> {
        self.programs.iter().map(|program| (program.name, program.server.pid()))
    }

    /// Fails if a program of the server has exited.
    pub(crate) fn check(&mut self) -> Result<(), Error> {
        for program in &mut self.programs {
            if let Some(status) = program.server.exit_status()? {
                return Err(Error::Exited {
                    name: program.name.to_owned(),
                    status,
                    log: program.server.log(),
                });
            }
        }
        Ok(())
    }

    /// Stops the server's programs, the listener first. Each must exit cleanly.
    pub(crate) fn stop(self) -> Result<(), Error> {
        self.programs.into_iter().try_for_each(|program| program.server.stop(program.name))
    }

    /// Waits until the server accepts connections.
    fn wait_until_ready(mut self) -> Result<Self, Error> {
        let name = self.name();
        let address = self.address;
        let accepts = || TcpStream::connect(address).is_ok();
        if let Some(listener) = self.programs.first_mut() {
            listener.server.await_ready(name, &address, START_TIMEOUT, accepts)?;
        }
        Ok(self)
    }
}

impl Program {
    fn start(
        name: &'static str,
        command: Command,
        settings: &Settings<'_>,
        log: &Path,
    ) -> Result<Self, Error> {
        let start = || Server::start(command, log);
        let server = if settings.on_all_cores {
            start()?
        } else {
            settings.cores.pinned_to_server_core(start)?
        };
        Ok(Self { name, server })
    }
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ours => "hsm-proxy + 2 engines",
            Self::Baseline => "the build of --baseline",
            Self::InProcess => "the same, key in process",
            Self::Nginx => "nginx, key in a file",
            Self::Softhsm => "nginx, key in SoftHSM",
            Self::Library => "nginx, key in hsm-engine",
            Self::Haproxy => "HAProxy, key in a file",
            Self::GivenHaproxy => "HAProxy of --haproxy",
            Self::Caddy => "Caddy, key in a file",
            Self::Stunnel => "stunnel, key in a file",
        }
    }
}

/// Creates a directory for the files of a server.
fn create_directory(settings: &Settings<'_>, name: &str) -> Result<PathBuf, Error> {
    let home = settings.scratch.join(name);
    std::fs::create_dir(&home).map_err(Error::file(&home))?;
    Ok(home)
}

/// Configures a server with as many post-quantum algorithms as its TLS library has. `configure`
/// writes the configuration, and returns the command that checks it.
fn configure_post_quantum(
    settings: &Settings<'_>,
    configure: impl Fn(PostQuantum) -> Result<Command, Error>,
) -> Result<PostQuantum, Error> {
    for support in [PostQuantum::Signatures, PostQuantum::KeyExchange] {
        if support <= settings.certificates.post_quantum() && succeeds(configure(support)?)? {
            return Ok(support);
        }
    }
    configure(PostQuantum::None).map(|_check| PostQuantum::None)
}

/// Writes a server's configuration.
fn write(path: &Path, text: &str) -> Result<(), Error> {
    std::fs::write(path, text).map_err(Error::file(path))
}
