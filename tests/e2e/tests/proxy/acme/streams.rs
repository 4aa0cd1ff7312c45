//! Streams get their certificates through ports that they don't listen on.

use hsm_e2e::{Authority, AuthorityTools, Stack, Upstream, address, run, wait};

use super::{HOST, ProxyProcess, TIMEOUT};

#[test]
#[ignore = "needs pebble"]
fn streams_with_one_first_host_share_a_certificate_with_either_challenge() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(directory.path());
    let mut authority =
        Authority::prepare(AuthorityTools::find(), directory.path(), proxy.options());
    authority.start();
    let [imap, smtp, mqtt] = address::free();
    let to = upstream.url().replace("http:", "tcp:");
    let stream = |address, hosts: &str, keys: &str| {
        format!(
            "[[stream]]\nlisten = ['{address}']\nhost = [{hosts}]\ncert = 'acme'\nto = '{to}'\n\
             {keys}\n"
        )
    };
    let tables = [
        authority.settings(),
        stream(imap, &format!("'{HOST}', 'imap.example'"), ""),
        stream(smtp, "'mail.example'", ""),
        stream(smtp, &format!("'{HOST}', 'smtp.example'"), ""),
        stream(mqtt, "'mqtt.example'", "acme.challenge = 'http-01'"),
    ];
    proxy.configure(&stack, &upstream.url(), &tables.concat());
    proxy.start();

    let root = authority.root();
    for (address, host) in [
        (imap, "imap.example"),
        (smtp, "smtp.example"),
        (smtp, "mail.example"),
        (mqtt, "mqtt.example"),
    ] {
        proxy.tls = address;
        wait::until("the stream is served with its certificate", TIMEOUT, || {
            (run(proxy.curl(host, &root).arg("--no-alpn")).code == Some(0)).then_some(())
        });
    }
    let files = std::fs::read_dir(directory.path().join("acme")).unwrap();
    let files = files.map(|entry| entry.unwrap().path());
    assert_eq!(files.filter(|path| path.extension().is_some_and(|it| it == "pem")).count(), 3);
}
