//! The PROXY protocol with other projects' proxies: HAProxy sends the clients' addresses, and nginx
//! receives them.

use std::process::Command;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{Program, ProxyProcess, Stack, address, nginx, run, tool};

#[test]
#[ignore = "needs haproxy, nginx"]
fn the_client_address_is_passed_end_to_end() {
    let [haproxy, nginx_path, curl] = tool::require_all(["haproxy", "nginx", "curl"]);
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [server, balancer] = address::free();
    let location =
        "location / { return 200 \"$proxy_protocol_addr $http_x_forwarded_for $http_forwarded\"; }";
    let block = format!("server {{ listen {server} proxy_protocol; {location} }}");
    let _nginx = nginx(&nginx_path, directory.path(), &block, server);

    let proxy = ProxyProcess::start(&stack, directory.path(), "http://127.0.0.1:9");
    let text = configuration(&stack, &proxy.certificate, proxy.address, "nginx").replace(
        "[proxy]\n",
        &format!(
            "[[upstream]]\nname = \"nginx\"\nservers = [\"http://{server}\"]\n\
             proxy-protocol = \"v2\"\n\
             health-check = \"http:/\"\n[proxy]\naccept-proxy-protocol-from = [\"127.0.0.1\"]\n"
        ),
    );
    replace(&proxy.file, text);
    assert!(proxy.await_reload().starts_with("READY=1"), "the reload failed");

    let file = directory.path().join("haproxy.cfg");
    for send in ["send-proxy-v2", "send-proxy"] {
        let text = format!(
            "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 30s\n \
             timeout server 30s\n\
             listen tls\n bind {balancer}\n server proxy {} {send}\n",
            proxy.address
        );
        std::fs::write(&file, text).unwrap();
        let _haproxy = Program::start(Command::new(&haproxy).arg("-db").arg("-f").arg(&file));
        address::await_port("HAProxy", balancer);
        for version in ["--http1.1", "--http2"] {
            let mut curl = stack.curl(&curl);
            curl.args([version, "--interface", "127.0.0.77"])
                .arg(format!("https://localhost:{}/", balancer.port()));
            let output = run(&mut curl).success();
            let expected = format!(
                "127.0.0.77 127.0.0.77 for=127.0.0.77;host=\"localhost:{}\";proto=https",
                balancer.port()
            );
            assert_eq!(output, expected, "{send} {version}");
        }
    }
}
