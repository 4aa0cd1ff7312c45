//! Tests of client certificate verification.

mod selection;

use std::fs;

use data_encoding::BASE64;
use rcgen::{CertificateRevocationListParams, Issuer, KeyPair, RevokedCertParams};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;

use super::{ClientAuth, ClientCertificates};
use crate::certs::pinned_tests::{self_signed_ca, version_1};
use crate::file_loader::FileLoader;

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64.encode(der))
}

/// Whether each certificate is accepted, with this content of `client-ca` and of `client-crl`.
fn accepted(
    ca: &str,
    crl: Option<&str>,
    presented: &[&CertificateDer<'_>],
) -> Result<Vec<bool>, String> {
    let directory = tempfile::tempdir().unwrap();
    let [anchors, list] = ["ca.pem", "crl.pem"].map(|name| directory.path().join(name));
    fs::write(&anchors, ca).unwrap();
    let lists: Vec<_> =
        crl.map(|crl| fs::write(&list, crl).map(|()| list).unwrap()).into_iter().collect();
    let clients = ClientCertificates::load(
        ClientAuth::Require,
        &anchors,
        &lists,
        &[],
        false,
        &FileLoader::default(),
    );
    let clients = clients.map_err(|error| error.to_string())?;
    Ok(presented.iter().map(|&it| clients.accepts(std::slice::from_ref(it))).collect())
}

#[test]
fn pinned_version_1_and_ca_certificates_are_accepted() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let old = version_1(&key, "old");
    let own = self_signed_ca(&key, "own", &[]);
    let other = self_signed_ca(&key, "other", &[]);
    let file = pem("CERTIFICATE", &old) + &pem("CERTIFICATE", &own);
    assert_eq!(accepted(&file, None, &[&old, &own, &other]).unwrap(), [true, true, false]);
}

#[test]
fn all_anchors_are_read_despite_bom_or_missing_newline() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let [one, other] = ["one", "other"].map(|name| self_signed_ca(&key, name, &[]));
    let [first, second] = [&one, &other].map(|der| pem("CERTIFICATE", der));
    for file in [format!("\u{feff}{first}{second}"), first.trim_end().to_owned() + &second] {
        assert_eq!(accepted(&file, None, &[&one, &other]).unwrap(), [true, true], "{file}");
    }
    let truncated = accepted(&(first + &second[..40]), None, &[]).unwrap_err();
    assert!(
        truncated.contains("ca.pem: line") && truncated.contains("END CERTIFICATE"),
        "{truncated}"
    );
}

#[test]
fn revoked_certificate_and_version_1_crl_are_rejected() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = version_1(&key, "old"); // its serial number is 7
    let now = OffsetDateTime::now_utc();
    let crl_of = |name: &str, serial: u64| {
        let mut issuer = rcgen::CertificateParams::new(Vec::new()).unwrap();
        issuer.distinguished_name = rcgen::DistinguishedName::new();
        issuer.distinguished_name.push(rcgen::DnType::CommonName, name);
        issuer.key_usages = vec![rcgen::KeyUsagePurpose::CrlSign];
        let revoked = RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: now - time::Duration::days(1),
            next_update: now + time::Duration::days(1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&Issuer::new(issuer, &key)).unwrap()
    };
    let file = pem("CERTIFICATE", &certificate);
    for (serial, is_accepted) in [(6, true), (7, false)] {
        let list = crl_of("old", serial).pem().unwrap();
        assert_eq!(
            accepted(&file, Some(&list), &[&certificate]).unwrap(),
            [is_accepted],
            "{serial}"
        );
    }
    // A file that has lost the issuer's list does not admit the certificate again.
    let directory = tempfile::tempdir().unwrap();
    let [anchors, crl] = ["ca.pem", "crl.pem"].map(|name| directory.path().join(name));
    fs::write(&anchors, &file).unwrap();
    let mut previous = None;
    for list in [crl_of("old", 7), crl_of("other", 6)] {
        fs::write(&crl, list.pem().unwrap()).unwrap();
        let files = FileLoader::new(previous.as_ref());
        let lists = std::slice::from_ref(&crl);
        let clients =
            ClientCertificates::load(ClientAuth::Require, &anchors, lists, &[], false, &files);
        assert!(!clients.unwrap().accepts(std::slice::from_ref(&certificate)));
        previous = Some(files.finish());
    }
    // Make a version 1 CRL: remove the version field (INTEGER 1), and subtract its three bytes from
    // the lengths of the two enclosing sequences.
    let list = crl_of("old", 7);
    let der = list.der();
    let offset = der.windows(3).position(|bytes| bytes == [2, 1, 1]).unwrap();
    let shorter = |offset: usize| der[offset].checked_sub(3).unwrap();
    let mut old = der.to_vec();
    let outer = if der[1] == 0x82 { 3 } else { 2 };
    (old[outer], old[offset - 1]) = (shorter(outer), shorter(offset - 1));
    old.drain(offset..offset + 3);
    let error = accepted(&file, Some(&pem("X509 CRL", &old)), &[]).unwrap_err();
    assert!(error.contains("version 1: set `crlnumber`"), "{error}");
    // Make a delta CRL: change the OID of the CRL number (2.5.29.20) to the delta CRL indicator's.
    let oid = der.windows(5).position(|bytes| bytes == [6, 3, 0x55, 29, 20]).unwrap();
    let mut delta = der.to_vec();
    delta[oid + 4] = 27;
    let error = accepted(&file, Some(&pem("X509 CRL", &delta)), &[]).unwrap_err();
    assert!(error.contains("use the CA's complete list"), "{error}");
}

#[test]
fn the_newest_lists_decide_also_for_an_intermediate_among_the_anchors() {
    let now = OffsetDateTime::now_utc();
    let params = |serial: u64| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, serial.to_string());
        params.serial_number = Some(serial.into());
        if serial < 3 {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        params
    };
    let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let root = rcgen::CertifiedIssuer::self_signed(params(1), key()).unwrap();
    let middle = rcgen::CertifiedIssuer::signed_by(params(2), key(), &root).unwrap();
    let client = params(3).signed_by(&key(), &middle).unwrap();
    let list = |issuer: &Issuer<'_, KeyPair>, number: u64, serial: u64| {
        let list = CertificateRevocationListParams {
            this_update: now - time::Duration::days(1),
            next_update: now + time::Duration::days(1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: now,
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(issuer).unwrap().pem().unwrap()
    };
    let old = list(&middle, 1, 9);
    for anchors in [middle.pem(), middle.pem() + &root.pem()] {
        for (other, expected) in
            [(list(&root, 1, 9), true), (list(&root, 1, 2), false), (list(&middle, 2, 3), false)]
        {
            for lists in [format!("{old}{other}"), format!("{other}{old}")] {
                assert_eq!(accepted(&anchors, Some(&lists), &[client.der()]).unwrap(), [expected]);
            }
        }
    }
}
