//! Access control with reloads, the access log, load balancers and a real authentication service.

use std::process::Command;

use hsm_hosts::{Program, address, tool};
use hsm_proxy::{Config, LogFormat};

use super::access_log::lines;
use super::support::{Client, ScriptedUpstream, Signing, TestProxy, config, get, request};

const HOST: &str = "app.example.org";

/// A user whose password is `secret`, and the same credentials as a header.
pub(crate) const ANN: &str = "ann:$2y$04$vQJpDInvW/Jmtuq8PEX43eUnagNIglo6vn6Ng.QrYz1UR6h8Ddwgq\n";
pub(crate) const AS_ANN: &str = "Authorization: Basic YW5uOnNlY3JldA==";

/// Sends a request, and returns the response after its protocol version.
fn send(proxy: &TestProxy, line: &str, header: &str, body: &str) -> String {
    let length = body.len();
    let message = format!(
        "{line} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\nContent-Length: {length}\r\n\
         {header}\r\n\r\n{body}"
    );
    request(&mut Client::new(proxy).connect(HOST).unwrap(), &message).replacen("HTTP/1.1 ", "", 1)
}

#[track_caller]
fn header<'a>(message: &'a str, name: &str) -> &'a str {
    let value = message.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.unwrap_or_else(|| panic!("no {name} in {message}"))
}

#[test]
fn a_user_is_logged_and_loses_access_when_the_file_changes() {
    let directory = tempfile::tempdir().unwrap();
    let [users, log] = ["users", "log"].map(|name| directory.path().join(name));
    std::fs::write(&users, ANN).unwrap();
    let mut config = config(&[&[HOST]]);
    config.sites[0].basic_auth = Some(users.clone());
    config.log.access = Some(log.clone());
    config.log.format = LogFormat::Common;
    let proxy = TestProxy::start(config, Signing::Immediate);
    assert!(send(&proxy, "GET /", AS_ANN, "").starts_with("200 "));
    assert!(lines(&log, 1)[0].starts_with("127.0.0.1 - ann ["));

    std::fs::write(&users, "").unwrap();
    proxy.reload(&proxy.config()).unwrap();
    assert!(send(&proxy, "GET /", AS_ANN, "").starts_with("401 "));
    // As in nginx, a refusal has the name that the client offered.
    let refusal = &lines(&log, 2)[1];
    assert!(refusal.starts_with("127.0.0.1 - ann [") && refusal.contains("\" 401 "), "{refusal}");

    std::fs::remove_file(&users).unwrap();
    proxy.reload(&proxy.config()).unwrap_err();
    assert!(send(&proxy, "GET /", AS_ANN, "").starts_with("503 "));
}

#[test]
fn the_address_lists_apply_to_the_client_of_a_trusted_load_balancer() {
    let mut config = config(&[&[HOST]]);
    config.proxy.accept_forwarded_from = vec!["127.0.0.1".parse().unwrap()];
    config.sites[0].allow = Some(vec!["192.0.2.0/24".parse().unwrap()]);
    let proxy = TestProxy::start(config, Signing::Immediate);
    for (addresses, status) in [("192.0.2.1", "200 "), ("192.0.2.1, 198.51.100.1", "403 ")] {
        let response = send(&proxy, "GET /", &format!("X-Forwarded-For: {addresses}"), "");
        assert!(response.starts_with(status), "{addresses}: {response}");
    }
}

#[test]
fn a_default_site_does_not_ask_its_service_about_other_hosts() {
    let [service] = address::free();
    let mut config = config(&[&[HOST, "*.apps.example.org"]]);
    config.tls.default_site = Some(HOST.parse().unwrap());
    config.sites[0].forward_auth = Some(format!("http://{service}/").parse().unwrap());
    let proxy = TestProxy::start(config, Signing::Immediate);
    // Nothing listens at the service's address, so asking it gives 502.
    for (host, status) in [("public.example.org", 421), ("a.apps.example.org", 502)] {
        let client = Client::new(&proxy).without_verification();
        let response = get(&mut client.connect(host).unwrap(), host);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{host}: {response}");
    }
}

/// Uses the example in the manual. The user signs in with oauth2-proxy's own form, so no identity
/// provider is contacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs oauth2-proxy"]
async fn a_user_signs_in_through_oauth2_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let users = directory.path().join("users");
    std::fs::write(&users, ANN).unwrap();
    let [service, provider] = address::free();
    let mut command = Command::new(tool::from_environment("oauth2-proxy", "oauth2-proxy"));
    command.args(["--reverse-proxy", "--set-xauthrequest", "--email-domain=*"]);
    command.args(["--provider=keycloak", "--client-id=a", "--client-secret=a"]);
    command
        .args(["login", "redeem", "validate"].map(|url| format!("--{url}-url=http://{provider}")));
    command.arg(format!("--cookie-secret={}", "a".repeat(32)));
    command.arg(format!("--http-address={service}")).arg("--htpasswd-file").arg(&users);
    let _service = Program::start(&mut command);
    address::await_port("oauth2-proxy", service);

    let mut upstream = ScriptedUpstream::start().await;
    let examples = include_str!("../../../docs/recipes.md").split("```");
    let example =
        examples.filter_map(|block| block.strip_prefix("toml")).find(|text| text.contains("4180"));
    let example = example.unwrap().replace("127.0.0.1:4180", &service.to_string());
    let example = example.replace("cert = \"acme\"", "cert = \"p256\"");
    let mut config = Config { proxy: config(&[]).proxy, ..Config::parse(&example).unwrap() };
    config.sites[0].to = upstream.to.clone();
    let proxy = TestProxy::start(config, Signing::Immediate);
    let application = tokio::spawn(async move { upstream.answer("HTTP/1.1 204 OK\r\n\r\n").await });

    let forged = "X-Auth-Request-User: root\r\nX-Email: root@example.org";
    let redirect = send(&proxy, "GET /page?a=1&b=2", forged, "");
    assert!(redirect.starts_with("302 "), "{redirect}");
    let sign_in = header(&redirect, "location");
    let form = send(&proxy, &format!("GET {sign_in}"), forged, "");
    assert!(form.contains("value=\"/page?a=1&amp;b=2\""), "{form}");

    let form_type = "Content-Type: application/x-www-form-urlencoded";
    let signed_in =
        send(&proxy, &format!("POST {sign_in}"), form_type, "username=ann&password=secret");
    assert_eq!(header(&signed_in, "location"), "/page?a=1&b=2");
    let cookie = header(&signed_in, "set-cookie").split(';').next().unwrap();
    let page = send(&proxy, "GET /page?a=1&b=2", &format!("Cookie: {cookie}\r\n{forged}"), "");
    assert!(page.starts_with("204 "), "{page}");
    let received = application.await.unwrap();
    assert_eq!(header(&received, "x-auth-request-user"), "ann");
    assert!(!received.contains("root@") && !received.contains(": root"), "{received}");

    let tampered = format!("Cookie: {}", cookie.replacen('=', "=A", 1));
    assert!(send(&proxy, "GET /page", &tampered, "").starts_with("302 "));
}
