//! Streams between real clients and servers, by the recipes of `docs/streams.md`.

mod postgres;
mod promotion;
mod proxy_header;
mod reconnect;
mod revocation;

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::{Program, ProxyProcess, address, binary, run, tool, wait};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConnection, RootCertStore};
use toml::Table;

use crate::testbed::{Testbed, read_page};

#[test]
#[ignore = "needs mosquitto, redis, slapd"]
fn redis_mosquitto_and_slapd_work_by_their_recipes() {
    // These clients have no option to override name resolution.
    let testbed = Testbed::with_names("DNS:localhost,DNS:*.example.org,IP:127.0.0.1");
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let [redis, mqtt, ldap] = [(); 3].map(|()| address::free::<2>());
    let recipes = [("Redis", redis), ("MQTT", mqtt), ("LDAP", ldap)]
        .map(|(name, [listen, to])| recipe(&testbed, name, listen, &format!("tcp://{to}")));
    let _proxy = start_proxy(&testbed, directory, &recipes.concat());
    stores_a_value(&testbed.certificate, directory, redis);
    delivers_a_message(&testbed.certificate, directory, mqtt);
    finds_an_entry(&testbed.certificate, directory, ldap);
}

#[test]
fn each_recipe_refuses_a_client_outside_its_network() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let headings = ["Redis", "MQTT", "LDAP", "PostgreSQL", "A primary with replicas"];
    assert_eq!(read_page("streams.md").matches("[[stream]]").count(), headings.len());
    let server = listen();
    let to = format!("tcp://{}", server.local_addr().unwrap());
    let addresses = address::free::<5>();
    let mut tables = String::new();
    for (heading, address) in headings.into_iter().zip(addresses) {
        let mut recipe: Table = recipe(&testbed, heading, address, &to).parse().unwrap();
        // Its servers are not on this machine.
        recipe.remove("upstream");
        tables += &recipe.to_string();
    }
    let _proxy = start_proxy(&testbed, directory.path(), &tables);
    for (heading, address) in headings.into_iter().zip(addresses) {
        let handshake = |source: &str| {
            let mut client = Command::new(tool::require("openssl"));
            client.args(["s_client", "-noservername", "-bind", source]);
            client.args(["-connect", &address.to_string()]).stdin(Stdio::null());
            if matches!(heading, "PostgreSQL" | "A primary with replicas") {
                client.args(["-alpn", "postgresql"]);
            }
            run(&mut client)
        };
        let outsider = handshake("127.0.0.2:0");
        assert!(outsider.stderr.contains("access denied"), "{heading}: {outsider:?}");
        assert!(server.accept().is_err(), "{heading}");
        handshake("127.0.0.1:0");
        accept(&server);
    }
}

#[test]
fn check_reports_a_server_that_requires_a_client_certificate_and_a_closed_health_port() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let [back, closed] = address::free();
    let tables = format!(
        "[[stream]]\nlisten = ['{back}']\nhost = 'b.example.org'\ncert = 'CERT'\n\
         client-auth = 'require'\nclient-ca = 'CERT'\nto = 'tcp://SHARED'\n\
         [[stream]]\nlisten = ['SHARED']\nhost = 'a.example.org'\ncert = 'CERT'\nto = 'back'\n\
         [[upstream]]\nname = 'back'\nservers = ['tls://{back}']\ntls-ca = 'CERT'\n\
         tls-name = 'b.example.org'\nhealth-check = 'tcp'\nhealth-port = {}\n",
        closed.port()
    );
    let proxy = start_proxy(&testbed, directory.path(), &tables);
    let mut check = Command::new(binary("hsm-proxy"));
    let report = run(check.args(["check", "--config"]).arg(&proxy.file)).stdout;
    assert!(report.contains("CertificateRequired"), "{report}");
    let warning = format!("(health-port {}) can't be reached", closed.port());
    assert!(report.contains(&warning), "{report}");
}

#[test]
fn clients_without_close_notify_do_not_get_an_openssl_server_ejected() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let [back, front] = address::free();
    let mut server = Command::new(tool::require("openssl"));
    server.args(["s_server", "-quiet", "-accept", &back.to_string(), "-cert"]);
    server.arg(&testbed.certificate).arg("-key").arg(&testbed.key).stdin(Stdio::piped());
    let _server = Program::start(&mut server);
    address::await_port("openssl", back);
    let log = directory.path().join("access.log");
    let tables = format!(
        "[log]\naccess = {log:?}\n\
         [[stream]]\nlisten = ['{front}']\nhost = 'example.org'\ncert = 'CERT'\nto = 'back'\n\
         [[upstream]]\nname = 'back'\nservers = ['tls://{back}']\ntls-ca = 'CERT'\n\
         tls-name = 'example.org'\n"
    );
    let _proxy = start_proxy(&testbed, directory.path(), &tables);
    let config = hsm_e2e::tls::client().with_root_certificates(roots(&testbed));
    let name = "example.org".try_into().unwrap();
    let mut tls = ClientConnection::new(config.with_no_client_auth().into(), name).unwrap();
    tls.complete_io(&mut TcpStream::connect(front).unwrap()).unwrap();
    let line = wait::until("the stream is logged", wait::DEFAULT_TIMEOUT, || {
        let text = std::fs::read_to_string(&log).ok()?;
        text.lines().find(|line| line.contains("ended-by")).map(str::to_owned)
    });
    assert!(line.contains(r#""result":"ok""#) && line.contains(r#"-by":"client""#), "{line}");
}

fn stores_a_value(ca: &Path, directory: &Path, [listen, to]: [SocketAddr; 2]) {
    let [server, client] = tool::require_all(["redis-server", "redis-cli"]);
    let mut server = Command::new(server);
    server.args(["--bind", "127.0.0.1", "--save", "", "--port", &to.port().to_string()]);
    let _server = Program::start(server.current_dir(directory).stdout(Stdio::null()));
    address::await_port("Redis", to);
    let redis = |arguments: &[&str]| {
        let mut client = Command::new(&client);
        client.args(["--tls", "--sni", "redis.example.org", "--cacert"]).arg(ca);
        run(client.args(["-p", &listen.port().to_string()]).args(arguments)).success()
    };
    // Several TLS records.
    let value = "0123456789".repeat(10_000);
    assert_eq!(redis(&["set", "key", &value]), "OK\n");
    assert!(redis(&["get", "key"]).trim() == value);
}

fn delivers_a_message(ca: &Path, directory: &Path, [listen, to]: [SocketAddr; 2]) {
    let [server, publish, subscribe] =
        tool::require_all(["mosquitto", "mosquitto_pub", "mosquitto_sub"]);
    let file = directory.join("mosquitto.conf");
    let text = format!("listener {} 127.0.0.1\nallow_anonymous true\n", to.port());
    std::fs::write(&file, text).unwrap();
    let _server = Program::start(Command::new(server).arg("-c").arg(file));
    address::await_port("Mosquitto", to);
    let client = |program: &Path| {
        let mut client = Command::new(program);
        client.args(["-h", "127.0.0.1", "-p", &listen.port().to_string(), "-t", "topic"]);
        client.args(["-q", "1", "--cafile"]).arg(ca);
        client
    };
    // The retained message shows when the subscription is in effect.
    run(client(&publish).args(["--retain", "-m", "first"])).success();
    let mut subscriber = client(&subscribe);
    subscriber.args(["--tls-alpn", "mqtt", "-C", "2", "-W", "90"]).stdout(Stdio::piped());
    let mut subscriber = Program::start(&mut subscriber);
    let mut messages = BufReader::new(subscriber.child().stdout.take().unwrap()).lines();
    assert_eq!(messages.next().unwrap().unwrap(), "first");
    run(client(&publish).args(["-m", "second"])).success();
    assert_eq!(messages.next().unwrap().unwrap(), "second");
}

fn finds_an_entry(ca: &Path, directory: &Path, [listen, to]: [SocketAddr; 2]) {
    let [server, client] = tool::require_all(["slapd", "ldapsearch"]);
    let file = directory.join("slapd.conf");
    std::fs::write(&file, "include /etc/ldap/schema/core.schema\n").unwrap();
    // With `pldap`, slapd refuses a connection without a valid PROXY header.
    let mut server = Command::new(server);
    server.args(["-d", "none", "-h", &format!("pldap://{to}"), "-f"]).arg(file);
    let _server = Program::start(&mut server);
    address::await_port("slapd", to);
    let mut client = Command::new(client);
    client.env("LDAPTLS_CACERT", ca).env("LDAPTLS_REQCERT", "demand");
    client.args(["-xLLL", "-H", &format!("ldaps://{listen}"), "-s", "base", "-b", ""]);
    let entry = run(client.arg("supportedLDAPVersion")).success();
    assert_eq!(entry.trim(), "dn:\nsupportedLDAPVersion: 3");
}

/// Returns the stream below a heading of the manual, with this address, upstream and certificate.
/// 127.0.0.1 takes the place of the clients' network.
fn recipe(testbed: &Testbed, heading: &str, listen: SocketAddr, to: &str) -> String {
    let page = read_page("streams.md");
    let (_, section) = page.split_once(&format!("# {heading}\n")).unwrap();
    let block = section.split("```").nth(1).unwrap().strip_prefix("toml").unwrap();
    let mut tables: Table = block.replace("203.0.113.0/24", "127.0.0.1").parse().unwrap();
    let stream = &mut tables["stream"][0];
    stream["listen"] = vec![listen.to_string()].into();
    stream["cert"] = testbed.certificate.to_str().unwrap().into();
    stream["to"] = to.into();
    tables.to_string()
}

/// Starts a proxy with a site `localhost` and these tables, in which `SHARED` is the site's address
/// and `CERT` the testbed's certificate. Nothing times out on a loaded machine.
fn start_proxy(testbed: &Testbed, directory: &Path, tables: &str) -> ProxyProcess {
    let proxy =
        ProxyProcess::start_with(&testbed.stack, directory, "respond:200", |default, address| {
            let timeouts = "[timeouts]\nsign = '4m'\nhandshake = '1h'\nupstream-connect = '60s'\n";
            let tables = tables.replace("SHARED", &address.to_string());
            default + timeouts + &tables.replace("CERT", testbed.certificate.to_str().unwrap())
        });
    // The proxy also starts if the engines are slow to log it in.
    let mut curl = testbed.stack.curl(&tool::require("curl"));
    curl.arg(format!("https://localhost:{}/", proxy.address.port()));
    wait::eventually("the proxy signs", || run(&mut curl).code == Some(0));
    proxy
}

/// Returns the socket of a mock server, for [`accept`].
fn listen() -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

fn accept(listener: &TcpListener) -> TcpStream {
    let (server, _) = wait::until("a connection", wait::DEFAULT_TIMEOUT, || listener.accept().ok());
    server.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
    server
}

fn roots(testbed: &Testbed) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&testbed.certificate).unwrap()).unwrap();
    roots
}
