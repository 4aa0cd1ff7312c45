use std::fs;

use data_encoding::BASE64;
use rcgen::{CertificateRevocationListParams, Issuer, KeyPair, RevokedCertParams};
use rustls::pki_types::{CertificateDer, UnixTime};
use time::OffsetDateTime;

use super::{ClientAuth, ClientCertificates};
use crate::certs::pinned::tests::{of_ca, version_1};

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64.encode(der))
}

/// Whether each certificate is accepted, with this content of `client-ca` and of `client-crl`.
fn accepted(
    ca: &str,
    crl: Option<&str>,
    shown: &[&CertificateDer<'_>],
) -> Result<Vec<bool>, String> {
    let directory = tempfile::tempdir().unwrap();
    let [anchors, list] = ["ca.pem", "crl.pem"].map(|name| directory.path().join(name));
    fs::write(&anchors, ca).unwrap();
    let lists: Vec<_> =
        crl.map(|crl| fs::write(&list, crl).map(|()| list).unwrap()).into_iter().collect();
    let clients = ClientCertificates::load(ClientAuth::Require, &anchors, &lists, &[]);
    let verifier = clients.map_err(|error| error.to_string())?.verifier();
    let accepts = |shown: &&CertificateDer<'_>| {
        verifier.verify_client_cert(shown, &[], UnixTime::now()).is_ok()
    };
    Ok(shown.iter().map(accepts).collect())
}

#[test]
fn a_certificate_that_stands_in_the_file_is_accepted_whatever_its_form() {
    let key = KeyPair::generate().unwrap();
    let (old, own, other) =
        (version_1(&key, "old"), of_ca(&key, "own", &[]), of_ca(&key, "other", &[]));
    let file = pem("CERTIFICATE", &old) + &pem("CERTIFICATE", &own);
    assert_eq!(accepted(&file, None, &[&old, &own, &other]).unwrap(), [true, true, false]);
}

#[test]
fn no_authority_is_lost_however_the_file_was_saved() {
    let key = KeyPair::generate().unwrap();
    let [one, other] = ["one", "other"].map(|name| of_ca(&key, name, &[]));
    let [first, second] = [&one, &other].map(|der| pem("CERTIFICATE", der));
    for file in [format!("\u{feff}{first}{second}"), first.trim_end().to_owned() + &second] {
        assert_eq!(accepted(&file, None, &[&one, &other]).unwrap(), [true, true], "{file}");
    }
    let cut_off = accepted(&(first + &second[..40]), None, &[]).unwrap_err();
    assert!(cut_off.contains("ca.pem: line") && cut_off.contains("END CERTIFICATE"), "{cut_off}");
}

#[test]
fn one_that_is_revoked_is_not_accepted_and_an_old_list_is_named() {
    let key = KeyPair::generate().unwrap();
    let certificate = version_1(&key, "old"); // its serial number is 7
    let now = OffsetDateTime::now_utc();
    let list_of = |serial: u64| {
        let mut issuer = rcgen::CertificateParams::new(Vec::new()).unwrap();
        issuer.distinguished_name = rcgen::DistinguishedName::new();
        issuer.distinguished_name.push(rcgen::DnType::CommonName, "old");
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
        let list = list_of(serial).pem().unwrap();
        assert_eq!(
            accepted(&file, Some(&list), &[&certificate]).unwrap(),
            [is_accepted],
            "{serial}"
        );
    }
    // Without the version, INTEGER 1, which is the first field of the content; lengths are written
    // in two bytes here.
    let list = list_of(7);
    let der = list.der();
    let at = der.windows(3).position(|bytes| bytes == [2, 1, 1]).unwrap();
    let shorter = |at: usize| der[at].checked_sub(3).unwrap();
    let mut old = der.to_vec();
    let outer = if der[1] == 0x82 { 3 } else { 2 };
    (old[outer], old[at - 1]) = (shorter(outer), shorter(at - 1));
    old.drain(at..at + 3);
    let error = accepted(&file, Some(&pem("X509 CRL", &old)), &[]).unwrap_err();
    assert!(error.contains("version 1: set `crlnumber`"), "{error}");
}
