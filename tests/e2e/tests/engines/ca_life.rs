//! A CA is renewed and gets new keys, while a proxy verifies its clients.

mod break_in;
mod generated;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Installation, InstallationOptions, StandaloneProxy, tls, tool, wait};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const PAGE: &str = include_str!("../../../../docs/private-ca.md");

/// The hosts of the sites. The first has the root as its `client-ca`.
const HOSTS: [&str; 2] = ["a.example", "b.example"];

/// A cluster with a root and its list, and a proxy.
struct Deployment {
    proxy: StandaloneProxy,
    cluster: Installation,
}

impl Deployment {
    fn new(configuration: &str) -> Self {
        tool::require("openssl");
        let cluster =
            Installation::start(InstallationOptions { configuration, ..Default::default() });
        cluster.initialize();
        cluster.with_password("ca", "login").success();
        let script = "set -e
            hsm key generate-asymmetric-pair ec --curve p384 --label root
            hsm cert ca-init --key root --cn Root --out root.pem
            hsm cert crl --issuer root.pem --issuer-key root --out root.crl
            hsm cert client-request --cn ann --key-out ann.key --out ann.csr
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3000 \
              -subj /CN=www -addext subjectAltName=DNS:a.example,DNS:b.example \
              -addext basicConstraints=CA:FALSE -keyout www.key -out a.example.pem
            cp a.example.pem b.example.pem";
        cluster.shell(script).success();
        cluster.json("web", "key import --usage tls-server --label www --file www.key");
        Self { proxy: StandaloneProxy::new(&cluster.path("")), cluster }
    }

    /// Starts or reloads the proxy, with a site for each of these `client-ca` files.
    fn configure(&mut self, anchors: &[&str], lists: &[impl AsRef<str>]) {
        let Self { proxy, cluster } = self;
        let lists: Vec<_> = lists.iter().map(|name| cluster.path(name.as_ref())).collect();
        let mut sites = String::new();
        for (host, ca) in HOSTS.iter().zip(anchors) {
            let ca = cluster.path(ca);
            sites += &proxy.site(host);
            sites +=
                &format!("client-auth = 'require'\nclient-ca = {ca:?}\nclient-crl = {lists:?}\n");
        }
        let path = cluster.path("proxy.toml");
        let Ok(old) = fs::read_to_string(&path) else {
            return proxy.start(&[cluster.socket(0)], &cluster.path("web"), &sites);
        };
        let general = old.split_once("[[site]]").unwrap().0;
        fs::write(cluster.path("new.toml"), format!("{general}{sites}")).unwrap();
        cluster.shell("mv new.toml proxy.toml && hsm-proxy reload --config proxy.toml").success();
    }

    /// Returns a client that resumes its sessions. The key need not be the certificate's.
    fn client(&self, chain: &str, key: &str) -> Arc<ClientConfig> {
        let [server, chain, key] = ["a.example.pem", chain, key].map(|it| self.cluster.path(it));
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(server).unwrap()).unwrap();
        let chain = CertificateDer::pem_file_iter(chain).unwrap().map(Result::unwrap).collect();
        let key = PrivateKeyDer::from_pem_file(key).unwrap();
        let key = tls::provider().key_provider.load_private_key(key).unwrap();
        let identity = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        Arc::new(tls::client().with_root_certificates(roots).with_client_cert_resolver(identity))
    }

    fn connect(&self, client: &Arc<ClientConfig>, host: &'static str) -> Connection {
        let tls = ClientConnection::new(Arc::clone(client), host.try_into().unwrap()).unwrap();
        let socket = TcpStream::connect(self.proxy.tls).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
        Connection { stream: StreamOwned::new(tls, socket), host }
    }

    /// Returns the findings about the sites, as "SEVERITY: CAUSE".
    fn findings(&self) -> Vec<String> {
        let status: serde_json::Value = self.proxy.page("/status.json").parse().unwrap();
        let all = status["findings"].as_array().unwrap().iter();
        all.filter(|it| HOSTS.iter().any(|host| it["subject"] == *host))
            .map(|it| ["severity", "cause"].map(|field| it[field].as_str().unwrap()).join(": "))
            .collect()
    }

    /// Creates the manual's intermediate, its list, and the client certificate `old.pem`.
    fn with_intermediate() -> Self {
        let deployment = Self::new("");
        let script = "set -e
            hsm key generate-asymmetric-pair ec --curve p256 --label clients
            hsm cert ca-init --key clients --cn 'Example clients' --days 100 \
              --issuer root.pem --issuer-key root --out clients.pem
            ca='--issuer clients.pem --issuer-key clients'
            hsm cert crl $ca --out clients.crl
            hsm cert issue-client --csr ann.csr $ca --out old.pem";
        deployment.cluster.shell(script).success();
        deployment
    }
}

struct Connection {
    stream: StreamOwned<ClientConnection, TcpStream>,
    host: &'static str,
}

impl Connection {
    fn is_served(&mut self) -> bool {
        let request = format!("HEAD / HTTP/1.1\r\nhost: {}\r\n\r\n", self.host);
        let mut head = Vec::new();
        let mut result = self.stream.write_all(request.as_bytes());
        while result.is_ok() && !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            result = self.stream.read_exact(&mut byte);
            head.extend(byte);
        }
        head.starts_with(b"HTTP/1.1 200")
    }
}

fn commands(heading: &str) -> impl Iterator<Item = String> {
    page::steps(&[PAGE], heading).into_iter().map(|step| match step {
        Step::Command(line) => line.replace("/etc/hsm-proxy/", ""),
        Step::File { .. } => panic!("{step:?}"),
    })
}

#[test]
fn an_intermediate_gets_a_new_key_while_its_clients_keep_connecting() {
    let mut deployment = Deployment::with_intermediate();
    deployment.configure(&["root.pem"], &["root.crl", "clients.crl"]);
    let old = deployment.client("old.pem", "ann.key");
    let mut open = deployment.connect(&old, HOSTS[0]);
    assert!(open.is_served());
    for line in commands("## Renew a CA").chain(commands("## Replace a CA's key")) {
        if line == "hsm-proxy reload" {
            deployment.configure(&["root.pem"], &["root.crl", "clients.crl", "clients-2.crl"]);
        } else {
            deployment.cluster.shell(&line).success();
        }
        for client in [&old, &deployment.client("old.pem", "ann.key")] {
            assert!(deployment.connect(client, HOSTS[0]).is_served(), "{line}");
        }
        assert!(open.is_served(), "{line}");
    }
    let new = deployment.client("ann.pem", "ann.key");
    assert!(deployment.connect(&new, HOSTS[0]).is_served());
    assert_eq!(deployment.findings(), [""; 0]);

    // The old client presents the certificate from before the renewal.
    let first = "sed 1,/END/d old.pem | openssl x509 -noout -serial | cut -d= -f2";
    let first = deployment.cluster.shell(first).success();
    let renewed = "openssl x509 -in clients.pem -noout -serial | cut -d= -f2";
    let renewed = deployment.cluster.shell(renewed).success();
    for line in commands("### Retire the old key") {
        if line == "hsm-proxy reload" {
            deployment.configure(&["root.pem"], &["root.crl", "clients-2.crl"]);
        } else if line.contains("SERIAL") {
            for serial in [&first, &renewed] {
                deployment.cluster.shell(&line.replace("SERIAL", serial.trim())).success();
            }
        } else {
            deployment.cluster.shell(&line.replace("key delete", "key delete --yes")).success();
        }
        assert!(deployment.connect(&new, HOSTS[0]).is_served(), "{line}");
    }
    assert!(!open.is_served() && !deployment.connect(&old, HOSTS[0]).is_served());
    assert_eq!(deployment.findings(), [""; 0]);
}

#[test]
fn only_an_authenticated_client_causes_the_finding_about_a_missing_list() {
    let mut deployment = Deployment::with_intermediate();
    // The sites have equal policies, so they share a TLS configuration.
    deployment.configure(&["root.pem"; 2], &["root.crl"]);
    let [copy, owner] = ["www.key", "ann.key"].map(|key| deployment.client("old.pem", key));
    assert!(!deployment.connect(&copy, HOSTS[0]).is_served());
    assert!(!deployment.connect(&owner, HOSTS[1]).is_served());
    wait::eventually("the refusal is reported", || !deployment.findings().is_empty());
    let findings = deployment.findings();
    let cause = "client-crl has no list from \"CN=Example clients\" (key identifier ";
    assert!(
        matches!(&findings[..], [it] if it.starts_with("critical") && it.contains(cause)),
        "{findings:?}"
    );

    deployment.configure(&["clients.pem"], &["root.crl"]);
    assert!(deployment.proxy.check().success().contains(cause));
    deployment.configure(&["root.pem"; 2], &["root.crl", "clients.crl"]);
    assert_eq!(deployment.findings(), [""; 0]);
    assert!(deployment.connect(&owner, HOSTS[1]).is_served());
}

#[test]
fn the_proxy_verifies_lists_signed_with_rsa_and_ml_dsa() {
    let mut deployment = Deployment::new("");
    let script = "set -e
        hsm key generate-asymmetric-pair ml-dsa --parameter-set 87 --label pq
        hsm cert ca-init --key pq --cn CA --out pq.ca
        hsm cert crl --issuer pq.ca --issuer-key pq --out pq.crl
        hsm cert issue-client --csr ann.csr --issuer pq.ca --issuer-key pq --out pq.pem
        printf '[ca]\\ndefault_ca=x\\n[x]\\ndatabase=index\\ncrlnumber=number\\n' >ca.cnf
        : >index; echo 01 >number; echo extendedKeyUsage=clientAuth >client.ext
        for name in pkcs1 pss; do
          openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=CA -keyout ca.key -out $name.ca
          openssl x509 -req -in ann.csr -extfile client.ext -CA $name.ca -CAkey ca.key \
            -out $name.pem
          openssl ca -config ca.cnf -gencrl -md sha256 -crldays 9 -cert $name.ca -keyfile ca.key \
            $padding -out $name.crl
          padding='-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest'
        done
        cat *.ca >all.pem";
    deployment.cluster.shell(script).success();
    deployment.configure(&["all.pem"], &["pq.crl", "pkcs1.crl", "pss.crl"]);
    assert_eq!(deployment.findings(), [""; 0]);
    for chain in ["pq.pem", "pkcs1.pem", "pss.pem"] {
        let client = deployment.client(chain, "ann.key");
        assert!(deployment.connect(&client, HOSTS[0]).is_served(), "{chain}");
    }
}
