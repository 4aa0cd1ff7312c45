//! Sites with several certificates.

use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::version::{TLS12, TLS13};

use crate::support::{Client, Signing, TestProxy, config};

fn with_certificates(kinds: &[&str]) -> hsm_proxy::Config {
    let mut config = config(&[&["a.example"]]);
    config.sites[0].cert =
        hsm_proxy::CertificateSource::Files(kinds.iter().map(Into::into).collect());
    config
}

#[test]
fn each_client_gets_the_certificate_that_it_can_verify() {
    let proxy = TestProxy::start(with_certificates(&["rsa", "p256", "p384"]), Signing::Immediate);
    for version in [&TLS13, &TLS12] {
        for (scheme_filter, certificate) in [
            ("", "a.example p256"), // although RSA is named first
            ("ECDSA", "a.example p256"),
            ("P384", "a.example p384"),
            ("RSA", "a.example"),
        ] {
            let client = Client::new(&proxy).versions(&[version]).scheme_filter(scheme_filter);
            let connection = client.connect("a.example").unwrap();
            assert_eq!(
                connection.certificate(),
                proxy.certificate(certificate),
                "{version:?} {scheme_filter}"
            );
        }
    }
    // In TLS 1.2, the cipher suite determines the type of the key.
    let client = Client::new(&proxy).versions(&[&TLS12]).suites("_RSA_");
    let connection = client.connect("a.example").unwrap();
    assert_eq!(connection.certificate(), proxy.certificate("a.example"));
}

#[test]
fn in_tls12_the_clients_groups_limit_the_certificate() {
    for (kinds, version, groups, expected) in [
        (&["p384", "rsa"][..], &TLS12, &[X25519, SECP256R1], "a.example rsa"),
        (&["p384", "rsa", "p256"], &TLS12, &[X25519, SECP256R1], "a.example p256"),
        (&["p384", "rsa"], &TLS12, &[X25519, SECP384R1], "a.example"),
        (&["p384", "rsa"], &TLS13, &[X25519, SECP256R1], "a.example"),
        // This client accepts a curve that it has not offered.
        (&["p384"], &TLS12, &[X25519, SECP256R1], "a.example"),
    ] {
        let proxy = TestProxy::start(with_certificates(kinds), Signing::Immediate);
        let client = Client::new(&proxy).versions(&[version]).groups(groups);
        let connection = client.connect("a.example").unwrap();
        assert_eq!(connection.certificate(), proxy.certificate(expected), "{kinds:?} {version:?}");
    }
}

#[test]
fn a_client_that_can_verify_none_gets_the_right_alert() {
    let proxy = TestProxy::start(with_certificates(&["p256", "p384"]), Signing::Immediate);
    for version in [&TLS13, &TLS12] {
        let client = Client::new(&proxy).versions(&[version]).scheme_filter("RSA");
        let error = client.connect("a.example").err().unwrap().to_string();
        assert!(error.contains("HandshakeFailure"), "{error}");
    }
}

#[test]
fn certificate_that_is_never_selected_is_rejected() {
    let error = TestProxy::try_start(with_certificates(&["p256", "p256"]), Signing::Immediate)
        .err()
        .unwrap();
    assert!(error.is_configuration());
    let error = error.to_string();
    assert!(error.contains("site a.example") && error.contains("0-1-p256.pem"), "{error}");
}
