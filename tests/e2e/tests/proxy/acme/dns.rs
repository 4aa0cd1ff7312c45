//! DNS-01 with Knot: a primary that accepts signed updates, and a secondary that the CA queries.
//! They listen on port 53 in a private network namespace, so the proxy can find them from the zone.

use std::fs::File;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{
    Authority, AuthorityOptions, AuthorityTools, Load, Program, Stack, Upstream, address, run,
    tool, wait,
};
use hsm_hosts::{Host, Network};

use super::{HOST, ProxyProcess, TIMEOUT};

/// The zone to which the site's zone delegates its challenges.
const DELEGATED_ZONE: &str = "challenges.example";

/// The TSIG key, and the same in base64.
const SECRET: (&[u8], &str) = (&[0xff; 24], "////////////////////////////////");

fn start_knot(knotd: &Path, home: &Path, listen: SocketAddr, extra: &str) -> Program {
    std::fs::create_dir_all(home).unwrap();
    let ip = listen.ip();
    let port = listen.port();
    let path = home.display();
    let text = format!(
        "server:\n  rundir: {path}\n  listen: {ip}@{port}\ndatabase:\n  storage: {path}\n\
         log:\n- target: stderr\n  any: info\n\
         key:\n- id: acme.\n  algorithm: hmac-sha256\n  secret: {}\n{extra}  storage: {path}\n\
         zone:\n- domain: {HOST}\n- domain: {DELEGATED_ZONE}\n",
        SECRET.1
    );
    std::fs::write(home.join("knot.conf"), text).unwrap();
    let mut command = Command::new(knotd);
    command.arg("-c").arg(home.join("knot.conf")).stderr(File::create(home.join("log")).unwrap());
    let program = Program::start(&mut command);
    address::await_port("Knot", listen);
    program
}

/// The addresses of two name servers, and the tools and directory to run them.
struct NameServers {
    knotd: PathBuf,
    kdig: PathBuf,
    directory: PathBuf,
    primary: SocketAddr,
    secondary: SocketAddr,
}

impl NameServers {
    fn start_primary(&self) -> Program {
        let home = self.directory.join("primary");
        std::fs::create_dir(&home).unwrap();
        let alias = format!("_acme-challenge CNAME site.{DELEGATED_ZONE}.\n");
        for (zone, extra) in [(HOST, &*alias), (DELEGATED_ZONE, "")] {
            let text = format!(
                "$TTL 1\n@ SOA ns admin 1 1 1 600 1\n@ NS ns\n@ NS ns2\n\
                 ns A 127.0.0.1\nns2 A 127.0.0.2\n{extra}"
            );
            std::fs::write(home.join(format!("{zone}.zone")), text).unwrap();
        }
        let extra = format!(
            "remote:\n- id: secondary\n  address: 127.0.0.2@{}\n\
             acl:\n- id: update\n  key: acme.\n  action: update\n  update-type: [TXT]\n  \
             update-owner: name\n  update-owner-name: [site.{DELEGATED_ZONE}.]\n\
             - id: transfer\n  address: 127.0.0.1\n  action: transfer\n\
             template:\n- id: default\n  acl: [update, transfer]\n  notify: secondary\n",
            self.secondary.port()
        );
        start_knot(&self.knotd, &home, self.primary, &extra)
    }

    fn start_secondary(&self) -> Program {
        let extra = format!(
            "remote:\n- id: primary\n  address: 127.0.0.1@{}\n\
             acl:\n- id: notify\n  address: 127.0.0.1\n  action: notify\n\
             template:\n- id: default\n  acl: notify\n  master: primary\n",
            self.primary.port()
        );
        start_knot(&self.knotd, &self.directory.join("secondary"), self.secondary, &extra)
    }

    /// Returns the number of challenge records on the primary.
    fn records(&self) -> usize {
        let port = self.primary.port().to_string();
        let name = format!("site.{DELEGATED_ZONE}");
        let mut kdig = Command::new(&self.kdig);
        run(kdig.args(["+short", "@127.0.0.1", "-p", &port, "TXT", &name]))
            .success()
            .lines()
            .count()
    }
}

/// Starts a resolver for the CA, because neither pebble nor Knot follows a CNAME into another zone.
/// It rewrites each query to the CNAME's target and forwards it to `server`.
fn start_cname_resolver(server: SocketAddr) -> SocketAddr {
    let [listener, outgoing] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let address = listener.local_addr().unwrap();
    outgoing.set_read_timeout(Some(std::time::Duration::from_secs(1))).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = listener.recv_from(&mut buffer) {
            let (header, question) = buffer[..length].split_at(12);
            let challenge_name = b"\x0f_acme-challenge\x09by-itself\x07example";
            let Some(rest) = question.strip_prefix(challenge_name) else { continue };
            let query = [header, b"\x04site\x0achallenges\x07example", rest].concat();
            outgoing.send_to(&query, server).unwrap();
            if let Ok(length) = outgoing.recv(&mut buffer) {
                listener.send_to(&buffer[..length], client).unwrap();
            }
        }
    });
    address
}

fn import(stack: &Stack, directory: &Path, label: &str, secret: &[u8]) {
    let file = directory.join(label);
    std::fs::write(&file, secret).unwrap();
    let mut hsm = stack.hsm_as("web");
    hsm.args(["key", "import", "--form", "generic-secret", "--usage", "sign", "--label", label]);
    run(hsm.arg("--file").arg(&file)).success();
    std::fs::remove_file(file).unwrap();
}

#[test]
#[ignore = "needs privileged, pebble, knot, iproute2, nftables"]
fn a_wildcard_is_validated_after_dns_propagation_and_renewed_under_load() {
    let tools = AuthorityTools::find();
    let [knotd, kdig] = tool::require_all(["knotd", "kdig"]);
    tool::require_all(["ip", "nft"]);
    tool::require_privileged();
    let network = Network::create();
    let home = tempfile::tempdir().unwrap();
    let host = Host::boot(&network, 1, &home.path().join("host"));
    host.enter_network();
    let stack = Stack::start();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(home.path());
    let [primary, secondary] = [1, 2].map(|last| SocketAddr::from(([127, 0, 0, last], 53)));
    let directory = home.path().to_owned();
    let servers = NameServers { knotd, kdig, directory, primary, secondary };
    let _primary = servers.start_primary();
    let options = AuthorityOptions { lifetime: 30, bad_nonces: 5, ..proxy.options() };
    let mut authority = Authority::prepare(tools, home.path(), options);
    authority.set_resolver(start_cname_resolver(secondary));
    authority.start();
    // Pebble keeps its resolver, and the proxy's settings get this one.
    authority.set_resolver(primary);
    let root = authority.root();
    import(&stack, home.path(), "right", SECRET.0);
    import(&stack, home.path(), "wrong", &[0xfe; 24]);
    let configure = |proxy: &ProxyProcess, key: &str, name: &str, extra: &str| {
        let acme = format!(
            "{}challenge = \"dns-01\"\ndns-tsig-key = \"{key}\"\ndns-tsig-name = \"{name}\"\n\
             {extra}",
            authority.settings()
        );
        proxy.configure_with(&stack, &upstream.url(), &acme, &format!("*.{HOST}"));
    };
    for (key, name, expected) in [
        ("none", "acme", "names no key"),
        ("wrong", "acme", "BADSIG"),
        ("right", "other", "BADKEY"),
    ] {
        configure(&proxy, key, name, "dns-server = \"127.0.0.1\"\n");
        proxy.start();
        wait::until(expected, TIMEOUT, || proxy.log().contains(expected).then_some(()));
        proxy.program = None;
        std::fs::remove_dir_all(home.path().join("acme")).unwrap();
    }

    // The secondary is down, so starting the validation now would fail the order permanently.
    configure(&proxy, "right", "acme.", "");
    proxy.start();
    wait::until("both names have a record", TIMEOUT, || (servers.records() == 2).then_some(()));
    let _secondary = servers.start_secondary();
    proxy.await_served(&root);
    let first = proxy.certificate().unwrap();
    assert_eq!(servers.records(), 0);

    let load = Load::paced(proxy.tls, "any.by-itself.example", &root);
    wait::until("the certificate is renewed", TIMEOUT, || {
        load.await_progress();
        proxy.certificate().filter(|current| *current != first)
    });
    load.await_requests(500);
    load.end();
    assert!(!proxy.log().contains("could not validate"), "{}", proxy.log());
}
