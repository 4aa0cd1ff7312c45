//! Tests with keys encoded as other programs encode them.

use super::*;
use keycore_wire::der::NULL;

/// Encodes an RSA key as PKCS#8 with this AlgorithmIdentifier.
fn rsa_pkcs8(identifier: &[&[u8]], key: &[u8]) -> Vec<u8> {
    let parts =
        [element(INTEGER, &[&[0]]), element(SEQUENCE, identifier), element(OCTET_STRING, &[key])];
    element(SEQUENCE, &[&parts[0], &parts[1], &parts[2]])
}

fn refusal(pkcs8: &[u8]) -> String {
    let Err(denial) = PrivateKey::import(pkcs8) else { panic!("the key was imported") };
    assert_eq!(denial.refusal.code, RefusalCode::InvalidKey);
    denial.refusal.to_string()
}

#[test]
fn an_rsa_key_imports_with_or_without_null_parameters() {
    let generated = PrivateKey::generate(KeyAlgorithm::Rsa2048).unwrap();
    let pkcs8 = generated.to_pkcs8().unwrap();
    let key = PrivateKeyInfo::read(&pkcs8).unwrap().key;
    let oid = element(OBJECT_IDENTIFIER, &[RSA_ENCRYPTION]);
    let null = element(NULL, &[]);

    let with_null = PrivateKey::import(&rsa_pkcs8(&[&oid, &null], key)).unwrap();
    let without_null = PrivateKey::import(&rsa_pkcs8(&[&oid], key)).unwrap();
    assert_eq!(with_null.spki().unwrap(), generated.spki().unwrap());
    assert_eq!(without_null.spki().unwrap(), generated.spki().unwrap());
    assert_eq!(without_null.to_pkcs8().unwrap(), pkcs8);

    let pss = element(OBJECT_IDENTIFIER, &[RSASSA_PSS]);
    assert!(refusal(&rsa_pkcs8(&[&pss], key)).contains("RSA-PSS"));
}

#[test]
fn an_unsupported_rsa_size_is_reported() {
    let oid = element(OBJECT_IDENTIFIER, &[RSA_ENCRYPTION]);
    for bits in [512, 1024, 2040, 2432, 8192] {
        let mut modulus = vec![0x80; bits / 8 + 1];
        modulus[0] = 0;
        let key = element(SEQUENCE, &[&element(INTEGER, &[&[0]]), &element(INTEGER, &[&modulus])]);
        let message = refusal(&rsa_pkcs8(&[&oid], &key));
        assert!(message.contains(&format!("this one has {bits}")), "{message}");
    }
    assert!(refusal(&rsa_pkcs8(&[&oid], b"no key")).contains("does not contain a valid RSA key"));
}

#[test]
fn a_multi_prime_rsa_key_is_reported() {
    let oid = element(OBJECT_IDENTIFIER, &[RSA_ENCRYPTION]);
    let modulus = element(INTEGER, &[&[0], &[0x81; 256]]);
    let key = element(SEQUENCE, &[&element(INTEGER, &[&[1]]), &modulus]);
    assert!(refusal(&rsa_pkcs8(&[&oid], &key)).contains("multi-prime"));
}

#[test]
fn an_ml_dsa_key_without_its_seed_round_trips() {
    for algorithm in [KeyAlgorithm::MlDsa44, KeyAlgorithm::MlDsa65, KeyAlgorithm::MlDsa87] {
        let generated = PrivateKey::generate(algorithm).unwrap();
        let Pair::MlDsa(pair) = generated.pair() else { panic!("{algorithm}") };
        let expanded = generated.to_pkcs8_without_seed(pair).unwrap();
        let imported = PrivateKey::import(&expanded).unwrap();
        assert_eq!(imported.to_pkcs8().unwrap(), expanded);
        assert_eq!(
            PrivateKey::load(algorithm, &expanded).unwrap().spki().unwrap(),
            generated.spki().unwrap()
        );
    }
}
