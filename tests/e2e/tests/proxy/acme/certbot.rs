//! certbot keeps renewing through its webroot after the proxy has replaced nginx.

use std::path::Path;
use std::process::Command;

use hsm_e2e::{
    Authority, AuthorityTools, ProxyProcess, Stack, Upstream, binary, front, run, tool, wait,
};
use toml::Table;

use super::HOST;

#[test]
#[ignore = "needs certbot, nginx, pebble"]
fn certbot_renews_through_its_webroot_after_an_import() {
    let [certbot, nginx, openssl] = tool::require_all(["certbot", "nginx", "openssl"]);
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path();
    let site = super::ProxyProcess::new(directory);
    let mut options = site.options();
    options.bad_nonces = 0;
    let mut authority = Authority::prepare(AuthorityTools::find(), directory, options);
    authority.start();
    let settings: Table = authority.settings().parse().unwrap();
    let setting = |name: &str| settings["acme"][name].as_str().unwrap();
    let certbot = |action: &str| {
        let mut command = Command::new(&certbot);
        command.args([action, "--non-interactive", "--server", setting("directory")]);
        for option in ["--config-dir", "--work-dir", "--logs-dir"] {
            command.arg(option).arg(directory.join("certbot"));
        }
        command.env("REQUESTS_CA_BUNDLE", setting("ca")).env("no_proxy", "*");
        command
    };

    // The first certificate is issued through nginx.
    let webroot = directory.join("webroot");
    std::fs::create_dir(&webroot).unwrap();
    let plain_server = format!(
        "server {{
             listen {};
             server_name {HOST};
             location /.well-known/acme-challenge/ {{ root {}; }}
             location / {{ return 301 https://$host$request_uri; }}
         }}",
        site.plain,
        webroot.display(),
    );
    let running = hsm_e2e::nginx(&nginx, directory, &plain_server, site.plain);
    let mac_key = std::fs::read_to_string(setting("eab-key-file")).unwrap();
    let mut issue = certbot("certonly");
    issue.args(["--agree-tos", "--register-unsafely-without-email", "--domain", HOST]);
    issue.args(["--eab-kid", setting("eab-kid"), "--eab-hmac-key", mac_key.trim()]);
    run(issue.args(["--webroot", "--webroot-path"]).arg(&webroot)).success();
    drop(running);
    let upstream = Upstream::start();
    let live = directory.join("certbot/live").join(HOST);
    let http = format!(
        "{plain_server}
         server {{
             listen {} ssl;
             server_name {HOST};
             ssl_certificate {live}/fullchain.pem;
             ssl_certificate_key {live}/privkey.pem;
             location / {{ proxy_pass {}; }}
         }}",
        site.tls,
        upstream.url(),
        live = live.display(),
    );
    drop(hsm_e2e::nginx(&nginx, directory, &http, site.tls));

    // The proxy runs the unedited import, with `[hsm]` added.
    let stack = Stack::start();
    let key = live.join("privkey.pem");
    let import_key = |label: &str| {
        let import = ["key", "import", "--usage", "tls-server", "--label", label, "--file"];
        run(stack.hsm_as("web").args(import).arg(&key)).success();
    };
    import_key("first");
    let file = directory.join("nginx.conf");
    let imported = run(Command::new(binary("hsm-proxy")).args(["import", "nginx"]).arg(file));
    let default: Table = front::configuration(&stack, Path::new(""), site.tls, "").parse().unwrap();
    let text = format!("{}\n[hsm]\n{}", imported.stdout, default["hsm"].as_table().unwrap());
    let program = Command::new(binary("hsm-proxy"));
    let _proxy = ProxyProcess::run(program, site.tls, &stack, directory, &text);

    let first_key = std::fs::read(&key).unwrap();
    run(certbot("renew").args(["--force-renewal", "--no-random-sleep-on-renew"])).success();
    assert!(std::fs::read(&key).unwrap() != first_key, "certbot did not renew");
    // This is the job of the deploy hook in docs/tls.md.
    import_key("renewed");
    let public_key = directory.join("renewed.pub");
    let mut extract = Command::new(openssl);
    run(extract.args(["pkey", "-pubout", "-in"]).arg(&key).arg("-out").arg(&public_key)).success();
    let root = authority.root();
    wait::eventually("the renewed certificate", || {
        let mut curl = site.curl(HOST, &root);
        run(curl.args(["--fail", "--pinnedpubkey"]).arg(&public_key)).code == Some(0)
    });
    assert!(matches!(imported.code, Some(0 | 2)), "{}", imported.stderr);
}
