//! Client certificates: required, optional and revoked; what upstreams learn about them; and
//! tickets after a change of the policy.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hsm_proxy::{ClientAuth, Config};
use rustls::HandshakeKind;
use rustls::version::{TLS12, TLS13};

use crate::support::{Client, ClientCa, Signing, TestProxy, config, get};

fn with_client_auth(ca: &ClientCa, auth: ClientAuth, revoked: Vec<PathBuf>) -> Config {
    let mut config = config(&[&["a.example"], &["open.example"]]);
    config.sites[0].client_auth = Some(auth);
    config.sites[0].client_ca = Some(ca.file());
    config.sites[0].client_crl = revoked;
    config
}

#[test]
fn required_client_certificate_is_enforced() {
    let ca = ClientCa::new();
    let other = ClientCa::new();
    let proxy = TestProxy::start(
        with_client_auth(&ca, ClientAuth::Require, Vec::new()),
        Signing::Immediate,
    );
    for version in [&TLS13, &TLS12] {
        let client = || Client::new(&proxy).versions(&[version]);
        let mut connection =
            client().with_certificate(&ca.issue("alice", 1)).connect("a.example").unwrap();
        let response = get(&mut connection, "a.example");
        assert!(response.contains("x-client-cert-subject: CN=alice"), "{response}");
        assert!(response.contains("x-client-cert-verified: SUCCESS"), "{response}");
        for refused in [client(), client().with_certificate(&other.issue("alice", 1))] {
            // In TLS 1.3, the client's part of the handshake is over before the server has seen the
            // client's certificate.
            let refused =
                refused.connect("a.example").and_then(|mut connection| connection.probe());
            // The client learns the reason.
            let Err(error) = refused else { panic!("{version:?}: a certificate is required") };
            assert!(error.to_string().contains("alert"), "{version:?}: {error}");
        }
        // Other sites don't ask for a certificate.
        let mut connection = client().connect("open.example").unwrap();
        let response = get(&mut connection, "open.example");
        assert!(!response.contains("x-client-cert"), "{response}");
    }
}

#[test]
fn pinned_self_signed_certificate_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let key = Arc::new(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let mut parameters = rcgen::CertificateParams::new(Vec::new()).unwrap();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    parameters.distinguished_name.push(rcgen::DnType::CommonName, "carol");
    let certificate = parameters.self_signed(&*key).unwrap();
    let file = directory.path().join("carol.pem");
    std::fs::write(&file, certificate.pem()).unwrap();
    let mut settings = with_client_auth(&ClientCa::new(), ClientAuth::Require, Vec::new());
    settings.sites[0].client_ca = Some(file);
    let proxy = TestProxy::start(settings, Signing::Immediate);
    for version in [&TLS13, &TLS12] {
        let client = Client::new(&proxy).versions(&[version]);
        let identity = (certificate.der().clone(), Arc::clone(&key));
        let mut connection = client.with_certificate(&identity).connect("a.example").unwrap();
        let response = get(&mut connection, "a.example");
        assert!(response.contains("x-client-cert-verified: SUCCESS"), "{version:?}: {response}");
    }
}

#[test]
fn requested_client_certificate_is_optional() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(
        with_client_auth(&ca, ClientAuth::Request, Vec::new()),
        Signing::Immediate,
    );
    let response = get(&mut Client::new(&proxy).connect("a.example").unwrap(), "a.example");
    assert!(response.contains("x-client-cert-verified: NONE"), "{response}");
    let mut connection =
        Client::new(&proxy).with_certificate(&ca.issue("bob", 2)).connect("a.example").unwrap();
    assert!(get(&mut connection, "a.example").contains("x-client-cert-subject: CN=bob"));
}

#[test]
fn a_revoked_certificate_is_refused() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(
        with_client_auth(&ca, ClientAuth::Require, vec![ca.revoke(&[7])]),
        Signing::Immediate,
    );
    let connect = |serial| {
        let client =
            Client::new(&proxy).with_certificate(&ca.issue("alice", serial)).versions(&[&TLS12]);
        client.connect("a.example").map(drop)
    };
    connect(6).unwrap();
    let error = connect(7).unwrap_err().to_string();
    assert!(error.contains("CertificateRevoked"), "{error}");
}

#[test]
fn connection_to_another_site_does_not_bypass_client_auth() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(
        with_client_auth(&ca, ClientAuth::Require, Vec::new()),
        Signing::Immediate,
    );
    let mut connection = Client::new(&proxy).connect("open.example").unwrap();
    let response = get(&mut connection, "a.example");
    assert!(response.starts_with("HTTP/1.1 421"), "{response}");
}

#[test]
fn ticket_is_invalid_after_the_client_policy_changes() {
    let ca = ClientCa::new();
    let other = ClientCa::new();
    let configuration = with_client_auth(&ca, ClientAuth::Require, Vec::new());
    let proxy = TestProxy::start(configuration, Signing::Immediate);
    for version in [&TLS13, &TLS12] {
        let before = proxy.config();
        let client =
            Client::new(&proxy).versions(&[version]).with_certificate(&ca.issue("alice", 1));
        let resumed = |client: &Client| {
            let mut connection = client.connect("a.example").ok()?;
            connection.probe().ok()?; // receives the ticket or an alert
            Some(connection.tls().handshake_kind() == Some(HandshakeKind::Resumed))
        };
        assert_eq!(resumed(&client), Some(false));
        assert_eq!(resumed(&client), Some(true), "a verified client resumes");
        // The ticket keys are the same, but the CA differs. So neither the ticket nor the
        // certificate is accepted.
        let mut changed = before.clone();
        changed.sites[0].client_ca = Some(other.file());
        proxy.reload(&changed).unwrap();
        assert_eq!(resumed(&client), None, "{version:?}");
        // A revocation also ends the sessions of the revoked client.
        let mut changed = before.clone();
        changed.sites[0].client_crl = vec![ca.revoke(&[1])];
        proxy.reload(&changed).unwrap();
        assert_eq!(resumed(&client), None, "{version:?}");
        // So does removing its name from `client-names`.
        let mut changed = before.clone();
        changed.sites[0].client_names = vec!["bob".to_owned(), "alice".to_owned()];
        proxy.reload(&changed).unwrap();
        assert_eq!([resumed(&client), resumed(&client)], [Some(false), Some(true)], "{version:?}");
        changed.sites[0].client_names.pop();
        proxy.reload(&changed).unwrap();
        assert_eq!(resumed(&client), None, "{version:?}");
        proxy.reload(&before).unwrap();
    }
}

#[test]
fn session_does_not_outlive_the_client_certificate() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(
        with_client_auth(&ca, ClientAuth::Require, Vec::new()),
        Signing::Immediate,
    );
    for version in [&TLS13, &TLS12] {
        let soon = SystemTime::now() + Duration::from_secs(3);
        let client = Client::new(&proxy)
            .versions(&[version])
            .with_certificate(&ca.issue_until("alice", 1, soon));
        let exchange = |client: &Client| {
            let mut connection = client.connect("a.example")?;
            connection.probe()?;
            std::io::Result::Ok(connection.tls().handshake_kind() == Some(HandshakeKind::Resumed))
        };
        assert!(!exchange(&client).unwrap());
        assert!(exchange(&client).unwrap());
        // The only way is to wait for the clock. X.509 counts whole seconds.
        while SystemTime::now() < soon + Duration::from_secs(1) {
            std::thread::sleep(Duration::from_millis(50));
        }
        let error = exchange(&client).unwrap_err().to_string();
        assert!(error.contains("alert: CertificateExpired"), "{version:?}: {error}");
    }
}
