//! Sites, streams, upstream clients and CAs with ML-DSA keys in the engines.

mod both_kinds;
mod interop;
mod merkle;
mod sources;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use hsm_e2e::{CommandOutput, Installation, InstallationOptions, StandaloneProxy, wait};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::Value;

/// Engines and a proxy. A key and its chain `NAME.pem` have the same name, and a key's `kind` is an
/// ML-DSA parameter set or a curve like `p256`.
struct Fixture {
    proxy: StandaloneProxy,
    engines: Installation,
}

impl Fixture {
    fn start() -> Self {
        let engines = Installation::start(InstallationOptions::default());
        engines.initialize();
        Self { proxy: StandaloneProxy::new(&engines.path("")), engines }
    }

    fn hsm(&self, user: &str, arguments: &str) -> CommandOutput {
        self.engines.as_user(user, arguments)
    }

    fn generate(&self, user: &str, name: &str, kind: &str, usage: &str) {
        let family = if kind.starts_with('p') { "ec --curve" } else { "ml-dsa --parameter-set" };
        let generate = format!("key generate-asymmetric-pair {family} {kind}");
        self.hsm(user, &format!("{generate} --label {name} --usage {usage}")).success();
    }

    /// Creates a CA, which is a root unless it has an `issuer`.
    fn ca(&self, name: &str, kind: &str, issuer: Option<&str>) {
        self.generate("ca", name, kind, "sign");
        let issuer = issuer.map(issuer_options).unwrap_or_default();
        let init = format!("cert ca-init --key {name} --cn {name} {issuer} --out {name}.pem");
        self.hsm("ca", &init).success();
    }

    /// Creates a key and a chain for `*.example.org`.
    fn server(&self, name: &str, kind: &str, ca: &str) {
        self.generate("web", name, kind, "tls-server");
        self.certify(name, ca, "--dns *.example.org");
    }

    fn certify(&self, name: &str, ca: &str, names: &str) {
        self.hsm("web", &format!("cert csr --key {name} {names} --force --out {name}.csr"))
            .success();
        self.issue("issue", name, ca);
    }

    /// Signs `NAME.csr` with this subcommand of `hsm cert`.
    fn issue(&self, command: &str, name: &str, ca: &str) {
        let issuer = issuer_options(ca);
        self.hsm(
            "ca",
            &format!("cert {command} --csr {name}.csr {issuer} --force --out {name}.pem"),
        )
        .success();
    }

    fn pem(&self, name: &str) -> PathBuf {
        self.engines.path(&format!("{name}.pem"))
    }

    fn chain(&self, name: &str) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_file_iter(self.pem(name)).unwrap().map(Result::unwrap).collect()
    }

    fn roots(&self, names: &[&str]) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        for name in names {
            roots.add(self.chain(name).remove(0)).unwrap();
        }
        roots
    }

    /// Returns the table of the site `NAME.example.org`, which answers with its name.
    fn site(&self, name: &str, certificates: &[&str], settings: &str) -> String {
        let files: Vec<_> = certificates.iter().map(|name| self.pem(name)).collect();
        format!(
            "[[site]]\nhost = '{name}.example.org'\ncert = {files:?}\nto = 'respond:200'\n\
             body = 'page of {name}'\n{settings}\n"
        )
    }

    fn serve(&mut self, tables: &str) {
        let sockets = [0, 1].map(|replica| self.engines.socket(replica));
        let log = self.engines.path("access.log");
        let tables = format!("[log]\naccess = {log:?}\n{tables}");
        self.proxy.start(&sockets, &self.engines.path("web"), &tables);
    }

    fn address(&self) -> SocketAddr {
        self.proxy.tls
    }

    /// Waits until the access log has a line with these fields. Null matches a missing field.
    #[track_caller]
    fn await_logged(&self, fields: &Value) {
        let is_match = |line: Value| {
            fields.as_object().unwrap().iter().all(|(name, value)| line[name] == *value)
        };
        wait::eventually(&format!("the access log has {fields}"), || {
            let log = fs::read_to_string(self.engines.path("access.log")).unwrap();
            log.lines().filter_map(|line| serde_json::from_str(line).ok()).any(is_match)
        });
    }
}

fn issuer_options(ca: &str) -> String {
    format!("--issuer {ca}.pem --issuer-key {ca}")
}
