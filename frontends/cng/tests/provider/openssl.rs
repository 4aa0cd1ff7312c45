//! Checks signatures and exported public keys with OpenSSL.

use std::fs;

use hsm_e2e::{CommandOutput, run, tool};
use keycore_wire::der::{
    BIT_STRING, EC_PUBLIC_KEY, INTEGER, NULL, OBJECT_IDENTIFIER, RSA_ENCRYPTION, SECP256R1,
    SECP384R1, SECP521R1, SEQUENCE, element,
};

use crate::cluster::Cluster;

/// The CNG name of a hash, and a digest of the right length.
pub(crate) const SHA256: (&str, &[u8]) = ("SHA256", &[0x25; 32]);
pub(crate) const SHA384: (&str, &[u8]) = ("SHA384", &[0x38; 48]);
pub(crate) const SHA512: (&str, &[u8]) = ("SHA512", &[0x51; 64]);

/// Runs openssl in the cluster's directory.
pub(crate) fn openssl(cluster: &Cluster, arguments: &str) -> CommandOutput {
    let arguments: Vec<_> = arguments.split_whitespace().collect();
    run(&mut cluster.installation().command(&tool::require("openssl"), &arguments))
}

/// Whether OpenSSL verifies the signature with the public key in this CNG blob.
pub(crate) fn verifies(
    cluster: &Cluster,
    blob: &[u8],
    (hash, digest): (&str, &[u8]),
    is_pss: bool,
    signature: &[u8],
) -> bool {
    let (r, s) = signature.split_at(signature.len() / 2);
    let in_der = element(SEQUENCE, &[&integer(r), &integer(s)]);
    let signature = if blob.starts_with(b"RSA1") { signature } else { &in_der };
    for (name, content) in [("public", &spki(blob)[..]), ("digest", digest), ("sig", signature)] {
        fs::write(cluster.installation().path(name), content).unwrap();
    }
    let pss =
        if is_pss { "-pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest" } else { "" };
    let verify = "pkeyutl -verify -pubin -keyform DER -inkey public -in digest -sigfile sig";
    openssl(cluster, &format!("{verify} -pkeyopt digest:{hash} {pss}")).code == Some(0)
}

/// Converts a public key blob, as described in bcrypt.h, to SubjectPublicKeyInfo.
pub(crate) fn spki(blob: &[u8]) -> Vec<u8> {
    let number =
        |index: usize| u32::from_le_bytes(blob[4 * index..][..4].try_into().unwrap()) as usize;
    let identifier = |bytes| element(OBJECT_IDENTIFIER, &[bytes]);
    let ec_spki = |curve| {
        assert_eq!(blob.len(), 8 + 2 * number(1));
        ([identifier(EC_PUBLIC_KEY), identifier(curve)], [&[4], &blob[8..]].concat())
    };
    let (algorithm, key) = match &blob[..4] {
        b"RSA1" => {
            let (exponent, modulus) = blob[24..].split_at(number(2));
            assert_eq!([1, 3, 4, 5].map(number), [8 * modulus.len(), modulus.len(), 0, 0]);
            let key = element(SEQUENCE, &[&integer(modulus), &integer(exponent)]);
            ([identifier(RSA_ENCRYPTION), element(NULL, &[])], key)
        }
        b"ECS1" => ec_spki(SECP256R1),
        b"ECS3" => ec_spki(SECP384R1),
        b"ECS5" => ec_spki(SECP521R1),
        other => panic!("unknown blob magic {other:?}"),
    };
    let algorithm = element(SEQUENCE, &[&algorithm.concat()]);
    element(SEQUENCE, &[&algorithm, &element(BIT_STRING, &[&[0], &key])])
}

fn integer(number: &[u8]) -> Vec<u8> {
    let number = &number[number.iter().take_while(|byte| **byte == 0).count()..];
    let sign: &[u8] = if number.first().is_none_or(|first| *first >= 0x80) { &[0] } else { &[] };
    element(INTEGER, &[sign, number])
}
