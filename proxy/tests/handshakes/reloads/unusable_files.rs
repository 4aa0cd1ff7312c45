//! A file that can't be used affects only what uses it.

use std::fs;
use std::path::Path;

use hsm_proxy::{CertificateSource, ClientAuth, Config};

use crate::support::{Client, ClientCa, Signing, TestProxy, config, request};

const A: &str = "a.example";
const B: &str = "b.example";

/// A user whose password is `secret`.
const ANN: &str = "ann:$2y$04$vQJpDInvW/Jmtuq8PEX43eUnagNIglo6vn6Ng.QrYz1UR6h8Ddwgq\n";

/// Returns the status of a request by ann; `None` if the handshake fails.
fn status(client: &Client, host: &str) -> Option<u16> {
    let mut connection = client.connect(host).ok()?;
    let message = format!(
        "GET / HTTP/1.1\r\nHost: {host}\r\nAuthorization: Basic YW5uOnNlY3JldA==\r\n\
         Connection: close\r\n\r\n"
    );
    request(&mut connection, &message).get(9..12)?.parse().ok()
}

/// Whether the site accepts the client's certificate.
fn is_accepted(client: &Client, host: &str) -> bool {
    client.connect(host).and_then(|mut connection| connection.probe()).is_ok()
}

#[track_caller]
fn assert_reported(proxy: &TestProxy, site: &str, problem: &str, file: &Path) {
    let metrics = proxy.metrics();
    let alerted = if problem == "stale-file" { "stale_certificates" } else { "failing_sites" };
    for line in [
        format!("hsm_proxy_site_problem{{site=\"{site}\",problem=\"{problem}\"}} 1\n"),
        format!("hsm_proxy_{alerted} 1\n"),
    ] {
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
    let readiness = proxy.admin("/readyz");
    assert!(readiness.starts_with("HTTP/1.1 200"), "{readiness}");
    assert!(readiness.contains(file.to_str().unwrap()), "{readiness}");
}

#[track_caller]
fn assert_healthy(proxy: &TestProxy) {
    let metrics = proxy.metrics();
    assert!(!metrics.contains("hsm_proxy_site_problem{"), "{metrics}");
}

#[test]
fn a_missing_password_file_delays_no_revocation_or_renewal() {
    let directory = tempfile::tempdir().unwrap();
    let users = directory.path().join("users");
    let ca = ClientCa::new();
    let mut config = config(&[&[A], &[B]]);
    config.sites[0].basic_auth = Some(users.clone());
    config.sites[1].client_auth = Some(ClientAuth::Require);
    config.sites[1].client_ca = Some(ca.file());
    config.sites[1].client_crl = vec![ca.revoke(&[])];
    let mut proxy = TestProxy::start(config, Signing::Immediate);
    assert_eq!(status(&Client::new(&proxy), A), Some(503));
    assert_reported(&proxy, A, "unusable-file", &users);

    fs::write(&users, ANN).unwrap();
    proxy.reload(&proxy.config()).unwrap();
    assert_healthy(&proxy);
    assert_eq!(status(&Client::new(&proxy), A), Some(200));

    fs::remove_file(&users).unwrap();
    ca.revoke(&[1]);
    proxy.renew(B);
    for _ in 0..2 {
        proxy.reload(&proxy.config()).unwrap_err();
        assert_eq!(status(&Client::new(&proxy), A), Some(503));
        assert_reported(&proxy, A, "unusable-file", &users);
    }
    // These clients trust only the renewed certificate.
    let client = |serial| Client::new(&proxy).with_certificate(&ca.issue("alice", serial));
    assert_eq!([1, 2].map(|serial| is_accepted(&client(serial), B)), [false, true]);
}

#[test]
fn a_previous_client_ca_is_used_only_with_its_names() {
    let ca = ClientCa::new();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("ca.pem");
    for new_file in [file.clone(), directory.path().join("typo")] {
        for names in [&["alice"][..], &[], &["bob"]] {
            fs::copy(ca.file(), &file).unwrap();
            let mut config = config(&[&[A]]);
            config.sites[0].client_auth = Some(ClientAuth::Require);
            config.sites[0].client_ca = Some(file.clone());
            config.sites[0].client_names = vec!["alice".to_owned()];
            let proxy = TestProxy::start(config, Signing::Immediate);
            let mut edited = proxy.config();
            fs::write(&new_file, "damaged").unwrap();
            edited.sites[0].client_ca = Some(new_file.clone());
            edited.sites[0].client_names = names.iter().map(ToString::to_string).collect();
            for _ in 0..2 {
                proxy.reload(&edited).unwrap_err();
                let client = |name| Client::new(&proxy).with_certificate(&ca.issue(name, 1));
                let accepted = ["alice", "bob"].map(|it| is_accepted(&client(it), A));
                assert_eq!(accepted, [true, false], "{new_file:?} {names:?}");
            }
        }
    }
}

#[test]
fn half_written_client_files_admit_nobody_new() {
    let ca = ClientCa::new();
    let crl = ca.revoke(&[1]);
    let mut guarded = config(&[&[A], &[B]]);
    guarded.sites[0].client_auth = Some(ClientAuth::Require);
    guarded.sites[0].client_ca = Some(ca.file());
    guarded.sites[0].client_crl = vec![crl.clone()];
    fs::write(&crl, "").unwrap();
    let proxy = TestProxy::start(guarded, Signing::Immediate);
    let guarded = proxy.config();
    let accepted = || {
        let client = |serial| Client::new(&proxy).with_certificate(&ca.issue("alice", serial));
        [Client::new(&proxy), client(1), client(2)].map(|client| is_accepted(&client, A))
    };

    assert_eq!(accepted(), [false; 3], "there is no good version");
    assert_reported(&proxy, A, "unusable-file", &crl);
    assert_eq!(status(&Client::new(&proxy), B), Some(200));

    ca.revoke(&[1]);
    for file in [crl, ca.file()] {
        proxy.reload(&guarded).unwrap();
        assert_healthy(&proxy);
        let whole = fs::read(&file).unwrap();
        for length in [0, whole.len() / 2] {
            fs::write(&file, &whole[..length]).unwrap();
            proxy.reload(&guarded).unwrap_err();
            assert_eq!(accepted(), [false, false, true], "{length} bytes of {file:?}");
            assert!(proxy.admin("/readyz").contains(file.to_str().unwrap()));
        }
        fs::write(&file, whole).unwrap();
    }
}

#[test]
fn a_missing_file_of_any_other_kind_fails_only_its_site() {
    let directory = tempfile::tempdir().unwrap();
    let missing = directory.path().join("missing");
    let upstream = |key: &str| {
        let text = format!(
            "[[upstream]]\nname = 'inner'\nservers = ['https://127.0.0.1:1']\n{key} = {missing:?}"
        );
        Config::parse(&text).unwrap().upstreams
    };
    for (setting, site, problem, expected) in [
        ("directory", A, "unusable-file", None),
        ("root", A, "unusable-file", Some(404)),
        ("error-pages", A, "stale-file", Some(200)),
        ("tls-ca", "upstream inner", "unusable-file", Some(503)),
        ("client-cert", "upstream inner", "unusable-file", Some(503)),
    ] {
        let mut config = config(&[&[A], &[B]]);
        let broken = &mut config.sites[0];
        match setting {
            "directory" => broken.cert = CertificateSource::Directory(missing.clone()),
            "root" => broken.to = format!("files:{}", missing.display()).parse().unwrap(),
            "error-pages" => broken.error_pages = Some(missing.clone()),
            key => (broken.to, config.upstreams) = ("inner".parse().unwrap(), upstream(key)),
        }
        let proxy = TestProxy::start(config, Signing::Immediate);
        let client = Client::new(&proxy);
        assert_eq!([A, B].map(|host| status(&client, host)), [expected, Some(200)], "{setting}");
        assert_reported(&proxy, site, problem, &missing);
    }
}
