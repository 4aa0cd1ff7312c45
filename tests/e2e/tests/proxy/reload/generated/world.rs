//! The files, servers and proxies of the generated test.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{CommandOutput, Program, address, run, tool, wait};
use rcgen::{CertificateParams, CertifiedIssuer, KeyPair, date_time_ymd};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use tempfile::TempDir;

use super::edits::{FIRST_STREAM, SITES, Settings, hosts};
use super::visitors::{self, ANN, Responses};
use crate::testbed::{Message, Testbed, USERS, matrix};

const ROOTS: [&str; 2] = ["public", "private"];

pub(super) struct World {
    testbed: Testbed,
    directory: TempDir,
    /// The first contents of each file.
    contents: BTreeMap<&'static str, String>,
    servers: Vec<(&'static str, SocketAddr)>,
    clients: Vec<Arc<ClientConfig>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Files {
    OnDisk,
    /// The versions that the proxy must have in memory.
    Expected,
}

/// The configuration file and the addresses of one proxy.
pub(super) struct Instance<'a> {
    world: &'a World,
    files: Files,
    directory: TempDir,
    listeners: [(&'static str, SocketAddr); 3],
    admin: SocketAddr,
}

impl World {
    pub(super) fn new() -> Self {
        let testbed = Testbed::start();
        let certificate = fs::read_to_string(&testbed.certificate).unwrap();
        let bob = USERS.lines().find(|it| it.starts_with("bob:")).unwrap();
        let contents = [
            ("staff", USERS),
            ("admins", bob),
            ("office", "127.0.1.0/24"),
            ("vpn", "127.0.2.0/24"),
            ("bans", "127.0.1.2"),
            ("more-bans", "127.0.3.1"),
            ("lb", "127.0.1.9"),
            ("cert", &certificate),
            ("servers", &certificate),
        ];
        let mut contents = contents.into_iter().map(|(name, it)| (name, it.to_owned())).collect();
        let leaf = CertificateDer::from_pem_file(&testbed.certificate).unwrap();
        let clients = clients(&leaf, &mut contents);
        let key = PrivateKeyDer::from_pem_file(&testbed.key).unwrap();
        let tls = ServerConfig::builder_with_provider(Arc::new(default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap();
        let tls = tls.with_no_client_auth().with_single_cert(vec![leaf], key);
        let tls = Arc::new(tls.unwrap());
        let plain = ["wiki", "payroll", "auth"].map(|name| (name, start_server(name, None)));
        let secure = ["blue", "green"].map(|it| (it, start_server(it, Some(Arc::clone(&tls)))));
        let servers = [&plain[..], &secure].concat();
        let directory = tempfile::tempdir().unwrap();
        let world = Self { testbed, directory, contents, servers, clients };
        world.write_files(Files::OnDisk);
        world.write_files(Files::Expected);
        world
    }

    fn path(&self, files: Files, name: &str) -> PathBuf {
        self.directory.path().join(format!("{files:?}")).join(name)
    }

    fn write_files(&self, files: Files) {
        for name in ROOTS {
            let root = self.path(files, name);
            fs::create_dir_all(root.join("admin")).unwrap();
            fs::write(root.join("index.html"), name).unwrap();
            fs::write(root.join("admin/index.html"), name).unwrap();
        }
        self.contents.iter().for_each(|(name, contents)| self.write(files, name, contents));
    }

    pub(super) fn write(&self, files: Files, name: &str, contents: &str) {
        replace(&self.path(files, name), contents);
    }

    pub(super) fn first_contents(&self) -> BTreeMap<String, String> {
        self.contents.iter().map(|(name, it)| ((*name).to_owned(), it.clone())).collect()
    }

    /// Returns valid contents for a file, with which other clients are admitted than with `old`.
    pub(super) fn other_contents(&self, name: &str, old: Option<&str>) -> String {
        let first = &self.contents[stem(name)];
        if old != Some(first) {
            return first.clone();
        }
        let other = match stem(name) {
            "office" | "vpn" => "127.0.0.0/16",
            "bans" | "more-bans" => "127.0.1.1\n127.0.2.1",
            "lb" => "127.0.1.8",
            "staff" => &self.contents["admins"],
            "admins" => &self.contents["staff"],
            "crl-1" => &self.contents["crl-2"],
            "crl-2" => &self.contents["crl-1"],
            "ca" => &self.contents["cert"],
            _ => first,
        };
        other.to_owned()
    }

    pub(super) fn delete(&self, files: Files, name: &str) {
        let _may_be_missing = fs::remove_file(self.path(files, name));
    }
}

impl<'a> Instance<'a> {
    pub(super) fn new(world: &'a World, files: Files) -> Self {
        let [tls, external, internal, admin] = address::free();
        let listeners = [("tls", tls), ("external", external), ("internal", internal)];
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("routes")).unwrap();
        Self { world, files, directory, listeners, admin }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn configure(&self, settings: &Settings) {
        let Testbed { stack, certificate, .. } = &self.world.testbed;
        let default = configuration(stack, certificate, self.admin, "");
        let engines = &default[default.find("[hsm]").unwrap()..default.find("[[site]]").unwrap()];
        let engines = format!("{engines}[acme]\nstate-dir = {:?}", self.path("state"));
        for (file, text) in ["proxy.toml", "routes/all.toml"].into_iter().zip(settings.texts()) {
            let mut parts: Vec<_> = text.split('@').map(str::to_owned).collect();
            for name in parts.iter_mut().skip(1).step_by(2) {
                *name = self.world.path(self.files, name).display().to_string();
            }
            let mut text = parts.concat().replace("{engines}", &engines);
            let admin = [("admin", self.admin)];
            for (name, address) in self.world.servers.iter().chain(&self.listeners).chain(&admin) {
                text = text.replace(&format!("{{{name}}}"), &address.to_string());
            }
            replace(&self.path(file), text);
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(matrix::programs().join("hsm-proxy"));
        command.args(arguments).arg("--config").arg(self.path("proxy.toml"));
        command
    }

    fn admin_page(&self, path: &str) -> CommandOutput {
        let url = format!("http://{}/{path}", self.admin);
        run(Command::new(tool::require("curl")).args(["--silent", "--fail", &url]))
    }

    pub(super) fn start(&self, settings: &Settings) -> Program {
        self.configure(settings);
        let _may_be_missing = fs::remove_dir_all(self.path("state"));
        let log = File::create(self.path("log")).unwrap();
        let mut program = Program::start(self.command(&["run"]).stderr(log));
        wait::eventually("the proxy is ready", || {
            let log = || fs::read_to_string(self.path("log")).unwrap();
            assert!(program.child().try_wait().unwrap().is_none(), "{}", log());
            self.admin_page("readyz").code == Some(0)
        });
        program
    }

    pub(super) fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments))
    }

    pub(super) fn status(&self) -> serde_json::Value {
        self.admin_page("status.json").json()
    }

    pub(super) fn reports_rejection(&self) -> bool {
        let status = self.status();
        let mut findings = status["findings"].as_array().unwrap().iter();
        findings.any(|it| it["kind"] == "config-behind" && it["severity"] == "critical")
    }

    /// Returns the responses of each site.
    pub(super) fn visit(&self) -> Vec<Responses> {
        (0..SITES).map(|site| visitors::visit(site, &self.listeners, &self.world.clients)).collect()
    }

    pub(super) fn visit_new_process(&self, settings: &Settings) -> Vec<Responses> {
        let _process = self.start(settings);
        self.visit()
    }

    /// Compares `explain` with real responses.
    pub(super) fn assert_explain_agrees(&self, served: &[Responses]) {
        let internal = self.listeners[2].1.to_string();
        for (site, responses) in served.iter().enumerate().take(FIRST_STREAM).skip(1).step_by(4) {
            let [host, _] = hosts(site);
            let url = format!("http://{host}/admin/");
            let options = ["explain", &url, "--listen", &internal, "--client", "127.0.1.1", "-H"];
            let text = run(&mut self.command(&[&options[..], &[ANN]].concat())).success();
            let answer = text.lines().last().unwrap().split_whitespace().nth(1).unwrap();
            let status = &responses[&format!("ann in the office, internal, {host}/admin/")].status;
            // It contacts no upstream, so it can't know their status.
            if answer.starts_with(char::is_numeric) {
                assert!(answer.starts_with(status), "{status}: {text}");
            } else {
                assert!(!["301", "401", "403"].contains(&&**status), "{status}: {text}");
            }
        }
    }
}

/// Returns the name of a file without its typing mistakes.
pub(super) fn stem(name: &str) -> &str {
    name.split('.').next().unwrap()
}

/// Returns the TLS settings of a guest, ann and bob, and adds their CA and its revocation lists.
fn clients(
    server: &CertificateDer<'static>,
    contents: &mut BTreeMap<&'static str, String>,
) -> Vec<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(server.clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder =
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let mut all = vec![builder.clone().with_no_client_auth()];
    let mut params = CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "Clients");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    contents.insert("ca", ca.pem());
    for (serial, name, list) in [(1_u64, "ann", "crl-1"), (2, "bob", "crl-2")] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.serial_number = Some(serial.into());
        let chain = vec![params.signed_by(&key, &ca).unwrap().der().clone()];
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        all.push(builder.clone().with_client_auth_cert(chain, key).unwrap());
        let revoked = rcgen::RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2120, 1, 1),
            crl_number: serial.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        contents.insert(list, params.signed_by(&ca).unwrap().pem().unwrap());
    }
    all.iter_mut().for_each(|it| it.resumption = rustls::client::Resumption::disabled());
    all.into_iter().map(Arc::new).collect()
}

/// Starts a server that answers with its name. `auth` refuses the requests without a token.
fn start_server(name: &'static str, tls: Option<Arc<ServerConfig>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // The thread ends with the test's process.
    std::thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            socket.set_nodelay(true).unwrap();
            let tls = tls.clone().map(|it| ServerConnection::new(it).unwrap());
            std::thread::spawn(move || match tls {
                Some(tls) => serve(name, StreamOwned::new(tls, socket)),
                None => serve(name, socket),
            });
        }
    });
    address
}

fn serve(name: &str, stream: impl Read + Write) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let request = Message::read_head(&mut stream)?;
        let status = if name == "auth" && request.header("x-token").is_none() { 402 } else { 200 };
        let response =
            format!("HTTP/1.1 {status} -\r\nContent-Length: {}\r\n\r\n{name}", name.len());
        stream.get_mut().write_all(response.as_bytes())?;
    }
}
