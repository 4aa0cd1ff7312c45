//! The tests that the multi-buffer library has to pass, in every lane, before it gets a real key.

use keycore_wire::{Hash, HashAlgorithm, SignMechanism};

use super::{BatchInput, BatchKey, BatchKind};
use crate::error::Failed;
use crate::hash::digest;
use crate::multi_buffer::{EcdsaLane, MAX_LANES, MultiBuffer, P384_LEN};

/// A number of P-384, with its most significant part first.
type Number = [u128; 3];

struct Example {
    message: &'static [u8],
    nonce: Number,
    r: Number,
    s: Number,
}

/// RFC 6979, A.2.6: the key, and its signatures with SHA-384.
const P384_KEY: Number = [
    0x6b9d3dad2e1b8c1c05b19875b6659f4d,
    0xe23c3b667bf297ba9aa47740787137d8,
    0x96d5724e4c70a825f872c9ea60d2edf5,
];
const P384_EXAMPLES: [Example; 2] = [
    Example {
        message: b"sample",
        nonce: [
            0x94ed910d1a099dad3254e9242ae85abd,
            0xe4ba15168eaf0ca87a555fd56d10fbca,
            0x2907e3e83ba95368623b8c4686915cf9,
        ],
        r: [
            0x94edbb92a5ecb8aad4736e56c691916b,
            0x3f88140666ce9fa73d64c4ea95ad133c,
            0x81a648152e44acf96e36dd1e80fabe46,
        ],
        s: [
            0x99ef4aeb15f178cea1fe40db2603138f,
            0x130e740a19624526203b6351d0a3a94f,
            0xa329c145786e679e7b82c71a38628ac8,
        ],
    },
    Example {
        message: b"test",
        nonce: [
            0x015ee46a5bf88773ed9123a5ab080796,
            0x2d193719503c527b031b4c2d225092ad,
            0xa71f4a459bc0da98adb95837db8312ea,
        ],
        r: [
            0x8203b63d3c853e8d77227fb377bcf7b7,
            0xb772e97892a80f36ab775d509d7a5feb,
            0x0542a7f0812998da8f1dd3ca3cf023db,
        ],
        s: [
            0xddd0760448d42d8a43af45af836fce4d,
            0xe8be06b485e9b61b827c2f13173923e0,
            0x6a739f040649a667bf3b828246baa5a5,
        ],
    },
];

/// The library multiplies with a table that has a point for each position and each value of a
/// nonce's signed 4-bit digits. A damaged point would spoil only some signatures, and reveal a
/// digit of their nonces. With the examples above, nonces that repeat these bytes use every point.
const TABLE_NONCES: [u8; MAX_LANES] = [0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x78];

/// SHA-384 of r and s of their signatures of the first example's message. Computed with OpenSSL.
const TABLE_DIGEST: Number = [
    0x895c945bb18e60b45734ef130a065d36,
    0xae6eeba1927201f5695337efe407cf67,
    0xfc8440e7ead4c10689294012161d6fa1,
];

/// Keys in PKCS#8, which were made for these tests and are public.
const RSA_KEYS: [(BatchKind, &[u8]); 2] = [
    (BatchKind::Rsa2048, include_bytes!("rsa-2048.pk8")),
    (BatchKind::Rsa3072, include_bytes!("rsa-3072.pk8")),
];

pub(super) fn check(library: &MultiBuffer) -> Result<(), Failed> {
    check_p384(library)?;
    check_p384_table(library)?;
    for (kind, pkcs8) in RSA_KEYS {
        // With this padding, only one signature passes the verification in `sign`.
        let mechanism = SignMechanism::RsaPkcs1(Hash::Sha256);
        let key = BatchKey::from_pkcs8(kind, pkcs8)?;
        let messages: [_; MAX_LANES] = core::array::from_fn(usize::to_be_bytes);
        let inputs =
            messages.each_ref().map(|message| BatchInput { key: &key, mechanism, message });
        for signature in library.sign(kind, &inputs) {
            signature?;
        }
    }
    Ok(())
}

fn check_p384(library: &MultiBuffer) -> Result<(), Failed> {
    let key = limbs(P384_KEY);
    let mut inputs = Vec::new();
    for example in P384_EXAMPLES.iter().cycle().take(MAX_LANES) {
        inputs.push((sha384(example.message)?, limbs(example.nonce)));
    }
    let lanes: Vec<_> =
        inputs.iter().map(|(digest, nonce)| EcdsaLane { digest, nonce, key: &key }).collect();
    for (signature, example) in
        library.sign_p384(&lanes).into_iter().zip(P384_EXAMPLES.iter().cycle())
    {
        let expected = [example.r, example.s].map(|number| number.map(u128::to_be_bytes));
        if signature?.as_flattened() != expected.as_flattened().as_flattened() {
            return Err(Failed);
        }
    }
    Ok(())
}

fn check_p384_table(library: &MultiBuffer) -> Result<(), Failed> {
    let key = limbs(P384_KEY);
    let message = &sha384(P384_EXAMPLES[0].message)?;
    let nonces = TABLE_NONCES.map(|byte| [u64::from_ne_bytes([byte; 8]); P384_LEN / 8]);
    let lanes = nonces.each_ref().map(|nonce| EcdsaLane { digest: message, nonce, key: &key });
    let mut signatures = Vec::new();
    for signature in library.sign_p384(&lanes) {
        signatures.extend(signature?.as_flattened());
    }
    let expected = TABLE_DIGEST.map(u128::to_be_bytes);
    if sha384(&signatures)? == expected.as_flattened() { Ok(()) } else { Err(Failed) }
}

fn sha384(data: &[u8]) -> Result<[u8; P384_LEN], Failed> {
    digest(HashAlgorithm::Sha384, data)?.try_into().map_err(|_| Failed)
}

fn limbs(number: Number) -> Vec<u64> {
    number.into_iter().rev().flat_map(|part| [part as u64, (part >> 64) as u64]).collect()
}
