//! Streams: TLS termination for TCP services, and the listeners that they share with sites.

mod ends;

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;

use hsm_proxy::Config;
use rustls::{AlertDescription, HandshakeKind};

use crate::access_log::lines;
use crate::support::{
    Client, ClientCa, Connection, Signing, TEST_TIMEOUT, TestProxy, get, request,
};

const A: &str = "a.example";
const B: &str = "b.example";

/// With an IP address instead of a name, the client sends no SNI.
const NO_SNI: &str = "192.0.2.1";

/// Returns a configuration that begins inside `[proxy]`. Its first listener is `127.0.0.1:0`.
fn config(tables: &str) -> Config {
    let proxy = "[proxy]\nlisten = ['127.0.0.1:0']\nadmin-listen = '127.0.0.1:0'\nworkers = 1\n";
    Config::parse(&format!("{proxy}{tables}")).unwrap()
}

fn start(tables: &str) -> TestProxy {
    TestProxy::start(config(tables), Signing::Immediate)
}

/// Returns a stream on `127.0.0.{listener}`.
fn stream(listener: u8, host: &str, to: &str, keys: &str) -> String {
    format!(
        "[[stream]]\nlisten = ['127.0.0.{listener}:0']\nhost = '{host}'\ncert = 'p256'\n\
         to = '{to}'\n{keys}\n"
    )
}

/// Returns a site that answers with its host.
fn site(host: &str, keys: &str) -> String {
    format!(
        "[[site]]\nhost = '{host}'\ncert = 'p256'\nto = 'respond:200'\nbody = '{host}'\n{keys}\n"
    )
}

/// Returns a client for the listener on `127.0.0.{listener}`.
fn client(proxy: &TestProxy, listener: u8) -> Client {
    Client::new(proxy).without_verification().at(address(proxy, listener))
}

fn address(proxy: &TestProxy, listener: u8) -> SocketAddr {
    let ip = std::net::Ipv4Addr::new(127, 0, 0, listener);
    *proxy.addresses.iter().find(|address| address.ip() == ip).unwrap()
}

/// A server whose connections the test accepts itself.
struct Server(TcpListener);

impl Server {
    fn new() -> Self {
        Self::at(1, 0)
    }

    /// Listens on `127.0.0.{host}`.
    fn at(host: u8, port: u16) -> Self {
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, host], port))).unwrap();
        socket2::SockRef::from(&listener).set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        Self(listener)
    }

    fn url(&self) -> String {
        format!("tcp://{}", self.0.local_addr().unwrap())
    }

    fn accept(&self) -> TcpStream {
        let stream = self.0.accept().unwrap().0;
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream
    }

    /// Connects a client, checks that it gets this server's greeting, and returns both ends.
    fn connect(&self, client: &Client, name: &str) -> (Connection, TcpStream) {
        let mut connection = client.connect(name).unwrap();
        let mut accepted = self.accept();
        transfer(&mut accepted, connection.stream(), b"* OK");
        (connection, accepted)
    }
}

fn transfer(from: &mut impl Write, to: &mut impl Read, bytes: &[u8]) {
    from.write_all(bytes).unwrap();
    from.flush().unwrap();
    let mut received = vec![0; bytes.len()];
    to.read_exact(&mut received).unwrap();
    assert_eq!(received, bytes);
}

/// Returns the alert with which the handshake was refused.
fn alert(connected: io::Result<Connection>) -> AlertDescription {
    let error = connected.and_then(|mut it| it.stream().read(&mut [0])).unwrap_err();
    match error.downcast::<rustls::Error>() {
        Ok(rustls::Error::AlertReceived(alert)) => alert,
        other => panic!("{other:?}"),
    }
}

fn await_result(proxy: &TestProxy, result: &str, count: usize) {
    proxy.wait_for_metric(&format!(
        "hsm_proxy_stream_connections_total{{stream=\"a.example:0\",result=\"{result}\"}} {count}\n"
    ));
}

#[test]
fn listener_and_server_name_select_the_site_or_stream() {
    let [exact, wildcard, own, default, other] = [(); 5].map(|()| Server::new());
    let proxy = start(
        &[
            site(A, ""),
            site("*.sites.example", ""),
            site("site.streams.example", ""),
            stream(1, "stream.sites.example", &exact.url(), ""),
            stream(1, "*.streams.example", &wildcard.url(), ""),
            stream(2, A, &own.url(), ""),
            stream(3, A, &other.url(), ""),
            stream(3, B, &default.url(), "default = true"),
        ]
        .concat(),
    );
    let shared = client(&proxy, 1);
    for (name, site) in [(A, A), ("x.sites.example", "*.sites.example")] {
        assert!(get(&mut shared.connect(name).unwrap(), name).ends_with(site));
    }
    let name = "site.streams.example";
    assert!(get(&mut shared.connect(name).unwrap(), name).ends_with(name));
    let (connection, _) = exact.connect(&shared, "stream.sites.example");
    assert_eq!(connection.certificate(), proxy.certificate("stream.sites.example"));
    wildcard.connect(&shared, "x.streams.example");
    let coalesced = get(&mut shared.connect("x.sites.example").unwrap(), "stream.sites.example");
    assert!(coalesced.starts_with("HTTP/1.1 421"), "{coalesced}");
    assert_eq!(alert(shared.connect(NO_SNI)), AlertDescription::MissingExtension);

    own.connect(&client(&proxy, 2), A);
    own.connect(&client(&proxy, 2), NO_SNI);
    for name in ["x.sites.example", "x.streams.example", B] {
        assert_eq!(alert(client(&proxy, 2).connect(name)), AlertDescription::UnrecognisedName);
    }

    other.connect(&client(&proxy, 3), A);
    for name in [B, NO_SNI, "x.sites.example"] {
        default.connect(&client(&proxy, 3), name);
    }
    assert!(proxy.admin("/readyz").starts_with("HTTP/1.1 200"));
}

#[test]
fn a_site_is_served_only_on_its_listeners() {
    let text = "[proxy]\nlisten = ['127.0.0.1:0', '127.0.0.2:0']\nadmin-listen = '127.0.0.1:0'\n\
                redirect-listen = ['127.0.0.3:0']\nhttp3 = true\n"
        .to_owned()
        + &site(A, "")
        + &site(B, "");
    let proxy = TestProxy::start(Config::parse(&text).unwrap(), Signing::Immediate);
    let mut config = proxy.config();
    // With the same certificate, the sites could share connections.
    config.sites[1].cert = config.sites[0].cert.clone();
    let mut open = client(&proxy, 1).connect(B).unwrap();
    config.sites[1].listen = vec!["127.0.0.2:0".parse().unwrap()];
    proxy.reload(&config).unwrap();
    assert!(
        !open.stream().read(&mut [0]).is_ok_and(|length| length > 0),
        "the reload closes a connection to the site on another listener"
    );

    for name in [A, B] {
        assert!(get(&mut client(&proxy, 2).connect(name).unwrap(), name).ends_with(name));
    }
    assert_eq!(alert(client(&proxy, 1).connect(B)), AlertDescription::UnrecognisedName);
    assert!(get(&mut client(&proxy, 1).connect(A).unwrap(), B).starts_with("HTTP/1.1 421"));
    for (host, status) in [(A, "301"), (B, "421")] {
        let mut plain = TcpStream::connect(address(&proxy, 3)).unwrap();
        write!(plain, "GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").unwrap();
        let response = io::read_to_string(plain).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        assert!(client(&proxy, 1).over_quic().connect(B).await.is_err());
        assert!(client(&proxy, 2).over_quic().connect(B).await.is_ok());
    });
}

#[test]
fn http_clients_are_refused_unless_alpn_lists_their_protocol() {
    let server = Server::new();
    let proxy = start(
        &(stream(1, A, &server.url(), "") + &stream(1, B, &server.url(), "alpn = ['mqtt', 'h2']")),
    );
    for (name, offer) in [
        (A, &["h2", "http/1.1"][..]),
        (A, &["http/1.1"]),
        (A, &["\n\n", "h2"]),
        (B, &["http/1.1"]),
        (B, &["imap"]),
    ] {
        let refused = client(&proxy, 1).alpn(offer).connect(name);
        assert_eq!(alert(refused), AlertDescription::NoApplicationProtocol, "{name} {offer:?}");
    }
    assert_eq!(proxy.signatures(), 0);
    for (name, offer, selected) in [
        (A, &[][..], None),
        (A, &["imap"], None),
        (B, &[], None),
        (B, &["h2", "mqtt"], Some("mqtt")),
        (B, &["h2"], Some("h2")),
    ] {
        let (connection, _) = server.connect(&client(&proxy, 1).alpn(offer), name);
        assert_eq!(connection.tls().alpn_protocol(), selected.map(str::as_bytes));
    }
}

#[test]
fn a_ticket_resumes_only_on_its_own_stream() {
    let server = Server::new();
    let streams = [2, 3].map(|listener| stream(listener, A, &server.url(), ""));
    let proxy = start(&(site(A, "") + &streams.concat()));
    for version in rustls::ALL_VERSIONS {
        let mut client = client(&proxy, 2).versions(&[version]);
        for (listener, resumes) in [(2, false), (2, true), (3, false), (1, false), (3, false)] {
            client = client.at(address(&proxy, listener));
            let mut connection = client.connect(A).unwrap();
            if listener == 1 {
                get(&mut connection, A);
            } else {
                transfer(&mut server.accept(), connection.stream(), b"* OK");
            }
            let is_resumed = connection.tls().handshake_kind() == Some(HandshakeKind::Resumed);
            assert_eq!(is_resumed, resumes, "{version:?} {listener}");
        }
    }
}

#[test]
fn address_lists_and_client_certificates_apply() {
    let server = Server::new();
    let ca = ClientCa::new();
    let keys = format!(
        "client-auth = 'require'\nclient-ca = '{}'\nclient-names = ['ann']\nmin-tls = '1.3'\n\
         allow = ['127.0.0.0/8']",
        ca.file().display()
    );
    let denied = stream(1, A, &server.url(), "deny = ['127.0.0.0/8']");
    let proxy = start(&(denied + &stream(1, B, &server.url(), &keys)));
    assert_eq!(alert(client(&proxy, 1).connect(A)), AlertDescription::AccessDenied);
    assert_eq!(proxy.signatures(), 0);
    await_result(&proxy, "denied", 1);
    let ann = || client(&proxy, 1).with_certificate(&ca.issue("ann", 1));
    alert(client(&proxy, 1).connect(B));
    alert(client(&proxy, 1).with_certificate(&ca.issue("bob", 2)).connect(B));
    alert(ann().versions(&[&rustls::version::TLS12]).connect(B));
    // The greeting would go to a refused client if one had reached the server.
    server.connect(&ann(), B);
}

#[test]
fn servers_take_turns_and_replace_those_that_are_down_or_full() {
    let [one, two] = [(); 2].map(|()| Server::new());
    let down = format!("tcp://{}", hsm_hosts::address::free::<1>()[0]);
    let upstream = format!(
        "[[upstream]]\nname = 'u'\nbalance = 'round-robin'\nmax-connections = 2\n\
         servers = ['{}', '{}', '{down}']\n",
        one.url(),
        two.url()
    );
    let proxy = start(&(upstream + &stream(1, A, "u", "")));
    let client = client(&proxy, 1);
    let mut open = vec![one.connect(&client, A), two.connect(&client, A)];
    let more = [(); 2].map(|()| client.connect(A).unwrap());
    let accepted = [&one, &two].map(Server::accept);
    let refused = client.connect(A).unwrap().stream().read(&mut [0]);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionReset);
    await_result(&proxy, "unreachable", 1);
    drop(open.pop());
    await_result(&proxy, "ok", 1);
    two.connect(&client, A);
    drop((more, accepted));
}

#[test]
fn a_health_check_takes_a_server_out() {
    let down = format!("tcp://{}", hsm_hosts::address::free::<1>()[0]);
    let upstream = format!(
        "[[upstream]]\nname = 'u'\nservers = ['{down}']\nhealth-check = 'tcp'\nhealth-fall = 1\n"
    );
    let proxy = start(&(upstream + &stream(1, A, "u", "")));
    proxy.wait_for_metric(&format!("hsm_proxy_upstream_up{{upstream=\"u\",server=\"{down}\"}} 0"));
}

#[test]
fn clients_wait_for_the_first_check_of_another_port_and_reach_no_replica_or_backup() {
    for scheme in ["tcp", "http"] {
        let [health] = hsm_hosts::address::free();
        let agents = [1, 2, 3, 4].map(|host| Server::at(host, health.port()));
        let servers = [1, 2, 3, 4].map(|host| Server::at(host, 0));
        let urls = servers.each_ref().map(|it| it.url().replace("tcp", scheme));
        let front = match scheme {
            "tcp" => stream(1, A, "u", ""),
            _ => format!("[[site]]\nhost = '{A}'\ncert = 'p256'\nto = 'u'\n"),
        };
        let proxy = start(&format!(
            "[timeouts]\nupstream-connect = '1m'\n\
             [[upstream]]\nname = 'u'\nservers = {urls:?}\nbackup = ['{}']\n\
             balance = 'round-robin'\nhealth-check = 'http:/primary'\nhealth-port = {}\n\
             health-interval = '1h'\nhealth-timeout = '1m'\n{front}",
            urls[1],
            health.port()
        ));
        let answer = |index: usize, status: u16| {
            let mut check = agents[index].accept();
            check.read_exact(&mut [0]).unwrap();
            write!(check, "HTTP/1.1 {status} Role\r\nContent-Length: 0\r\n\r\n").unwrap();
            check
        };
        // A replica and the backup answer first. The last server never does.
        let _checks = [answer(0, 503), answer(1, 200)];
        proxy.wait_for_metric(&format!("_up{{upstream=\"u\",server=\"{}\"}} 1", urls[1]));
        let waiting = [(); 4].map(|()| {
            let mut connection = client(&proxy, 1).connect(A).unwrap();
            write!(connection.stream(), "GET / HTTP/1.1\r\nHost: {A}\r\n\r\n").unwrap();
            connection
        });
        let _check = answer(2, 200);
        let _accepted = waiting.each_ref().map(|_| servers[2].accept());
    }
}

#[test]
fn a_backup_is_used_only_while_the_other_port_of_the_primary_is_down() {
    let primary = Server::new();
    let backup = Server::at(2, 0);
    let [health] = hsm_hosts::address::free();
    let agent = |host| Server::at(host, health.port());
    let (primary_agent, _backup_agent) = (agent(1), agent(2));
    let [primary_url, backup_url] = [&primary, &backup].map(Server::url);
    let upstream = format!(
        "[[upstream]]\nname = 'u'\nservers = ['{backup_url}', '{primary_url}']\n\
         backup = ['{backup_url}']\nhealth-check = 'tcp'\nhealth-port = {}\nhealth-fall = 1\n\
         health-interval = '200ms'\nclose-streams-when-down = true\n",
        health.port()
    );
    let proxy = start(&(upstream + &stream(1, A, "u", "")));
    let client = client(&proxy, 1);
    let open = [(); 4].map(|()| primary.connect(&client, A));
    // Open streams must still hear from the check that replaces the old one.
    let mut config = proxy.config();
    config.upstreams[0].health_rise = 1;
    proxy.reload(&config).unwrap();

    drop(primary_agent);
    for (mut connection, _accepted) in open {
        let closed = connection.stream().read(&mut [0]);
        assert_eq!(closed.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
    let (mut connection, mut accepted) = backup.connect(&client, A);
    let _primary_agent = agent(1);
    proxy.wait_for_metric(&format!("_up{{upstream=\"u\",server=\"{primary_url}\"}} 1"));
    primary.connect(&client, A);
    transfer(connection.stream(), &mut accepted, b"still open");
}

#[test]
fn a_server_that_refuses_the_proxys_handshake_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let [ca, log] = ["ca", "log"].map(|name| directory.path().join(name));
    let clients = ClientCa::new();
    let keys = format!("client-auth = 'require'\nclient-ca = {:?}", clients.file());
    let backend = start(&stream(1, B, "tcp://127.0.0.1:1", &keys));
    std::fs::copy(&backend.config().sites[0].cert.files()[0], &ca).unwrap();
    let url = format!("tls://{}", backend.address());
    let front = |keys: &str| {
        let tables = format!(
            "[log]\naccess = {log:?}\n[[upstream]]\nname = 'u'\nservers = ['{url}']\n\
             tls-ca = {ca:?}\ntls-name = '{B}'\n{keys}\n"
        );
        start(&(tables + &stream(1, A, "u", "")))
    };
    let down = format!("hsm_proxy_upstream_up{{upstream=\"u\",server=\"{url}\"}} 0");

    let unchecked = front("max-failures = 2");
    for _ in 0..2 {
        client(&unchecked, 1).connect(A).unwrap().stream().read(&mut [0]).unwrap_err();
    }
    await_result(&unchecked, "unreachable", 2);
    unchecked.wait_for_metric(&down);
    let line = lines(&log, 2).remove(0);
    let ending = r#""ended-by":"server","reason":"received fatal alert: CertificateRequired""#;
    assert!(line.contains(ending), "{line}");
    front("health-check = 'tcp'\nhealth-fall = 1").wait_for_metric(&down);
}

#[test]
fn the_log_names_the_client_and_the_side_that_ended_its_stream() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let server = Server::new();
    let ca = ClientCa::new();
    let keys = format!("client-auth = 'require'\nclient-ca = {:?}", ca.file());
    let proxy =
        start(&(format!("[log]\naccess = {log:?}\n") + &stream(1, A, &server.url(), &keys)));
    let ann = client(&proxy, 1).with_certificate(&ca.issue("ann", 7));

    let (connection, mut accepted) = server.connect(&ann, A);
    drop(connection);
    assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
    drop(accepted);
    await_result(&proxy, "ok", 1);
    let (mut connection, _) = server.connect(&ann, A);
    assert_eq!(request(&mut connection, ""), "");
    drop(connection);
    let ann = r#""client-subject":"CN=ann","client-serial":"07""#;
    let expected = [
        format!(
            r#""resumed":false,{ann},"ended-by":"client","reason":"closed without close_notify""#
        ),
        format!(r#""resumed":true,{ann},"ended-by":"server","reason":"closed""#),
    ];
    for (line, expected) in lines(&log, 2).iter().zip(expected) {
        assert!(line.contains(&expected), "{line}");
    }
}

#[test]
fn servers_may_use_tls_a_unix_socket_and_the_proxy_protocol() {
    let directory = tempfile::tempdir().unwrap();
    let [socket, ca, log] = ["socket", "ca", "log"].map(|name| directory.path().join(name));
    let server = UnixListener::bind(&socket).unwrap();
    let to = format!("unix:{}", socket.display());
    let keys = "alpn = ['mqtt']\nproxy-protocol = 'v2'";
    let backend = start(&stream(1, B, &to, keys));
    std::fs::copy(&backend.config().sites[0].cert.files()[0], &ca).unwrap();
    let url = format!("tls://{}", backend.address());
    let tables = format!(
        "[log]\naccess = '{}'\n[[upstream]]\nname = 'u'\nservers = ['{url}']\ntls-ca = '{}'\n\
         tls-name = '{B}'\n",
        log.display(),
        ca.display()
    );
    let front = start(&(tables + &stream(1, A, "u", "alpn = ['mqtt']")));

    let mut connection = client(&front, 1).alpn(&["mqtt"]).connect(A).unwrap();
    let (mut accepted, _) = server.accept().unwrap();
    let mut head = [0; 16];
    accepted.read_exact(&mut head).unwrap();
    let mut header = vec![0; u16::from_be_bytes([head[14], head[15]]).into()];
    accepted.read_exact(&mut header).unwrap();
    assert!(header[12..].starts_with(b"\x01\0\x04mqtt\x02\0\x09b.example"), "{header:?}");
    transfer(connection.stream(), &mut accepted, b"ping");
    front.wait_for_metric("hsm_proxy_stream_connections{stream=\"a.example:0\"} 1\n");
    let status = front.admin("/status.json");
    assert!(status.contains("\"requests\":1,\"open-connections\":1"), "{status}");
    accepted.write_all(b"bye").unwrap();
    drop(accepted);
    assert_eq!(request(&mut connection, ""), "bye");
    ends::close(&mut connection);
    await_result(&front, "ok", 1);
    front.wait_for_metric("bytes_total{stream=\"a.example:0\",direction=\"received\"} 4\n");
    let line = lines(&log, 1).remove(0);
    let fields = r#""stream":"a.example:0","sni":"a.example","result":"ok","received":4,"bytes":3"#;
    assert!(line.contains(fields) && line.contains(&url), "{line}");
}

#[test]
fn a_reload_changes_new_connections_and_closes_none() {
    let [old, new] = [(); 2].map(|()| Server::new());
    let proxy = start(&(site(A, "") + &stream(2, A, &old.url(), "")));
    let (mut first, mut first_server) = old.connect(&client(&proxy, 2), A);

    let mut config = proxy.config();
    config.sites[1].to = new.url().parse().unwrap();
    config.timeouts.idle *= 2;
    proxy.reload(&config).unwrap();
    let (mut second, mut second_server) = new.connect(&client(&proxy, 2), A);

    config.sites[1].listen = config.proxy.listen.clone();
    config.sites.remove(0);
    proxy.reload(&config).unwrap();
    new.connect(&client(&proxy, 1), A);
    assert!(TcpStream::connect(address(&proxy, 2)).is_err());

    proxy.wait_for_metric("hsm_proxy_generations 1\n");
    for (client, server) in [(&mut first, &mut first_server), (&mut second, &mut second_server)] {
        transfer(client.stream(), server, b"ping");
        transfer(server, client.stream(), b"pong");
    }
}

#[test]
fn no_other_site_serves_the_name_of_another_listeners_site() {
    let head = "[proxy]\nlisten = ['127.0.0.1:0', '127.0.0.2:0']\nadmin-listen = '127.0.0.1:0'\n\
                [tls]\ndefault-site = 'default.test'\n";
    let private = "listen = ['127.0.0.2:0']";
    let sites = [
        site("default.test", ""),
        site("*.example", ""),
        site(A, private),
        site("a.test", private),
    ];
    let config = Config::parse(&(head.to_owned() + &sites.concat())).unwrap();
    let proxy = TestProxy::start(config, Signing::Immediate);
    let send = |listener, sni, host| get(&mut client(&proxy, listener).connect(sni).unwrap(), host);
    for (sni, host) in [(A, A), (B, A), (B, "A.example."), ("a.test", "a.test"), (NO_SNI, "a.test")]
    {
        let response = send(1, sni, host);
        assert!(response.starts_with("HTTP/1.1 421"), "{sni} {host}: {response}");
    }
    for (listener, host, site) in [(1, B, "*.example"), (1, "b.test", "default.test"), (2, A, A)] {
        assert!(send(listener, host, host).ends_with(site), "{host}");
    }
}

#[test]
fn sites_without_tls_displace_no_stream() {
    let server = Server::new();
    let plain = |host| format!("[[site]]\nhost = '{host}'\nplain = 'serve'\nto = 'respond:200'\n");
    let head = format!("plain-listen = ['127.0.0.2:0']\n[tls]\ndefault-site = '{A}'\n");
    let sites = head + &plain(A) + &plain("*");
    for (host, keys, names) in [
        ("*.example", "", [A, NO_SNI]),
        (A, "", [A, NO_SNI]),
        (B, "default = true", [A, "other.test"]),
    ] {
        let proxy = start(&(sites.clone() + &stream(1, host, &server.url(), keys)));
        for name in names {
            server.connect(&client(&proxy, 1), name);
        }
    }
}

#[test]
fn cancel_requests_are_limited() {
    const CANCEL_REQUEST: &[u8] = b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\x30\x39key!";
    let directory = tempfile::tempdir().unwrap();
    let to = format!("unix:{}", directory.path().join("missing").display());
    let proxy = start(&stream(1, A, &to, "protocol = 'postgresql'"));
    let count = |result: &str| -> usize {
        let series = format!("_total{{stream=\"a.example:0\",result=\"{result}\"}} ");
        let metrics = proxy.metrics();
        metrics.split_once(&series).unwrap().1.lines().next().unwrap().parse().unwrap()
    };
    let mut sent = 0;
    while count("limited") == 0 {
        assert!(sent < 3000, "no request was refused");
        // Requests that arrive together exceed the rate on a slow machine, too.
        let clients = [(); 120].map(|()| TcpStream::connect(proxy.address()).unwrap());
        clients.iter().try_for_each(|mut client| client.write_all(CANCEL_REQUEST)).unwrap();
        for mut client in clients {
            client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
            sent += 1;
        }
    }
    let forwarded = sent - count("limited");
    assert!(forwarded >= 100, "{forwarded}");
    await_result(&proxy, "unreachable", forwarded);
}

#[test]
fn an_upstream_with_tls_needs_its_own_proxy_protocol() {
    const HEADER: &str = "proxy-protocol = 'v2'\n";
    let parse = |server: &str, keys: &str| {
        let upstream = format!("[[upstream]]\nname = 'u'\nservers = ['{server}']\n{keys}");
        Config::parse(&(upstream + &stream(1, A, "u", HEADER)))
    };
    let error = parse("tls://127.0.0.1:1", "").unwrap_err().to_string();
    assert!(error.contains("set proxy-protocol in that [[upstream]]"), "{error}");
    parse("tls://127.0.0.1:1", HEADER).unwrap();
    parse("tcp://127.0.0.1:1", "").unwrap();
}

#[test]
fn only_sites_and_passthroughs_need_proxy_listen() {
    let stream = stream(2, A, "tcp://127.0.0.1:1", "");
    assert!(Config::parse(&stream).unwrap().proxy.listen.is_empty());
    assert_eq!(Config::parse("").unwrap().proxy.listen.len(), 1);
    let passthrough = format!("[[passthrough]]\nhost = '{B}'\nto = 'tcp://127.0.0.1:1'\n");
    for table in [site(B, ""), passthrough] {
        assert_eq!(Config::parse(&format!("{table}{stream}")).unwrap().proxy.listen.len(), 1);
        let error = Config::parse(&format!("[proxy]\nlisten = []\n{table}{stream}")).unwrap_err();
        assert!(error.to_string().contains("proxy.listen is empty"), "{error}");
    }
}
