//! The PKCS#11 library with a user who is bound to a device.

use std::fs;

use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsPssParams};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::Attribute;
use hsm_e2e::Library;
use hsm_hosts::device::TestDevice;

use crate::cluster::DeviceCluster;

/// P-256 in DER, for `CKA_EC_PARAMS`.
const P256: [u8; 10] = [0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];

fn pss(salt_len: u64) -> Mechanism<'static> {
    Mechanism::Sha256RsaPkcsPss(PkcsPssParams {
        hash_alg: MechanismType::SHA256,
        mgf: PkcsMgfType::MGF1_SHA256,
        s_len: salt_len.into(),
    })
}

#[test]
#[ignore = "needs softhsm"]
fn the_library_generates_keys_in_the_device_and_signs_with_them() {
    let device = TestDevice::softhsm();
    let cluster = DeviceCluster::start(&device.settings(), "");
    let engines = &cluster.engines;
    engines.as_user("alice", "device bind main --owner web --usage sign").success();
    let settings = engines.path("pkcs11.toml");
    let run = engines.path("run");
    fs::write(&settings, format!("engines = [{run:?}]\n[[slot]]\nlabel = 'web'\nuser = 'web'"))
        .unwrap();
    let library = Library::open(&settings);
    let session = library.session();
    let generate = |mechanism, public: &Attribute, is_token| {
        let private = [Attribute::Token(is_token), Attribute::Sign(true)];
        session.generate_key_pair(&mechanism, std::slice::from_ref(public), &private).unwrap()
    };
    let curve = Attribute::EcParams(P256.to_vec());
    let ec = generate(Mechanism::EccKeyPairGen, &curve, true);
    let rsa = generate(Mechanism::RsaPkcsKeyPairGen, &Attribute::ModulusBits(2048.into()), true);
    assert_eq!(cluster.device_keys().len(), 2);

    for (mechanism, (public, private)) in [
        (Mechanism::EcdsaSha256, ec),
        (Mechanism::EcdsaSha224, ec),
        (Mechanism::Sha256RsaPkcs, rsa),
        (pss(32), rsa),
    ] {
        for message in [&b"short"[..], &vec![7; 300_000]] {
            let signature = session.sign(&mechanism, private, message).unwrap();
            session.verify(&mechanism, public, message, &signature).unwrap();
        }
    }
    session.sign(&pss(20), rsa.1, b"short").unwrap_err();

    let (_, in_software) = generate(Mechanism::EccKeyPairGen, &curve, false);
    session.copy_object(in_software, &[Attribute::Token(true)]).unwrap_err();
    assert_eq!(cluster.device_keys().len(), 2);
}
