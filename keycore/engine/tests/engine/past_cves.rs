//! Vulnerabilities of other products that no other test covers. See `docs/internals/past-cves.md`.

use data_encoding::HEXLOWER;
use keycore_wire::{
    Attributes, EcdsaEncoding, GenerateKey, Hash, ImportKey, KeyAlgorithm, KeySelector,
    KeyTemplate, PlainKey, PublicKey, RefusalCode, Secret, SignMechanism, Signer, VerifyData,
};

use crate::harness::{World, random_key};

/// A P-256 key with explicit curve parameters (`openssl ecparam -param_enc explicit`), as PKCS#8
/// and as SubjectPublicKeyInfo.
const EXPLICIT_PKCS8: &str = concat!(
    "308201790201003082010306072a8648ce3d02013081f7020101302c06072a86",
    "48ce3d0101022100ffffffff00000001000000000000000000000000ffffffff",
    "ffffffffffffffff305b0420ffffffff00000001000000000000000000000000",
    "fffffffffffffffffffffffc04205ac635d8aa3a93e7b3ebbd55769886bc651d",
    "06b0cc53b0f63bce3c3e27d2604b031500c49d360886e704936a6678e1139d26",
    "b7819f7e900441046b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0",
    "f4a13945d898c2964fe342e2fe1a7f9b8ee7eb4a7c0f9e162bce33576b315ece",
    "cbb6406837bf51f5022100ffffffff00000000ffffffffffffffffbce6faada7",
    "179e84f3b9cac2fc632551020101046d306b0201010420ef06ee145e13ed1ad8",
    "9bf1dfb1ca08807ef63569eaef969366395221a712789ba144034200049d3376",
    "25d7199d4ace1947fbd71478ca1c8453730fc40131caa3bfcddb3c62e9e0435a",
    "6e31afb0eee18c16ef78702f502574877642a3a39a0ef977fd996af350",
);
const EXPLICIT_SPKI: &str = concat!(
    "3082014b3082010306072a8648ce3d02013081f7020101302c06072a8648ce3d",
    "0101022100ffffffff00000001000000000000000000000000ffffffffffffff",
    "ffffffffff305b0420ffffffff00000001000000000000000000000000ffffff",
    "fffffffffffffffffc04205ac635d8aa3a93e7b3ebbd55769886bc651d06b0cc",
    "53b0f63bce3c3e27d2604b031500c49d360886e704936a6678e1139d26b7819f",
    "7e900441046b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0f4a139",
    "45d898c2964fe342e2fe1a7f9b8ee7eb4a7c0f9e162bce33576b315ececbb640",
    "6837bf51f5022100ffffffff00000000ffffffffffffffffbce6faada7179e84",
    "f3b9cac2fc632551020101034200049d337625d7199d4ace1947fbd71478ca1c",
    "8453730fc40131caa3bfcddb3c62e9e0435a6e31afb0eee18c16ef78702f5025",
    "74877642a3a39a0ef977fd996af350",
);

fn template(label: &str) -> KeyTemplate {
    KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN)
}

/// CVE-2022-21449, "psychic signatures": signatures with r = s = 0, or with other impossible
/// values, were valid for any message.
#[test]
fn zero_ecdsa_signatures_are_rejected() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for (algorithm, scalar_len) in [
        (KeyAlgorithm::P256, 32),
        (KeyAlgorithm::P384, 48),
        (KeyAlgorithm::P521, 66),
        (KeyAlgorithm::Secp256k1, 32),
    ] {
        let template = template(algorithm.name());
        let generate = GenerateKey { idempotency_key: random_key(), algorithm, template };
        let key = web.call(&generate).unwrap().id;
        let spki = web.call(&PublicKey { key: KeySelector::Id(key) }).unwrap().spki;
        let fixed = EcdsaEncoding::Fixed;
        let mut zero_and_one = vec![0; 2 * scalar_len];
        let mut one_and_zero = vec![0; 2 * scalar_len];
        zero_and_one[2 * scalar_len - 1] = 1;
        one_and_zero[scalar_len - 1] = 1;
        let der = |content: &[u8]| [&[0x30, content.len().to_le_bytes()[0]], content].concat();
        for (encoding, signature) in [
            (fixed, vec![0; 2 * scalar_len]),
            (fixed, zero_and_one),
            (fixed, one_and_zero),
            (fixed, vec![0xff; 2 * scalar_len]),
            (EcdsaEncoding::Der, der(&[2, 1, 0, 2, 1, 0])),
            (EcdsaEncoding::Der, der(&[2, 1, 0, 2, 1, 1])),
            (EcdsaEncoding::Der, der(&[2, 1, 1, 2, 1, 0])),
            (EcdsaEncoding::Der, der(&[])),
        ] {
            let mechanism = SignMechanism::Ecdsa(Hash::Sha256, encoding);
            for signer in [Signer::Key(key), Signer::PublicKey(&spki)] {
                let data = &b"any message"[..];
                let signature = &signature[..];
                let verify = VerifyData { signer, mechanism, prehashed: false, data, signature };
                assert_eq!(
                    web.refused(&verify),
                    RefusalCode::WrongSignature,
                    "{algorithm} {signature:02x?}"
                );
            }
        }
    }
}

/// CVE-2020-0601, "CurveBall": explicit curve parameters let an attacker choose the generator.
#[test]
fn explicit_curve_parameters_are_rejected() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let pkcs8 = HEXLOWER.decode(EXPLICIT_PKCS8.as_bytes()).unwrap();
    let key = PlainKey::Pkcs8(Secret::new(pkcs8));
    let import = ImportKey { idempotency_key: random_key(), template: template("explicit"), key };
    assert_eq!(web.refused(&import), RefusalCode::InvalidKey);

    let spki = HEXLOWER.decode(EXPLICIT_SPKI.as_bytes()).unwrap();
    let mechanism = SignMechanism::Ecdsa(Hash::Sha256, EcdsaEncoding::Fixed);
    let signer = Signer::PublicKey(&spki);
    let verify = VerifyData {
        signer,
        mechanism,
        prehashed: false,
        data: b"any message",
        signature: &[1; 64],
    };
    assert_eq!(web.refused(&verify), RefusalCode::InvalidKey);
}

/// CVE-2017-15361, "ROCA": both primes of this key are k·M + (65537^a mod M), M the product of the
/// first 126 primes. It was made for this test.
#[test]
fn a_roca_vulnerable_key_is_not_imported() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = PlainKey::Pkcs8(Secret::new(include_bytes!("roca.der").to_vec()));
    let import = ImportKey { idempotency_key: random_key(), template: template("weak"), key };
    let refusal = web.call(&import).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::InvalidKey);
    assert!(refusal.detail.contains("CVE-2017-15361"), "{refusal}");
}
