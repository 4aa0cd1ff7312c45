//! Tests of OCSP response validation.

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, IsCa, Issuer, KeyPair, SerialNumber,
};
use time::macros::datetime;

use super::*;

/// A certificate and its issuer's.
struct TestChain {
    chain: Vec<CertificateDer<'static>>,
    pem: String,
}

fn test_chain(serial: u8, extensions: Vec<CustomExtension>) -> TestChain {
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "CA");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca_certificate = ca.self_signed(&ca_key).unwrap();
    let mut leaf = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
    leaf.serial_number = Some(SerialNumber::from_slice(&[serial]));
    leaf.custom_extensions = extensions;
    let leaf = leaf
        .signed_by(
            &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            &Issuer::new(ca, ca_key),
        )
        .unwrap();
    let chain = vec![leaf.der().clone(), ca_certificate.der().clone()];
    TestChain { chain, pem: leaf.pem() + &ca_certificate.pem() }
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    keycore_wire::der::element(tag, &[content])
}

/// Builds a response with a SHA-1 CertID, as real responders do.
fn response(issued: &TestChain, serial: u8, status: &[u8], next_update: Option<&str>) -> Vec<u8> {
    let leaf = parse(&issued.chain[0]).unwrap();
    let issuer = parse(&issued.chain[1]).unwrap();
    let hash = |bytes: &[u8]| element(OCTET_STRING, &Hash::Sha1.digest(bytes).unwrap());
    let sha1 = element(SEQUENCE, &[6, 5, 0x2b, 0x0e, 3, 2, 0x1a, 5, 0]);
    let id = [
        sha1,
        hash(leaf.issuer().as_raw()),
        hash(&issuer.public_key().subject_public_key.data),
        element(INTEGER, &[serial]),
    ];
    let time = |text: &str| element(GENERALIZED_TIME, text.as_bytes());
    let mut single =
        [element(SEQUENCE, &id.concat()), status.to_vec(), time("20260101000000Z")].concat();
    if let Some(next) = next_update {
        single.extend(element(CONTEXT_0, &time(next)));
    }
    let responder = element(RESPONDER_BY_KEY, &element(OCTET_STRING, &[7; 20]));
    let list = element(SEQUENCE, &element(SEQUENCE, &single));
    let data = element(SEQUENCE, &[responder, time("20260101000000Z"), list].concat());
    let signed = [data, element(SEQUENCE, &[]), element(3, &[0, 1])].concat();
    let basic = element(OCTET_STRING, &element(SEQUENCE, &signed));
    let oid = element(OBJECT_IDENTIFIER, &[0x2b, 6, 1, 5, 5, 7, 0x30, 1, 1]);
    let bytes = element(CONTEXT_0, &element(SEQUENCE, &[oid, basic].concat()));
    element(SEQUENCE, &[element(ENUMERATED, &[0]), bytes].concat())
}

const GOOD: &[u8] = &[0x80, 0];

fn check(der: &[u8], issued: &TestChain, now: OffsetDateTime) -> Result<SystemTime, OcspError> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("a.ocsp");
    std::fs::write(&file, der).unwrap();
    OcspResponse::load(&file)?.valid_until(&issued.chain, &file, now)
}

#[test]
fn response_is_valid_only_for_its_certificate_and_period() {
    let issued = test_chain(7, Vec::new());
    let now = datetime!(2026-01-02 00:00 UTC);
    let next = Some("20260103000000Z");
    let good = response(&issued, 7, GOOD, next);
    assert_eq!(
        check(&good, &issued, now).unwrap(),
        SystemTime::from(datetime!(2026-01-03 00:00 UTC))
    );

    let error_of =
        |der: &[u8], issued: &TestChain, now| check(der, issued, now).unwrap_err().to_string();
    assert!(error_of(&good, &issued, datetime!(2026-01-03 00:00 UTC)).contains("was valid until"));
    assert!(
        error_of(&good, &issued, datetime!(2025-12-31 00:00 UTC)).contains("is not valid before")
    );
    // The responder's clock may be some seconds ahead.
    check(&good, &issued, datetime!(2025-12-31 23:59:30 UTC)).unwrap();
    assert!(
        error_of(&good, &issued, datetime!(2025-12-31 23:50 UTC)).contains("is not valid before")
    );
    let revoked = [&[0xa1, 17, 0x18, 15][..], b"20260101000000Z"].concat();
    let revoked = response(&issued, 7, &revoked, next);
    assert!(error_of(&revoked, &issued, now).contains("the certificate is revoked"));
    let unknown = response(&issued, 7, &[0x82, 0], next);
    assert!(error_of(&unknown, &issued, now).contains("unknown to the responder"));
    let endless = response(&issued, 7, GOOD, None);
    assert!(error_of(&endless, &issued, now).contains("no expiry time"));
    let other_serial = response(&issued, 8, GOOD, next);
    assert!(error_of(&other_serial, &issued, now).contains("another certificate"));
    assert!(
        error_of(&good, &test_chain(7, Vec::new()), now).contains("another issuer"),
        "same name, another key"
    );
    assert!(error_of(&element(SEQUENCE, &[10, 1, 6]), &issued, now).contains("(6)"));
    assert!(error_of(&[0x30; 70_000], &issued, now).contains("is longer"));
}

#[test]
fn truncated_or_corrupted_response_does_not_panic() {
    let issued = test_chain(7, Vec::new());
    let good = response(&issued, 7, GOOD, Some("20260103000000Z"));
    for offset in 0..good.len() {
        assert_eq!(parse_responses(&good[..offset]).unwrap_err(), NotDer, "{offset}");
        let mut flipped = good.clone();
        flipped[offset] ^= 0xff;
        let _read = parse_responses(&flipped);
    }
    assert_eq!(parse_responses(&[&good[..], &[0]].concat()).unwrap_err(), NotDer);
}

#[test]
fn must_staple_certificate_without_a_response_is_reported() {
    let feature =
        CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 24], vec![0x30, 3, 2, 1, 5]);
    let directory = tempfile::tempdir().unwrap();
    let certificate = directory.path().join("a.pem");
    let file = directory.path().join("a.ocsp");
    let to = "http://127.0.0.1:1".parse().unwrap();
    let mut site =
        SiteSettings::new(vec!["a.example".parse().unwrap()], vec![certificate.clone()], to);
    let now = datetime!(2026-01-02 00:00 UTC);
    for (must_staple, extensions) in [(true, vec![feature]), (false, Vec::new())] {
        let issued = test_chain(7, extensions);
        std::fs::write(&certificate, &issued.pem).unwrap();
        let chain = Chain::load(&certificate).unwrap();
        site.ocsp.clear();
        let problems = inspect(&site, &chain, now);
        assert_eq!(
            problems.iter().any(|problem| problem.to_string().contains("RFC 7633")),
            must_staple,
            "{problems:?}"
        );
        std::fs::write(&file, response(&issued, 7, GOOD, Some("20260103000000Z"))).unwrap();
        site.ocsp = vec![file.clone()];
        assert_eq!(inspect(&site, &chain, now), []);
        let late = inspect(&site, &chain, datetime!(2026-02-02 00:00 UTC));
        assert!(
            late[0].to_string().starts_with("not stapled: ")
                && late.len() == 1 + usize::from(must_staple),
            "{late:?}"
        );
    }
}

#[test]
fn future_response_is_rechecked_once_valid() {
    let recheck_at = datetime!(2026-01-02 00:00 UTC);
    let staple = |recheck_at| Staple {
        site: "a.example".into(),
        until: None,
        recheck_at,
        responses: Vec::new(),
    };
    let late = recheck_at + time::Duration::SECOND;
    assert!(staple(Some(recheck_at)).needs_recheck(late, false));
    assert!(!staple(Some(recheck_at)).needs_recheck(recheck_at - time::Duration::SECOND, false));
    assert!(!staple(None).needs_recheck(late, false));
    assert!(staple(None).needs_recheck(late, true), "a clock step forces a recheck");
    let until = Some(SystemTime::now());
    assert!(!Staple { until, ..staple(None) }.needs_recheck(late, true), "it is stapled");
}

#[test]
fn fifo_is_rejected_without_blocking() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("pipe");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &pipe,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RUSR,
        0,
    )
    .unwrap();
    let error = OcspResponse::load(&pipe).unwrap_err().to_string();
    assert!(error.contains("not a regular file"), "{error}");
}
