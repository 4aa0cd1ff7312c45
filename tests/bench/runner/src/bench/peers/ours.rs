//! `hsm-proxy run` and its engines, set up as in docs/operations.md. The keys of the certificates
//! are imported.

use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_hosts::address;
use hsm_hosts::engines::{EngineDirectory, User};
use rustix::process::Pid;

use super::{Kind, Peer, Program, Service, Settings, create_directory, write};
use crate::bench::application::{ADDED_HEADERS, GZIP_ROUTE, ROUTES};
use crate::bench::certificates::Certificate;
use crate::bench::cores::version_of;
use crate::bench::engine_process::PASSWORD;
use crate::bench::scenario::Site;
use xtask::engines::{self, UNSEAL_KEY};
use xtask::error::Error;
use xtask::process::{Server, output_of};

/// The file in the cluster's directory that has the address of the proxy's admin listener.
const ADMIN_ADDRESS_FILE: &str = "admin-address";

/// The engines of a benchmark, and the programs that use them.
pub(crate) struct Cluster {
    directory: EngineDirectory,
    programs: PathBuf,
}

pub(super) fn start(settings: &Settings<'_>) -> Result<Peer, Error> {
    let directory = create_directory(settings, "ours")?;
    let cluster = Cluster::from_settings(settings);
    let engines = cluster.start(settings, "tls-server")?;
    start_proxy(settings, &directory, &cluster, vec![engines])
}

/// Starts the proxy in front of `cluster`, whose running `programs` become part of the server.
pub(super) fn start_proxy(
    settings: &Settings<'_>,
    directory: &Path,
    cluster: &Cluster,
    mut programs: Vec<Program>,
) -> Result<Peer, Error> {
    let address = settings.reserve_address()?;
    let config = directory.join("hsm-proxy.toml");
    let admin = address::reserve()?;
    write(&directory.join(ADMIN_ADDRESS_FILE), &admin.to_string())?;
    let host = Site::P256.host();
    let upstream = settings.upstream.address();
    let post_quantum = settings.certificates.post_quantum();
    let certificates = settings.certificates.usable_with(post_quantum);
    let (listen, tables) = match settings.service {
        Service::Https if settings.application => (
            format!("listen = ['{address}']"),
            site_tables(settings, certificates.filter(|it| it.site == settings.site))
                + &application(settings.site, &format!("http://{upstream}")),
        ),
        Service::Https => (format!("listen = ['{address}']"), site_tables(settings, certificates)),
        Service::Website { workers, buffers_responses } => (
            format!("listen = ['{address}']\nworkers = {workers}"),
            site_tables(settings, certificates.filter(|it| it.site == Site::P256))
                + &format!("compress = ['gzip']\nbuffer-responses = {buffers_responses}\n"),
        ),
        Service::PlainHttp => (
            format!("listen = []\nplain-listen = ['{address}']"),
            format!("[[site]]\nhost = '{host}'\nplain = 'serve'\nto = 'http://{upstream}'\n"),
        ),
        Service::Stream { .. } => (
            "listen = []".to_owned(),
            format!(
                "[[stream]]\nlisten = ['{address}']\nhost = '{host}'\ncert = {chain:?}\n\
                 to = 'tcp://{upstream}'\n",
                chain = settings.certificates.p256.chain,
            ),
        ),
    };
    let workers = settings.proxy_workers.map_or(String::new(), |it| format!("workers = {it}\n"));
    let sockets: Vec<_> = (0..replica_count(settings)).map(|index| cluster.socket(index)).collect();
    let mut text = format!(
        "[proxy]\n{listen}\nadmin-listen = \"{admin}\"\n{http3}{workers}\
         [hsm]\nuser = \"web\"\npassword-file = {password:?}\nengines = {engines:?}\n\
         [log]\naccess = {log:?}\nformat = {format:?}\n",
        format = if settings.json_log { "json" } else { "combined" },
        http3 = if settings.http3 { "http3 = true\n" } else { "" },
        password = cluster.password(),
        engines = settings.engine_sockets.unwrap_or(&sockets),
        log = directory.join("access.log"),
    );
    text.push_str(&tables);
    text.push_str(settings.routes);
    // The HTTP/3 client exits without closing its connections, and a drain would wait for them.
    text.push_str("[timeouts]\ndrain = \"1s\"\n");
    if settings.many_idle_connections {
        text.push_str("idle = \"1h\"\n");
        if settings.valgrind.is_some() {
            // callgrind makes the programs some fifty times slower, and other work may delay them
            // further.
            text.push_str("handshake = \"1m\"\nsign = \"1m\"\n");
        }
    }
    write(&config, &text)?;
    let program = settings.programs.join("hsm-proxy");
    let version = version_of(&program, "--version");
    let mut command = program_command(settings, &program, &directory.join("proxy.callgrind"));
    command.args(["run", "--config"]).arg(&config);
    let proxy = Program::start("hsm-proxy", command, settings, &directory.join("proxy.log"))?;
    let ca = settings.certificates.ca.clone();
    programs.insert(0, proxy);
    Peer {
        kind: Kind::Ours,
        version,
        programs,
        address,
        ca,
        post_quantum,
        has_quic: settings.http3,
    }
    .wait_until_ready()
}

/// Returns the end of the application's `[[site]]` table, and its routes.
fn application(site: Site, to: &str) -> String {
    let route =
        |path| format!("[[route]]\nsite = '{}'\npath = '{path}'\nto = '{to}'\n", site.host());
    format!(
        "add-headers = {:?}\n{}{}compress = ['gzip']\n",
        ADDED_HEADERS.map(|(name, value)| format!("{name}: {value}")),
        ROUTES.map(route).concat(),
        route(GZIP_ROUTE),
    )
}

/// Number of replicas: two, or one if instructions are counted, because hedged requests and the
/// work of a second replica would be counted as well.
fn replica_count(settings: &Settings<'_>) -> u16 {
    if settings.valgrind.is_some() { 1 } else { 2 }
}

/// Returns the command for a program. If instructions are counted, it runs under callgrind, which
/// writes the counts to numbered files with the prefix `out_file`.
fn program_command(settings: &Settings<'_>, program: &Path, out_file: &Path) -> Command {
    let Some(valgrind) = &settings.valgrind else { return Command::new(program) };
    let mut command = Command::new(valgrind);
    command.args(["--tool=callgrind", "--vgdb-prefix=vgdb"]).current_dir(settings.scratch);
    // These threads of the engine work by the clock, so a slower machine would count more of them.
    for thread in ["follow", "write_checkpoints"] {
        command.arg(format!("--toggle-collect=hsm_engine::replica::periodic_tasks::{thread}"));
    }
    // So do the proxy's check of its keys, and its periodic wipe, in which callgrind counts one
    // instruction for each byte.
    command.arg("--toggle-collect=<hsm_proxy::process::certificate_watch::Checker>::poll");
    command.arg("--toggle-collect=zeroize::stack::zeroize_stack*");
    command.arg("--collect-atstart=yes");
    command.arg(format!("--callgrind-out-file={}", out_file.display())).arg(program);
    command
}

/// Returns the `[[site]]` tables of the proxy's configuration.
pub(super) fn site_tables<'a>(
    settings: &Settings<'_>,
    certificates: impl Iterator<Item = &'a Certificate>,
) -> String {
    let to = match settings.files {
        Some(root) => format!("files:{}", root.display()),
        None => format!("http://{}", settings.upstream.address()),
    };
    certificates
        .map(|certificate| {
            format!(
                "[[site]]\nhost = \"{host}\"\ncert = {chain:?}\nto = {to:?}\n",
                host = certificate.site.host(),
                chain = certificate.chain,
            )
        })
        .collect()
}

impl Cluster {
    /// The cluster that [`start`] creates with the same settings.
    pub(crate) fn from_settings(settings: &Settings<'_>) -> Self {
        Self::in_directory(settings, &settings.scratch.join("ours"))
    }

    /// A cluster in another directory, which must exist.
    pub(super) fn in_directory(settings: &Settings<'_>, directory: &Path) -> Self {
        Self { directory: EngineDirectory::new(directory), programs: settings.programs.to_owned() }
    }

    /// Starts its engines, and imports the keys of the certificates with this usage.
    pub(super) fn start(&self, settings: &Settings<'_>, usage: &str) -> Result<Program, Error> {
        let engines = self.start_without_keys(settings, "")?;
        for certificate in settings.certificates.usable_with(settings.certificates.post_quantum()) {
            self.import(certificate, usage)?;
        }
        Ok(engines)
    }

    /// Starts its engines with `tables` at the end of their configuration, and creates the users.
    pub(super) fn start_without_keys(
        &self,
        settings: &Settings<'_>,
        tables: &str,
    ) -> Result<Program, Error> {
        let mut engines = self.start_engines(settings, tables)?;
        engines::await_ready(&self.directory, &mut engines.server, replica_count(settings))?;
        let password = self.password().display().to_string();
        engines::initialize(&self.directory, &self.programs, &password)?;
        if !settings.on_all_cores {
            settings.cores.move_to_server(engines.server.pid())?;
        }
        Ok(engines)
    }

    /// Process id of a replica.
    pub(crate) fn replica(&self, index: u16) -> Result<Pid, Error> {
        Ok(self.directory.replica(index).pid()?)
    }

    pub(crate) fn socket(&self, index: u16) -> PathBuf {
        self.directory.replica(index).socket()
    }

    pub(crate) fn password(&self) -> PathBuf {
        self.directory.path("password")
    }

    /// Returns the metrics page of the proxy that [`start`] has started with this cluster.
    pub(crate) fn proxy_metrics(&self) -> Result<String, Error> {
        let file = self.directory.path(ADMIN_ADDRESS_FILE);
        let address = std::fs::read_to_string(&file).map_err(Error::file(&file))?;
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*", &format!("http://{address}/metrics")]);
        output_of(curl)
    }

    /// Returns the value of one series of [`Self::proxy_metrics`], named without `hsm_proxy_`.
    pub(crate) fn proxy_metric(&self, series: &str) -> Result<f64, Error> {
        let prefix = format!("hsm_proxy_{series} ");
        let metrics = self.proxy_metrics()?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        value.ok_or_else(|| Error::LoadReport(format!("the metric {prefix}is missing")))
    }

    /// Creates a crypto user.
    pub(crate) fn add_user(&self, name: &str) -> Result<(), Error> {
        let password = self.password().display().to_string();
        let [admin, user] = ["admin", name].map(|name| User::new(name, &password));
        Ok(self.directory.hsm(&self.programs, &admin.create(user))?)
    }

    /// Runs `hsm` as a user.
    pub(crate) fn as_user(&self, user: &str, arguments: &[&str]) -> Result<(), Error> {
        let password = self.password().display().to_string();
        Ok(self.directory.hsm(&self.programs, &User::new(user, &password).run(arguments))?)
    }

    fn start_engines(&self, settings: &Settings<'_>, tables: &str) -> Result<Program, Error> {
        let directory = &self.directory;
        let under_valgrind = settings.valgrind.is_some();
        // valgrind makes system calls that the engine's sandbox forbids.
        let keys = if under_valgrind { "replicas = 1\nsandbox = \"off\"\n" } else { "" };
        directory.prepare(UNSEAL_KEY, &format!("{keys}{tables}"))?;
        directory.write_secret("password", PASSWORD)?;
        let program = self.programs.join("hsm-engine");
        let mut command = program_command(settings, &program, &directory.path("engine.callgrind"));
        let log = directory.path("engine.log");
        if !under_valgrind {
            command.args(["run", "--config"]).arg(directory.config());
            let start = || Server::start(command, &log);
            let server = if settings.on_all_cores {
                start()?
            } else {
                settings.cores.pinned_to_both_cores(start)?
            };
            return Ok(Program { name: "hsm-engine", server });
        }
        // A supervisor can't be used here: its executable would be valgrind, so it would spawn
        // valgrind instead of a replica.
        directory.create_subdirectories()?;
        command.args(["replica", "--index", "0", "--config"]).arg(directory.config());
        let server = settings
            .cores
            .pinned_to_server_core(|| Server::start_with_stdin_pipe(command, &log))?;
        Ok(Program { name: "hsm-engine", server })
    }

    /// Imports the key of a site's certificate.
    pub(super) fn import(&self, certificate: &Certificate, usage: &str) -> Result<(), Error> {
        let key = certificate.key.display().to_string();
        let label = certificate.site.label();
        self.as_user("web", &["key", "import", "--label", label, "--usage", usage, "--file", &key])
    }
}
