//! Tests of pinned certificates.

use std::time::Duration;

use hsm_proxy_config::trust::pinned::{PinnedCertificates, verify_name, verify_purpose};
use keycore_wire::der::element;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    PublicKeyData,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error, ExtendedKeyPurpose};

/// Creates a self-signed CA certificate with this common name and these alternative names.
pub(crate) fn self_signed_ca(
    key: &KeyPair,
    common_name: &str,
    alternative: &[&str],
) -> CertificateDer<'static> {
    let names: Vec<_> = alternative.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.self_signed(key).unwrap().der().clone()
}

/// Creates a version 1 certificate, as `openssl x509 -req` does without extensions. It is valid
/// until 2049. Its signature is empty, because an anchor's self-signature is never verified.
pub(crate) fn version_1(key: &KeyPair, common_name: &str) -> CertificateDer<'static> {
    let common_name =
        element(0x30, &[&[6, 3, 0x55, 4, 3], &element(0x0c, &[common_name.as_bytes()])]);
    let name = element(0x30, &[&element(0x31, &[&common_name])]);
    // ecdsa-with-SHA256
    let algorithm = element(0x30, &[&[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2]]);
    let validity =
        element(0x30, &[&element(0x17, &[b"200101000000Z"]), &element(0x17, &[b"491231235959Z"])]);
    let spki = key.subject_public_key_info();
    let content = element(0x30, &[&[2, 1, 7], &algorithm, &name, &validity, &name, &spki]);
    element(0x30, &[&content, &algorithm, &[3, 2, 0, 0]]).into()
}

fn unknown_issuer() -> Error {
    CertificateError::UnknownIssuer.into()
}

#[test]
fn only_the_exact_certificate_is_accepted_while_valid() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let [one, other] = [version_1(&key, "a.test"), self_signed_ca(&key, "a.test", &["a.test"])];
    let pinned = PinnedCertificates::new([&one]);
    let in_year =
        |year: u64| UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
    pinned.accept(&one, in_year(2030), unknown_issuer()).unwrap();
    assert_eq!(
        pinned.accept(&other, in_year(2030), unknown_issuer()),
        Err(unknown_issuer()),
        "the same key and name are not enough"
    );
    let expired = pinned.accept(&one, in_year(2051), unknown_issuer());
    assert!(matches!(
        expired,
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. }))
    ));
    let early = pinned.accept(&one, in_year(2019), unknown_issuer());
    assert!(matches!(
        early,
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. }))
    ));
    let revoked = Error::from(CertificateError::Revoked);
    assert_eq!(
        pinned.accept(&one, in_year(2030), revoked.clone()),
        Err(revoked),
        "pinning does not override a revocation"
    );
}

#[test]
fn a_certificate_for_another_purpose_is_not_accepted() {
    use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    for (usages, for_clients, for_servers) in [
        (vec![], true, true),
        (vec![Any], true, true),
        (vec![ClientAuth], true, false),
        (vec![ServerAuth], false, true),
        (vec![ClientAuth, ServerAuth], true, true),
    ] {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.extended_key_usages.clone_from(&usages);
        let certificate = params.self_signed(&key).unwrap().der().clone();
        let is_for = |purpose| verify_purpose(&certificate, purpose).is_ok();
        let actual =
            (is_for(ExtendedKeyPurpose::ClientAuth), is_for(ExtendedKeyPurpose::ServerAuth));
        assert_eq!(actual, (for_clients, for_servers), "{usages:?}");
    }
}

#[test]
fn common_name_is_used_only_without_alternative_names() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    for (common, alternative, name, expected) in [
        ("a.test", &[][..], "a.test", true),
        ("A.test", &[], "a.TEST", true),
        ("a.test", &[], "b.test", false),
        ("Default Device Certificate", &[], "192.0.2.1", true),
        ("Default Device Certificate", &["b.test"], "a.test", false),
        ("*.test", &[], "b.test", true),
        ("*.test", &[], "c.b.test", false),
        ("127.0.0.1", &[], "127.0.0.1", true),
        ("127.0.0.1", &[], "127.0.0.2", false),
        ("a.test", &["b.test"], "a.test", false),
        ("a.test", &["b.test"], "b.test", true),
    ] {
        let name = ServerName::try_from(name).unwrap();
        let certificate = self_signed_ca(&key, common, alternative);
        assert_eq!(
            verify_name(&certificate, &name).is_ok(),
            expected,
            "{common} {alternative:?} {name:?}"
        );
        if alternative.is_empty() {
            assert_eq!(
                verify_name(&version_1(&key, common), &name).is_ok(),
                expected,
                "{common} {name:?}"
            );
        }
    }
}
