//! The proxy trusts neither a client's headers nor an upstream's framing, and reports private files
//! below a root.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::Command;

use hsm_e2e::{binary, run};

use crate::testbed::{Echo, Observation, Request, Role, Testbed, USERS, Version};

#[test]
fn forged_headers_reach_no_route_variable_or_upstream() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let servers = [Echo::start("a", Role::Application)];
    let config = format!(
        "[[site]]
        host = 'localhost'
        cert = ''
        to = 'http://{}'
        client-auth = 'request'
        client-ca = {:?}
        remove-request-headers = ['Remote-User']
        add-request-headers = ['X-User: [$http_x_client_cert_subject$http_x_real_ip]']
        [[route]]
        site = 'localhost'
        path = '/'
        match-headers = ['X-Client-Cert-Verified: forged']
        to = 'respond:418'",
        servers[0].address, testbed.certificate
    );
    let proxy = testbed.proxy(directory.path(), config.parse().unwrap());
    let mut client = testbed.client(proxy.address);
    let names =
        ["X-Client-Cert-Subject", "X-Client-Cert-Verified", "X-Real-IP", "Remote-User", "X-User"];
    for version in [Version::Http11, Version::Http2] {
        for separator in ["-", "_", ".", "~"] {
            let headers = names.map(|name| format!("{}: forged", name.replace('-', separator)));
            let request = Request {
                version,
                headers: headers.into(),
                ..Request::new("GET", "localhost", "/")
            };
            let seen = Observation::new(&mut client, &servers, &request);
            assert_eq!(seen.get("outcome"), "200 a", "{request}");
            assert_eq!(seen.get("upstream.header.x-client-cert-verified"), "NONE");
            assert!(!seen.fields.values().any(|value| value.contains("forged")), "{seen:?}");
        }
    }
}

#[test]
fn a_late_body_is_not_the_next_response() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let server = server_with_late_body();
    let config = format!(
        "[[site]]
        host = 'localhost'
        cert = ''
        to = 'http://{server}'
        [[route]]
        site = 'localhost'
        path = '/private'
        forward-auth = 'http://{server}/'"
    );
    let proxy = testbed.proxy(directory.path(), config.parse().unwrap());
    let mut client = testbed.client(proxy.address);
    for target in ["/", "/", "/private", "/private"] {
        let response = client.send(&Request::new("GET", "localhost", target)).unwrap();
        assert_eq!(response.status(), "304", "{target}");
    }
}

#[test]
fn check_reports_private_files_below_a_root() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().display();
    let users = directory.path().join("users");
    std::fs::write(&users, USERS).unwrap();
    let config = format!(
        "[[site]]\nhost = 'localhost'\ncert = ''\nto = 'files:{root}'\nbasic-auth = {users:?}"
    );
    let proxy = testbed.proxy(directory.path(), config.parse().unwrap());
    let report =
        run(Command::new(binary("hsm-proxy")).args(["check", "--config"]).arg(&proxy.file));
    for file in [&users, &proxy.file] {
        let warning = format!("{} is below files:{root};", file.display());
        assert!(report.stdout.contains(&warning), "{}", report.stdout);
    }
}

/// Starts a server that announces a body with 304, and sends it after the next request. The body
/// looks like a response.
fn server_with_late_body() -> SocketAddr {
    const BODY: &str = "HTTP/1.1 418 Stray\r\nContent-Length: 0\r\n\r\n";
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = listener.local_addr().unwrap();
    // The threads end with the test's process.
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let head = format!("HTTP/1.1 304 OK\r\nContent-Length: {}\r\n\r\n", BODY.len());
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                for (_, reply) in lines.filter(String::is_empty).zip([head.as_str(), BODY]) {
                    let _closed = (&stream).write_all(reply.as_bytes());
                }
            });
        }
    });
    address
}
