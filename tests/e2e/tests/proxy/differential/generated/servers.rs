//! Runs one generated configuration after another, in nginx and in the proxy.

use std::fs::{self, File};
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::{Program, address, binary, front, run, tool, wait};
use serde_json::Value;
use tempfile::TempDir;
use toml::Table;

use crate::differential::generator::Vocabulary;
use crate::testbed::{self, Client, Echo, Observation, Request, Role, Testbed, USERS};

/// The placeholders of the addresses on which both servers listen.
pub(super) const LISTENERS: [&str; 3] = ["{plain}", "{tls}", "{stream}"];

/// nginx listens on 127.0.0.1, and the proxy on the same ports of this address.
const PROXY_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The files, upstreams and ports that configurations refer to.
pub(super) struct Fixture<'a> {
    testbed: &'a Testbed,
    upstreams: [Echo; 3],
    listeners: [SocketAddr; 3],
    placeholders: Vec<(String, String)>,
    /// Passes HTTPS and gRPC requests to the upstream `a`.
    _bridge: Program,
    directory: TempDir,
}

/// A running server, with a client for each of [`LISTENERS`].
pub(super) struct Server {
    clients: [Option<Client>; 3],
    ip: Ipv4Addr,
    /// nginx's error log.
    log: Option<File>,
    _program: Program,
}

impl<'a> Fixture<'a> {
    pub(super) fn new(testbed: &'a Testbed, vocabulary: &Vocabulary) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        testbed::write_files(path, &vocabulary.files);
        for (link, target) in &vocabulary.links {
            std::os::unix::fs::symlink(target, path.join(link)).unwrap();
        }
        fs::write(path.join("users"), USERS).unwrap();
        fs::create_dir(path.join("bridge")).unwrap();
        let roles =
            [("a", Role::Application), ("b", Role::Application), ("auth", Role::AuthService)];
        let upstreams = roles.map(|(name, role)| Echo::start(name, role));
        let [plain, tls, stream, grpc, https, closed] = address::free();
        let [certificate, key] = [&testbed.certificate, &testbed.key].map(|path| path.display());
        let bridge = format!(
            "server {{ listen {grpc} http2; listen {https} ssl http2; underscores_in_headers on;
             ssl_certificate {certificate}; ssl_certificate_key {key};
             location / {{ proxy_pass http://{}; proxy_set_header Host $http_host;
                           proxy_redirect off; }} }}",
            upstreams[0].address
        );
        let bridge = hsm_e2e::nginx(&tool::require("nginx"), &path.join("bridge"), &bridge, grpc);
        let addresses = [("plain", plain), ("tls", tls), ("stream", stream), ("grpc", grpc)];
        let addresses = addresses.into_iter().chain([("https", https), ("closed", closed)]);
        let addresses = addresses.chain(upstreams.iter().map(|it| (&*it.name, it.address)));
        let values = addresses.map(|(name, address)| (name, address.to_string())).chain([
            ("port", tls.port().to_string()),
            ("dir", path.display().to_string()),
            ("cert", certificate.to_string()),
            ("key", key.to_string()),
        ]);
        let placeholders = values.map(|(name, value)| (format!("{{{name}}}"), value)).collect();
        let listeners = [plain, tls, stream];
        Self { testbed, upstreams, listeners, placeholders, _bridge: bridge, directory }
    }

    /// Starts nginx, unless it rejects the configuration.
    pub(super) fn start_nginx(&self, template: &str) -> Result<Server, String> {
        let fill = |text: String, (name, value): &(String, String)| text.replace(name, value);
        let text = self.placeholders.iter().fold(template.to_owned(), fill);
        fs::write(self.path("nginx.conf"), text).unwrap();
        let [log, pid] = ["error.log", "nginx.pid"].map(|name| self.path(name));
        [&log, &pid].map(fs::remove_file).into_iter().for_each(drop);
        let mut command = Command::new(tool::require("nginx"));
        command.arg("-p").arg(self.directory.path()).args(["-c", "nginx.conf", "-e"]).arg(&log);
        let mut program = Program::start(command.stderr(Stdio::null()));
        // It writes this file once it listens.
        if !await_start(&mut program, || pid.exists()) {
            return Err(fs::read_to_string(log).unwrap());
        }
        Ok(Server::new(program, Ipv4Addr::LOCALHOST, File::open(log).ok()))
    }

    /// Imports the configuration that nginx was last started with. Returns the exit code and the
    /// JSON.
    pub(super) fn import(&self) -> Result<(i32, Value), String> {
        let mut command = Command::new(binary("hsm-proxy"));
        let output = run(command.args(["import", "nginx", "--json"]).arg(self.path("nginx.conf")));
        let json = serde_json::from_str(&output.stdout).map_err(|_| output.stderr)?;
        Ok((output.code.unwrap(), json))
    }

    /// Starts the proxy with an imported configuration.
    pub(super) fn start_proxy(&self, imported: &str) -> Result<Server, String> {
        let moved = |text: String, address: &SocketAddr| {
            let new = SocketAddr::from((PROXY_ADDRESS, address.port()));
            text.replace(&format!("\"{address}\""), &format!("\"{new}\""))
        };
        let mut config: Table = self.listeners.iter().fold(imported.into(), moved).parse().unwrap();
        if imported.contains("\ncert = ") || imported.contains("\nclient-cert = ") {
            let default =
                front::configuration(&self.testbed.stack, Path::new(""), self.listeners[0], "");
            config.insert("hsm".into(), default.parse::<Table>().unwrap()["hsm"].clone());
        }
        config.remove("log");
        testbed::set(&mut config, "proxy", "workers", 1);
        testbed::set(&mut config, "timeouts", "sign", "9s");
        testbed::set(&mut config, "limits", "buffer-dir", self.directory.path().to_str().unwrap());
        let [file, log, socket] = ["proxy.toml", "proxy.log", "notify"].map(|name| self.path(name));
        fs::write(&file, config.to_string()).unwrap();
        let _absent = fs::remove_file(&socket);
        let notifications = UnixDatagram::bind(&socket).unwrap();
        notifications.set_nonblocking(true).unwrap();
        let mut command = Command::new(binary("hsm-proxy"));
        command.args(["run", "--config"]).arg(file).env("NOTIFY_SOCKET", socket);
        let mut program = Program::start(command.stderr(File::create(&log).unwrap()));
        if !await_start(&mut program, || notifications.recv(&mut [0; 64]).is_ok()) {
            return Err(fs::read_to_string(log).unwrap());
        }
        Ok(Server::new(program, PROXY_ADDRESS, None))
    }

    /// Sends a request to the one of [`LISTENERS`] with this index. nginx's observation has two
    /// further fields: `log`, and after a redirect that adds a slash, `next` with the result of
    /// following it.
    pub(super) fn observe(
        &self,
        server: &mut Server,
        index: usize,
        request: &Request,
    ) -> Observation {
        let client = server.clients[index].get_or_insert_with(|| {
            let client = self.testbed.client((server.ip, self.listeners[index].port()).into());
            if index == 0 { client.without_tls() } else { client }
        });
        let mut observation = Observation::new(client, &self.upstreams, request);
        let Some(file) = &mut server.log else { return observation };
        let mut log = Vec::new();
        file.read_to_end(&mut log).unwrap();
        observation.fields.insert("log".into(), String::from_utf8_lossy(&log).into());
        let location = observation.get("header.location");
        let target = location.split_once(":PORT").map(|(_, target)| target);
        if let Some(target) = target.filter(|it| it.split('?').next().unwrap().ends_with('/'))
            && observation.get("outcome") == "301"
            && !request.target.split('?').next().unwrap().ends_with('/')
        {
            // Another value keeps rate limits from counting it.
            let headers = request.headers.iter().map(|it| it.replace("X-Run: ", "X-Run: next "));
            let next =
                Request { target: target.into(), headers: headers.collect(), ..request.clone() };
            let next = self.observe(server, index, &next);
            let next = format!("{} {}", next.get("outcome"), next.get("log"));
            observation.fields.insert("next".into(), next);
        }
        observation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Server {
    fn new(program: Program, ip: Ipv4Addr, log: Option<File>) -> Self {
        Self { clients: [None, None, None], ip, log, _program: program }
    }
}

/// Returns `false` if the program exits before it is ready.
fn await_start(program: &mut Program, is_ready: impl Fn() -> bool) -> bool {
    for _ in 0..wait::DEFAULT_TIMEOUT.as_millis() {
        if is_ready() {
            return true;
        } else if program.child().try_wait().unwrap().is_some() {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    panic!("a server neither starts nor exits");
}
