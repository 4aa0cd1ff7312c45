//! The choice between HTTP/1.1 and HTTP/2, with nginx as the upstream.

use std::fs;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{ProxyProcess, Stack, address, nginx, run, self_signed, tool, wait};

#[test]
#[ignore = "needs nginx"]
fn the_url_selects_the_protocol_and_large_cookies_get_nginxs_answer() {
    let [openssl, nginx_path, curl] = tool::require_all(["openssl", "nginx", "curl"]);
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let [server] = address::free();
    let (key, certificate) = self_signed(&openssl, dir, "server");
    let log = dir.join("access.log");
    let block = format!(
        "log_format short '$uri $server_protocol';
         server {{ listen {server} ssl http2; ssl_certificate {certificate:?};
                   ssl_certificate_key {key:?}; access_log {log:?} short;
                   return 200 $server_protocol; }}"
    );
    let _nginx = nginx(&nginx_path, dir, &block, server);
    let proxy = ProxyProcess::start(&stack, dir, "http://127.0.0.1:9");

    for (scheme, protocol, large_cookie) in [
        ("https", "HTTP/2.0", "Cookie Too Large"),
        ("https+http1", "HTTP/1.1", "Cookie Too Large"),
        ("https+http2", "HTTP/2.0", "the upstream failed to respond"),
    ] {
        let tables = format!(
            "[[upstream]]\nname = \"inner\"\nservers = [\"{scheme}://localhost:{}\"]\n\
             tls-ca = {certificate:?}\nhealth-check = \"http:/{scheme}\"\n[proxy]\n",
            server.port()
        );
        let text = configuration(&stack, &proxy.certificate, proxy.address, "inner");
        replace(&proxy.file, text.replace("[proxy]\n", &tables));
        assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");

        let url = format!("https://localhost:{}/", proxy.address.port());
        let cookie = format!("Cookie: a={}", "b".repeat(12_000));
        let answer = run(stack.curl(&curl).args(["--header", &cookie, &url])).success();
        assert!(answer.contains(large_cookie), "{scheme}: {answer}");
        assert_eq!(proxy.get(&stack, &curl), protocol, "{scheme}");
        let check = format!("/{scheme} {protocol}");
        wait::eventually(&check, || fs::read_to_string(&log).unwrap().contains(&check));
    }
}
