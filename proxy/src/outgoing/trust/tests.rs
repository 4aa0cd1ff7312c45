//! Tests of server verification with pinned certificates.

use rcgen::KeyPair;
use rustls::crypto::aws_lc_rs as provider;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, ServerConfig, ServerConnection, SupportedProtocolVersion,
};

use super::*;
use crate::certs::pinned_tests::{self_signed_ca, version_1};

/// Performs a handshake with a server that presents `certificate` and signs with `key`. The client
/// trusts `anchor`.
fn handshake(
    certificate: &CertificateDer<'static>,
    key: &KeyPair,
    anchor: &CertificateDer<'static>,
    name: &str,
    version: &'static SupportedProtocolVersion,
) -> io::Result<()> {
    let provider = Arc::new(provider::default_provider());
    let key = provider
        .key_provider
        .load_private_key(PrivateKeyDer::try_from(key.serialize_der()).unwrap());
    let server_cert = CertifiedKey::new(vec![certificate.clone()], key.unwrap());
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let server = server.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
    let server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(server_cert)));
    let verifier = ServerVerifier::new(std::slice::from_ref(anchor)).unwrap().unwrap();
    let client =
        ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
    let client =
        client.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    while client.is_handshaking() {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes)?;
        server.read_tls(&mut &bytes[..])?;
        server.process_new_packets().map_err(io::Error::other)?;
        bytes.clear();
        while server.wants_write() {
            server.write_tls(&mut bytes)?;
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            client.read_tls(&mut rest)?;
            client.process_new_packets().map_err(io::Error::other)?;
        }
    }
    Ok(())
}

#[test]
fn a_pinned_certificate_requires_its_key_and_name() {
    let [key, wrong_key] = [
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    ];
    for version in [&TLS12, &TLS13] {
        for certificate in [
            self_signed_ca(&key, "x", &["a.test"]),
            self_signed_ca(&key, "a.test", &[]),
            version_1(&key, "a.test"),
        ] {
            let try_with = |key, name| handshake(&certificate, key, &certificate, name, version);
            try_with(&key, "a.test").unwrap();
            try_with(&wrong_key, "a.test").unwrap_err();
            try_with(&key, "b.test").unwrap_err();
            let other = self_signed_ca(&key, "other", &["a.test"]);
            handshake(&certificate, &key, &other, "a.test", version).unwrap_err();
        }
    }
}

#[test]
fn a_certificate_format_error_includes_advice() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let other = self_signed_ca(&key, "other", &["a.test"]);
    for (certificate, reason) in [
        (self_signed_ca(&key, "x", &["a.test"]), "CA:TRUE"),
        (version_1(&key, "a.test"), "version 1"),
    ] {
        let error =
            with_advice(handshake(&certificate, &key, &other, "a.test", &TLS13).unwrap_err());
        assert!(error.to_string().contains(reason), "{error}");
    }
}
