//! The key exchange with upstreams, against OpenSSL's server.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::{Program, address, binary, run, tool};
use rustls::NamedGroup;
use rustls::server::Acceptor;

use crate::testbed::PlainProxy;

/// Starts a server with a key on `curve`, and returns it with a configuration that forwards to it.
/// Its page describes the handshake.
fn server(directory: &Path, curve: &str, options: &[&str]) -> (Program, String) {
    let openssl = || {
        let mut command = Command::new(tool::require("openssl"));
        command.current_dir(directory);
        command
    };
    run(openssl()
        .args(["req", "-x509", "-noenc", "-subj", "/CN=server", "-newkey", "ec", "-pkeyopt"])
        .arg(format!("ec_paramgen_curve:{curve}"))
        .args([
            "-addext",
            "subjectAltName=IP:127.0.0.1",
            "-keyout",
            "key.pem",
            "-out",
            "cert.pem",
        ]))
    .success();
    let [listen] = address::free();
    let server = Program::start(
        openssl()
            .args(["s_server", "-quiet", "-www", "-cert", "cert.pem", "-key", "key.pem"])
            .args(["-accept", &listen.to_string()])
            .args(options)
            .stderr(Stdio::null()),
    );
    address::await_port("the server", listen);
    let upstream = format!("name = 'app'\nservers = ['https://{listen}']\ntls-ca = 'DIR/cert.pem'");
    (server, format!("to = 'app'\n[[upstream]]\n{upstream}\n"))
}

#[test]
fn an_upstream_may_need_p521_whatever_tls_groups_is() {
    for (curve, options) in [
        ("P-521", &["-tls1_2"][..]),
        ("P-256", &["-tls1_3", "-groups", "P-521"]),
        ("P-521", &["-tls1_2", "-groups", "P-521"]),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (_server, text) = server(directory.path(), curve, options);
        let proxy =
            PlainProxy::start(directory.path(), &format!("{text}[tls]\ngroups = ['x25519']"));
        let response = proxy.curl("/", &[]);
        assert!(response.starts_with("200"), "{curve} {options:?}: {response}");
    }
}

#[test]
fn tls_groups_are_offered_first_also_after_a_reload() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, text) = server(directory.path(), "P-256", &["-groups", "P-256:X25519:P-384"]);
    let proxy = PlainProxy::start(directory.path(), &text);
    for (table, expected) in [
        ("", "secp384r1:x25519:secp256r1"),
        ("[tls]\ngroups = ['X25519MLKEM768', 'X25519']", "x25519:secp384r1:secp256r1"),
        ("[tls]\ngroups = ['prime256v1', 'x25519']", "secp256r1:x25519:secp384r1"),
    ] {
        proxy.reload(&format!("{text}{table}")).success();
        let page = proxy.curl("/", &[]);
        assert!(page.contains(&format!("Shared groups: {expected}\n")), "{table}: {page}");
    }
}

#[test]
fn check_offers_the_same_groups() {
    let directory = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let [listen] = address::free();
    let text = format!(
        "[proxy]\nplain-listen = ['{listen}']\n[tls]\ngroups = ['prime256v1']\n\
         [[site]]\nhost = 'a.example'\nplain = 'serve'\nto = 'app'\n\
         [[upstream]]\nname = 'app'\nservers = ['https://{}']\n",
        listener.local_addr().unwrap()
    );
    let file = directory.path().join("proxy.toml");
    std::fs::write(&file, text).unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut acceptor = Acceptor::default();
        while acceptor.read_tls(&mut stream).unwrap() > 0 {
            if let Some(accepted) = acceptor.accept().ok().unwrap() {
                return accepted.client_hello().named_groups().unwrap()[0];
            }
        }
        panic!("no ClientHello");
    });
    let report = run(Command::new(binary("hsm-proxy")).args(["check", "--config"]).arg(file));
    assert!(server.is_finished(), "{report:?}");
    assert_eq!(server.join().unwrap(), NamedGroup::secp256r1);
}
