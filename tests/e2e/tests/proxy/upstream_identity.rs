//! Client certificates for upstreams: the proxy shows nginx a certificate whose key is in the
//! engines.

use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{
    OpensslAuthority, Program, ProxyProcess, Stack, address, binary, nginx, run, self_signed, tool,
};
use rustix::process::Signal;

/// Makes a key of usage tls-client and its certificate as in docs/certificates.md, with openssl as
/// the authority.
fn certify(stack: &Stack, openssl: &Path, directory: &Path) {
    let web = |arguments: &[&str]| {
        run(stack.hsm_as("web").current_dir(directory).args(arguments)).success();
    };
    let generate = ["key", "generate-asymmetric-pair", "ec", "--curve", "p256", "--label", "out"];
    web(&[&generate[..], &["--usage", "tls-client"]].concat());
    web(&["cert", "csr", "--key", "out", "--cn", "proxy.example.org", "--out", "client.csr"]);
    OpensslAuthority::create(openssl, directory).sign("client", "clientAuth", &[]);
}

#[test]
fn check_reports_a_server_that_refuses_the_client_certificate() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    certify(&stack, &openssl, dir);
    let (key, certificate) = self_signed(&openssl, dir, "server");
    for (options, expected) in [
        ("-CAfile ca.crt", None),
        ("-no-CAfile", Some("received fatal alert: UnknownCA")),
        ("-CAfile ca.crt -tls1_2", Some("client-cert requires TLS 1.3, which the server lacks")),
    ] {
        let [front, back] = address::free();
        let options = format!("s_server -quiet -Verify 1 -verify_return_error {options} -accept");
        let mut server = Command::new(&openssl);
        server.current_dir(dir).args(options.split(' ')).arg(back.to_string());
        server.arg("-cert").arg(&certificate).arg("-key").arg(&key).stdin(Stdio::piped());
        let _server = Program::start(&mut server);
        address::await_port("openssl", back);
        let site = configuration(&stack, &stack.state_dir().join("localhost.pem"), front, "inner");
        let text = format!(
            "{site}[[upstream]]\nname = 'inner'\nservers = ['https://{back}']\n\
             health-check = 'tcp'\nhealth-timeout = '30s'\n\
             tls-name = 'localhost'\ntls-ca = {certificate:?}\nclient-cert = {:?}\n",
            dir.join("client.crt")
        );
        let file = dir.join("proxy.toml");
        replace(&file, hsm_e2e::front::with_time_to_log_in(&text));
        let report = run(Command::new(binary("hsm-proxy")).args(["check", "--config"]).arg(file));
        let reason = report.stdout.lines().find_map(|line| line.split("can't be reached: ").nth(1));
        assert_eq!(reason.and_then(|it| it.split("; ").next()), expected, "{report:?}");
        assert!(!report.stdout.contains("fails its health check"), "{report:?}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginx_verifies_the_client_certificate_while_each_engine_is_killed() {
    let [openssl, nginx_path, curl] = tool::require_all(["openssl", "nginx", "curl"]);
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [server] = address::free();
    let dir = directory.path();
    certify(&stack, &openssl, dir);
    let (key, certificate) = self_signed(&openssl, dir, "server");
    // No connection or session is reused, so each request needs a signature of the engines.
    let block = format!(
        "server {{ listen {server} ssl; ssl_certificate {}; ssl_certificate_key {}; ssl_protocols \
         TLSv1.3; ssl_session_cache off; \
         ssl_session_tickets off; ssl_client_certificate {}; ssl_verify_client on; \
         keepalive_timeout 0; \
         location / {{ return 200 \"$ssl_client_verify $ssl_client_s_dn\"; }} }}",
        certificate.display(),
        key.display(),
        dir.join("ca.crt").display(),
    );
    let _nginx = nginx(&nginx_path, dir, &block, server);

    let proxy = ProxyProcess::start(&stack, dir, "http://127.0.0.1:9");
    let upstream = |extra_settings: &str| {
        let tables = format!(
            "[[upstream]]\nname = \"inner\"\nservers = [\"https://localhost:{}\"]\n\
             tls-ca = {certificate:?}\n{extra_settings}[proxy]\n",
            server.port()
        );
        let text = configuration(&stack, &proxy.certificate, proxy.address, "inner");
        replace(&proxy.file, text.replace("[proxy]\n", &tables));
        assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    };
    upstream("");
    let output = proxy.get(&stack, &curl);
    assert!(output.contains("No required SSL certificate was sent"), "{output}");

    upstream(&format!("client-cert = {:?}\n", dir.join("client.crt")));
    let assert_served = |count| {
        for _ in 0..count {
            assert_eq!(proxy.get(&stack, &curl), "SUCCESS CN=proxy.example.org");
        }
    };
    assert_served(5);
    for replica in [0, 1] {
        stack.signal_engine(replica, Signal::KILL);
        assert_served(10);
        address::await_socket("the engine", &stack.engine_socket(replica));
    }
    assert_served(5);
}
