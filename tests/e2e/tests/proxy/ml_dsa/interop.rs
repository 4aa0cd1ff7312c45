//! OpenSSL 4 as client, upstream and verifier, and HTTP/3 with its client keys.

mod cnsa2;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;

use hsm_bench_clients::http3::Client;
use hsm_e2e::{Program, address, run, tool, wait};
use rustls::{ClientConfig, ClientConnection};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::json;

use super::Fixture;
use crate::http3::relay::Relay;

fn openssl(fixture: &Fixture, arguments: &str) -> Command {
    let program = tool::from_environment("openssl-4", "openssl");
    fixture.engines.command(&program, &arguments.split_whitespace().collect::<Vec<_>>())
}

/// Lets OpenSSL create `NAME.key` and `NAME.csr`.
fn request(fixture: &Fixture, name: &str, set: &str) {
    let files = format!("-keyout {name}.key -out {name}.csr");
    let arguments = format!("req -newkey ML-DSA-{set} -nodes -subj /CN={name}.example.org {files}");
    run(&mut openssl(fixture, &arguments)).success();
}

/// Sends a request with `s_client`, and returns its report and the response.
fn get(fixture: &Fixture, address: SocketAddr, site: &str, options: &str) -> String {
    let host = format!("{site}.example.org");
    let input = fixture.engines.path("request");
    fs::write(&input, format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n"))
        .unwrap();
    let arguments = format!(
        "s_client -connect {address} -servername {host} -verify_hostname {host} \
         -verify_return_error -ign_eof {options}"
    );
    let output = openssl(fixture, &arguments).stdin(File::open(input).unwrap()).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

fn client_auth(fixture: &Fixture) -> String {
    format!("client-auth = 'require'\nclient-ca = {:?}\n", fixture.pem("root"))
}

/// Uses one parameter set for all keys: the CAs', the proxy's on both sides, and OpenSSL's.
fn openssl_interoperates(set: &str) {
    let mut fixture = Fixture::start();
    fixture.ca("root", set, None);
    fixture.ca("issuing", set, Some("root"));
    fixture.server("site", set, "issuing");
    fixture.generate("web", "proxy", set, "tls-client");
    fixture.hsm("web", "cert csr --key proxy --cn the-proxy --out proxy.csr").success();
    fixture.issue("issue-client", "proxy", "issuing");
    for (name, command) in [("client", "issue-client"), ("inner", "issue")] {
        request(&fixture, name, set);
        fixture.issue(command, name, "issuing");
    }
    fixture.hsm("web", "key import --label inner --usage tls-server --file inner.key").success();
    for (name, purpose) in [("site", "sslserver"), ("proxy", "sslclient")] {
        let verify = format!(
            "verify -x509_strict -check_ss_sig -purpose {purpose} -CAfile root.pem \
             -untrusted {name}.pem {name}.pem"
        );
        run(&mut openssl(&fixture, &verify)).success();
        let output = run(&mut openssl(&fixture, &format!("req -verify -noout -in {name}.csr")));
        assert_contains(&(output.stdout + &output.stderr), &["verify OK"]);
    }

    let [inner, stream] = address::free();
    let server = format!(
        "s_server -accept {inner} -www -cert inner.pem -cert_chain issuing.pem -key inner.key \
         -CAfile root.pem -Verify 2 -verify_return_error"
    );
    let mut server = openssl(&fixture, &server);
    let _server = Program::start(server.stdin(Stdio::piped()).stdout(Stdio::null()));
    address::await_port("s_server", inner);
    let plain = TcpListener::bind("127.0.0.1:0").unwrap();
    let [site, root, proxy] = ["site", "root", "proxy"].map(|name| fixture.pem(name));
    let tables = format!(
        "[[upstream]]\nname = 'inner'\nservers = ['https://{inner}']\ntls-ca = {root:?}\n\
         tls-name = 'inner.example.org'\nclient-cert = {proxy:?}\n\
         [[site]]\nhost = 'mutual.example.org'\ncert = {site:?}\nto = 'inner'\n{}\
         [[stream]]\nlisten = ['{stream}']\nhost = 'stream.example.org'\ncert = {site:?}\n\
         to = 'tcp://{}'\n{}",
        client_auth(&fixture),
        plain.local_addr().unwrap(),
        fixture.site("inner", &["inner"], ""),
    );
    fixture.serve(&tables);

    let scheme = format!("mldsa{set}");
    let signed = format!("Peer signature type: {scheme}");
    let get = |address, site, options: &str| {
        get(&fixture, address, site, &format!("-CAfile root.pem {options}"))
    };
    let identity = "-cert client.pem -cert_chain issuing.pem -key client.key";
    let full = get(fixture.address(), "mutual", &format!("{identity} -sess_out session"));
    // The response is the report of `s_server` about the proxy.
    let (handshake, response) = full.split_once(" 200 ").expect(&full);
    assert_contains(handshake, &[&signed, "X25519MLKEM768", "Verification: OK"]);
    assert_contains(response, &["CN=the-proxy", &format!("Public Key Algorithm: ML-DSA-{set}")]);
    let resumed = get(fixture.address(), "mutual", "-sess_in session");
    assert_contains(resumed.split_once(" 200 ").expect(&resumed).0, &["Reused, TLSv1.3"]);
    assert_contains(&get(fixture.address(), "mutual", ""), &["certificate required"]);
    std::thread::spawn(move || {
        let (mut socket, _) = plain.accept().unwrap();
        socket.write_all(b"behind the stream").unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        let _ = socket.read_to_end(&mut Vec::new());
    });
    assert_contains(&get(stream, "stream", ""), &[&signed, "behind the stream"]);
    assert_contains(&get(fixture.address(), "inner", ""), &[&signed, "page of inner"]);
    assert_contains(&get(fixture.address(), "inner", "-tls1_2"), &["handshake failure"]);
    fixture.await_logged(&json!({"site": "mutual.example.org", "signature": scheme}));
    fixture.await_logged(&json!({"resumed": true, "signature": null}));
    fixture.await_logged(&json!({"sni": "stream.example.org", "signature": scheme}));
}

#[test]
#[ignore = "variant of openssl_interoperates_with_ml_dsa_87; needs openssl-4"]
fn openssl_interoperates_with_ml_dsa_44() {
    openssl_interoperates("44");
}

#[test]
#[ignore = "variant of openssl_interoperates_with_ml_dsa_87; needs openssl-4"]
fn openssl_interoperates_with_ml_dsa_65() {
    openssl_interoperates("65");
}

#[test]
#[ignore = "needs openssl-4"]
fn openssl_interoperates_with_ml_dsa_87() {
    openssl_interoperates("87");
}

#[test]
#[ignore = "needs openssl-4"]
fn openssl_gets_ml_dsa_if_it_names_the_root() {
    let mut fixture = Fixture::start();
    fixture.ca("pq-root", "44", None);
    fixture.ca("ec-root", "p256", None);
    fixture.server("pq", "44", "pq-root");
    fixture.server("ec", "p256", "ec-root");
    fixture.serve(&fixture.site("both", &["pq", "ec"], ""));
    for (options, scheme) in [
        ("-CAfile ec-root.pem", "ecdsa_secp256r1_sha256"),
        ("-CAfile pq-root.pem -requestCAfile pq-root.pem", "mldsa44"),
    ] {
        let output = get(&fixture, fixture.address(), "both", options);
        assert_contains(&output, &[&format!("Peer signature type: {scheme}"), "page of both"]);
    }
}

/// The server's first flight has 20 KB, which exceeds three times the client's (RFC 9000, section
/// 8.1). The ticket contains the client's chain.
#[test]
#[ignore = "needs openssl-4"]
fn http_3_carries_the_largest_chains_and_tickets() {
    let mut fixture = Fixture::start();
    fixture.ca("root", "87", None);
    fixture.ca("issuing", "87", Some("root"));
    fixture.server("site", "87", "issuing");
    request(&fixture, "client", "87");
    fixture.issue("issue-client", "client", "issuing");
    let sites = ["short", "long"].map(|name| fixture.site(name, &["site"], &client_auth(&fixture)));
    fixture.proxy.http3 = true;
    fixture.serve(&sites.concat());

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let chain = fixture.chain("client");
    // A ticket for this chain would make the next ClientHello too long.
    let long = [chain.clone(), vec![fixture.chain("root").remove(0); 3]].concat();
    for (site, chain) in [("short", chain), ("long", long)] {
        let key = PrivateKeyDer::from_pem_file(fixture.engines.path("client.key")).unwrap();
        let tls = hsm_e2e::tls::client().with_root_certificates(fixture.roots(&["root"]));
        let tls = tls.with_client_auth_cert(chain, key).unwrap();
        let host = format!("{site}.example.org");
        let fetch = async |address, tls: &ClientConfig, path: &str| {
            let client = Client::new(address, tls.clone()).unwrap();
            let connection = client.connect(&host).await.unwrap();
            // The ticket may arrive after the first response.
            for _ in 0..3 {
                assert_eq!(connection.get(path).await.unwrap(), format!("page of {site}"));
            }
        };
        runtime.block_on(async {
            fetch(fixture.address(), &tls, "/first").await;
            fetch(fixture.address(), &tls, "/second").await;
            if site == "short" {
                fetch(Relay::to(fixture.address()).await.address, &tls, "/lossy").await;
            }
        });
        fixture.await_logged(&json!({"site": host, "target": "/first", "signature": "mldsa87"}));
        fixture
            .await_logged(&json!({"site": host, "target": "/second", "resumed": site == "short"}));
    }
}

/// Such a ticket takes 15 KB. ALPN protocols stand in for it.
#[test]
fn a_client_hello_with_an_ml_dsa_87_ticket_is_passed_through() {
    let mut fixture = Fixture::start();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let to = server.local_addr().unwrap();
    fixture.ca("root", "p256", None);
    fixture.server("site", "p256", "root");
    let passthrough = format!("[[passthrough]]\nhost = 'other.example.org'\nto = 'tcp://{to}'\n");
    fixture.serve(&(fixture.site("www", &["site"], "") + &passthrough));

    let roots = fixture.roots(&["root"]);
    let mut config = hsm_e2e::tls::client().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![vec![b'x'; 255]; 64];
    let name = "other.example.org".try_into().unwrap();
    let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut hello = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut hello).unwrap();
    }
    let mut socket = TcpStream::connect(fixture.address()).unwrap();
    socket.write_all(&hello).unwrap();
    server.set_nonblocking(true).unwrap();
    let accept = || server.accept().ok();
    let (mut accepted, _) = wait::until("the proxy connects", wait::DEFAULT_TIMEOUT, accept);
    let mut received = vec![0; hello.len()];
    accepted.read_exact(&mut received).unwrap();
    assert!(hello.len() > 16 * 1024 && received == hello);
}
