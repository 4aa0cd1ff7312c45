//! Sites and streams whose host is an IP address. Their clients send no SNI.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use hsm_proxy::Config;

use crate::support::http::{HttpConnection, VERSIONS, block_on};
use crate::support::{Client, ClientCa, Connection, Signing, TestProxy, get, request};

const V4: &str = "192.0.2.1";
const V6: &str = "2001:db8::1";
const NAME: &str = "a.example";

/// Returns a configuration that begins inside `[proxy]`.
fn text(tables: &str) -> String {
    format!(
        "[proxy]\nlisten = ['127.0.0.1:0']\nadmin-listen = '127.0.0.1:0'\nworkers = 1\n{tables}"
    )
}

fn start(tables: &str) -> TestProxy {
    let mut config = Config::parse(&text(tables)).unwrap();
    // The HTTP/3 client may exit before it has closed its connection.
    config.timeouts.drain = Some(Duration::from_millis(100));
    TestProxy::start(config, Signing::Immediate)
}

/// Starts a proxy behind a load balancer, so that clients can connect to any address.
fn start_balanced(tables: &str) -> TestProxy {
    start(&format!("accept-proxy-protocol-from = ['127.0.0.0/8']\n{tables}"))
}

/// Returns a site that answers with its host.
fn site(host: &str, keys: &str) -> String {
    format!(
        "[[site]]\nhost = '{host}'\ncert = 'p256'\nto = 'respond:200'\nbody = '{host}'\n{keys}\n"
    )
}

/// Connects through the load balancer's `address`, and asks for `name`.
fn connect(proxy: &TestProxy, address: &str, name: &str) -> std::io::Result<Connection> {
    let source = if address.contains(':') { "TCP6 2001:db8::99" } else { "TCP4 198.51.100.1" };
    let mut stream = TcpStream::connect(proxy.address()).unwrap();
    stream.write_all(format!("PROXY {source} {address} 4711 443\r\n").as_bytes()).unwrap();
    Client::new(proxy).without_verification().connect_over(stream, name)
}

#[track_caller]
fn assert_response(response: &str, status: u16, body: &str) {
    assert!(response.contains(&format!(" {status} ")) && response.ends_with(body), "{response}");
}

#[test]
fn the_address_that_a_client_connected_to_selects_its_site() {
    let proxy =
        start_balanced(&[site(V4, ""), site("[2001:DB8:0::1]", ""), site(NAME, "")].concat());
    for (address, name, site) in
        [(V4, V4, V4), ("::ffff:192.0.2.1", V4, V4), (V6, V6, V6), (V4, NAME, NAME)]
    {
        assert_eq!(connect(&proxy, address, name).unwrap().certificate(), proxy.certificate(site));
    }
    for (address, name, host, status, body) in [
        (V4, V4, "192.0.2.1:443", 200, V4),
        (V6, V6, "[2001:db8::1]", 200, "::1]"),
        (V6, V6, "[2001:0DB8:0:0:0:0:0:1]:443", 200, "::1]"),
        (V4, V4, "[2001:db8::1]", 421, ""),
        (V4, V4, NAME, 421, ""),
        (V4, V4, "192.0.2.2", 421, ""),
        (V4, NAME, V4, 421, ""),
    ] {
        assert_response(&get(&mut connect(&proxy, address, name).unwrap(), host), status, body);
    }
    let mut connection = connect(&proxy, V6, V6).unwrap();
    assert_response(&request(&mut connection, "GET / HTTP/1.0\r\n\r\n"), 200, "::1]");
    let error = connect(&proxy, "192.0.2.2", V4).err().unwrap().to_string();
    assert!(error.contains("MissingExtension"), "two sites are ambiguous: {error}");
}

#[test]
fn behind_nat_the_only_site_with_an_address_is_served_over_each_protocol() {
    let proxy = start(&["http3 = true\n", &site(NAME, ""), &site(V4, "")].concat());
    block_on(async {
        for version in VERSIONS {
            assert_eq!(
                HttpConnection::open(Client::new(&proxy), version, V4).await.get().await,
                V4
            );
        }
    });
}

#[test]
fn the_default_site_keeps_other_addresses_and_gives_no_access_to_an_address_site() {
    let ca = ClientCa::new();
    let mutual = format!("client-auth = 'require'\nclient-ca = {:?}", ca.file());
    let sites = [site(NAME, ""), site(V4, &mutual), site(V6, "")].concat();
    let proxy = start_balanced(&format!("[tls]\ndefault-site = '{NAME}'\n{sites}"));
    let elsewhere = || connect(&proxy, "192.0.2.2", V4).unwrap();
    assert_response(&get(&mut elsewhere(), "192.0.2.2"), 200, NAME);
    assert_response(&get(&mut elsewhere(), V4), 421, "");
    let error = connect(&proxy, V4, V4).and_then(|mut it| it.probe()).unwrap_err().to_string();
    assert!(error.contains("CertificateRequired"), "{error}");

    // An address can be the default site, too.
    let mut config = proxy.config();
    config.tls.default_site = Some(V6.parse().unwrap());
    proxy.reload(&config).unwrap();
    for address in [V6, "192.0.2.2"] {
        assert_response(&get(&mut connect(&proxy, address, V6).unwrap(), "b.example"), 200, V6);
    }
}

#[test]
fn a_reload_that_removes_the_site_closes_its_connections() {
    let sites = [site(NAME, ""), site("127.0.0.1", "")].concat();
    let proxy = start(&format!("[tls]\ndefault-site = '{NAME}'\n{sites}"));
    block_on(async {
        let mut connection =
            HttpConnection::open(Client::new(&proxy), VERSIONS[1], "127.0.0.1").await;
        assert_eq!(connection.get().await, "127.0.0.1");
        let mut config = proxy.config();
        config.sites.pop();
        proxy.reload(&config).unwrap();
        connection.closed().await;
    });
}

#[test]
fn a_stream_is_selected_by_its_address() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let stream = format!(
        "[[stream]]\nlisten = ['127.0.0.1:0']\nhost = '{V6}'\ncert = 'p256'\nto = 'tcp://{}'\n",
        server.local_addr().unwrap()
    );
    let proxy = start_balanced(&[site(V4, ""), stream].concat());
    assert_response(&get(&mut connect(&proxy, V4, V4).unwrap(), V4), 200, V4);
    let mut connection = connect(&proxy, V6, V6).unwrap();
    assert_eq!(connection.certificate(), proxy.certificate(V6));
    server.accept().unwrap().0.write_all(b"hello").unwrap();
    let mut greeting = [0; 5];
    connection.stream().read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"hello");
    assert!(proxy.metrics().contains("\"[2001:db8::1]:0\""));
}

#[test]
fn plain_requests_for_an_address_are_redirected() {
    let proxy =
        start(&["plain-listen = ['127.0.0.1:0']\nredirect-port = 443\n", &site(V6, "")].concat());
    let mut stream = TcpStream::connect(proxy.plain.unwrap()).unwrap();
    stream
        .write_all(b"GET /a HTTP/1.1\r\nHost: [2001:db8::1]:80\r\nConnection: close\r\n\r\n")
        .unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.contains(": https://[2001:db8::1]/a\r\n"), "{response}");
}

#[test]
fn settings_that_need_sni_or_dns_refuse_an_address() {
    let with_cert = |cert: &str| site(V6, "").replace("p256", cert);
    let dns = "[acme]\nterms-agreed = true\nchallenge = 'dns-01'\ndns-program = '/a'\n";
    let redirect = format!("[[site]]\nhost = '{V6}'\ncert = 'c'\nto = 'redirect:https://[{V6}]'");
    for (tables, expected) in [
        (with_cert("cluster"), "SNI, which can't carry an IP address"),
        (with_cert("/certs/"), "SNI, which can't carry an IP address"),
        (format!("[[passthrough]]\nhost = '{V4}'\nto = 'tcp://a:1'"), "SNI, which can't carry"),
        (format!("{dns}{}", with_cert("acme")), "can't validate the address"),
        (site(V6, "") + &site("[2001:db8:0::1]", ""), "belongs to site 1 already"),
        (site("0.0.0.0", ""), "the address that clients connect to"),
        (format!("redirect-port = 443\n{redirect}"), "redirect loop"),
    ] {
        let error = Config::parse(&text(&tables)).unwrap_err().to_string();
        assert!(error.contains(expected), "{tables}: {error}");
    }
}
