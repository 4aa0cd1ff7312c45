//! TLS passthrough: third-party clients connect to openssl and nginx upstreams through the proxy.

use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{
    CommandOutput, Program, ProxyProcess, Stack, address, nginx, run, self_signed, tool,
};

/// The output of `openssl s_client`, which trusts only that certificate and whose input ends at
/// once.
fn s_client(
    openssl: &Path,
    proxy: &ProxyProcess,
    name: &str,
    alpn: &str,
    trusted: &Path,
) -> CommandOutput {
    let mut client = Command::new(openssl);
    client.args([
        "s_client",
        "-servername",
        name,
        "-alpn",
        alpn,
        "-verify_return_error",
        "-connect",
    ]);
    run(client.arg(proxy.address.to_string()).arg("-CAfile").arg(trusted))
}

#[test]
#[ignore = "needs nginx"]
fn clients_see_the_upstreams_certificate_and_protocol() {
    let [openssl, nginx_path, curl] = tool::require_all(["openssl", "nginx", "curl"]);
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let [by_openssl, by_nginx] = ["openssl", "nginx"].map(|name| self_signed(&openssl, dir, name));
    let [server, probe] = address::free();
    let socket = dir.join("nginx.sock");
    let mut command = Command::new(&openssl);
    command
        .args(["s_server", "-quiet", "-www", "-alpn", "test/1", "-accept"])
        .arg(server.to_string());
    command.arg("-key").arg(&by_openssl.0).arg("-cert").arg(&by_openssl.1);
    let _server = Program::start(command.stdin(Stdio::null()).stdout(Stdio::null()));
    address::await_port("openssl", server);
    let block = format!(
        "server {{ listen {probe}; listen unix:{} ssl; ssl_certificate {}; ssl_certificate_key {}; \
         location / {{ return 200 \"$ssl_server_name $server_protocol\"; }} }}",
        socket.display(),
        by_nginx.1.display(),
        by_nginx.0.display(),
    );
    let _nginx = nginx(&nginx_path, dir, &block, probe);
    address::await_socket("nginx", &socket);

    let proxy = ProxyProcess::start(&stack, dir, "http://127.0.0.1:9");
    let tables = format!(
        "[[passthrough]]\nhost = \"openssl.example\"\nto = \"tcp://{server}\"\n\
         [[passthrough]]\nhost = \"nginx.example\"\nto = \"unix:{}\"\n[proxy]\n",
        socket.display()
    );
    let text = configuration(&stack, &proxy.certificate, proxy.address, "http://127.0.0.1:9");
    replace(&proxy.file, text.replace("[proxy]\n", &tables));
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");

    let proxy_ca = stack.ca();
    let alpn = "test/1";
    for (name, alpn, trusted, distrusted) in [
        ("openssl.example", alpn, &by_openssl.1, &proxy_ca),
        ("nginx.example", "http/1.1", &by_nginx.1, &by_openssl.1),
        ("localhost", "h2", &proxy_ca, &by_nginx.1),
    ] {
        let output = s_client(&openssl, &proxy, name, alpn, trusted).success();
        assert!(output.contains(&format!("ALPN protocol: {alpn}")), "{name}: {output}");
        assert_ne!(
            s_client(&openssl, &proxy, name, alpn, distrusted).code,
            Some(0),
            "{name} must present its own certificate"
        );
    }
    let mut client = Command::new(&curl);
    client.args([
        "--silent",
        "--show-error",
        "--insecure",
        "--noproxy",
        "*",
        "--http1.1",
        "--connect-to",
    ]);
    client.arg(format!("::127.0.0.1:{}", proxy.address.port())).arg("https://nginx.example/");
    assert_eq!(run(&mut client).success(), "nginx.example HTTP/1.1");
}
