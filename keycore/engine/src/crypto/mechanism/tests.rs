//! Compares the implemented mechanisms with those declared in `keycore_wire` and
//! docs/mechanisms.md.

use std::fmt::Write as _;

use keycore_wire::{DeriveAlgorithm, DeriveMechanism, Hash, ML_KEM_MECHANISM, WrapMechanism};

use super::*;
use crate::crypto::material::Material;

const PAGE: &str = include_str!("../../../../../docs/mechanisms.md");

/// The assertion message for a mismatch.
const MISMATCH: &str = "keycore_wire's supports_key disagrees with the implementation";

/// Whether the outcome is the declared one. The FIPS build also refuses what its module lacks.
fn agrees<T>(outcome: &Result<T, Denial>, is_declared: bool) -> bool {
    match outcome {
        Err(denial) if denial.refusal.code == RefusalCode::MechanismNotOffered => {
            !is_declared || cfg!(feature = "fips")
        }
        _ => is_declared,
    }
}

#[test]
fn the_temporary_key_of_rsa_aes_does_not_unwrap_alone() {
    let key = Material::generate(KeyAlgorithm::Rsa2048).ok().unwrap();
    let oaep = WrapMechanism::RsaOaep(Hash::Sha256);
    let with_aes = WrapMechanism::RsaAes(Hash::Sha256);
    for mechanism in [oaep, with_aes] {
        let wrapped = wrap(&key, mechanism, &[7; 32], || Ok([0; 12])).ok().unwrap();
        assert_eq!(unwrap(&key, mechanism, &wrapped).ok().unwrap().expose(), [7; 32]);
        assert_eq!(unwrap(&key, oaep, &wrapped[..256]).is_ok(), mechanism == oaep);
    }
}

#[test]
fn declared_mechanisms_match_the_implementation() {
    // Longer RSA keys take seconds to generate.
    let is_fast_to_generate = |key: &KeyAlgorithm| !key.is_rsa() || *key == KeyAlgorithm::Rsa2048;
    for algorithm in KeyAlgorithm::all().filter(is_fast_to_generate) {
        let generated = Material::generate(algorithm);
        assert_eq!(generated.is_err(), algorithm.is_ml_kem() && cfg!(feature = "fips"));
        let Ok(key) = generated else { continue };
        let decapsulated = derive(&key, DeriveAlgorithm::MlKem { ciphertext: &[] }, 16);
        assert!(agrees(&decapsulated, algorithm.is_ml_kem()), "{MISMATCH}: {algorithm}, ml-kem");
        for mechanism in SignMechanism::all() {
            let signed = sign(&key, mechanism, false, b"data");
            let declared = check_sign(algorithm, mechanism).is_ok();
            assert!(agrees(&signed, declared), "{MISMATCH}: {algorithm}, {mechanism}");
        }
        for mechanism in CipherMechanism::all() {
            let encrypted = encrypt(&key, mechanism, b"", &[0; 16], || Ok([0; 12]));
            let declared = check_cipher(algorithm, mechanism).is_ok();
            assert!(agrees(&encrypted, declared), "{MISMATCH}: {algorithm}, {mechanism}");
        }
        for mechanism in DeriveMechanism::all() {
            let derived = derive(&key, mechanism, 16);
            assert!(
                agrees(&derived, mechanism.supports_key(algorithm)),
                "{MISMATCH}: {algorithm}, {mechanism}"
            );
        }
        for mechanism in WrapMechanism::all() {
            let wrapped = wrap(&key, mechanism, &[0; 16], || Ok([0; 12]));
            assert!(
                agrees(&wrapped, mechanism.supports_key(algorithm)),
                "{MISMATCH}: {algorithm}, {mechanism}"
            );
        }
    }
}

#[test]
fn the_documentation_lists_the_supported_mechanisms() {
    let mut table = String::from(
        "| operation | mechanism | keys | hashes |\n\
         |---|---|---|---|\n",
    );
    table += &rows(
        "sign, verify",
        SignMechanism::all(),
        SignMechanism::name,
        SignMechanism::supports_key,
    );
    table += &rows(
        "encrypt, decrypt",
        CipherMechanism::all(),
        |mechanism| mechanism.to_string(),
        CipherMechanism::supports_key,
    );
    table += &rows(
        "derive",
        DeriveMechanism::all(),
        |mechanism| mechanism.to_string(),
        DeriveMechanism::supports_key,
    );
    table += &rows(
        "wrap, unwrap",
        WrapMechanism::all(),
        |mechanism| mechanism.to_string(),
        WrapMechanism::supports_key,
    );
    table += &rows(
        "encapsulate, decapsulate",
        [ML_KEM_MECHANISM].into_iter(),
        str::to_owned,
        |_, key| key.is_ml_kem(),
    );
    let _ = writeln!(table, "| digest | | | {} |", Hash::ALL.map(Hash::name).join(", "));
    assert!(PAGE.contains(&table), "docs/mechanisms.md should have this table:\n{table}");
}

/// Lists each mechanism that some key algorithm supports. HASH stands for one of its hashes.
/// Mechanisms with the same keys and hashes share a row.
fn rows<T: Copy>(
    operation: &str,
    all: impl Iterator<Item = T>,
    name: impl Fn(T) -> String,
    supports_key: impl Fn(T, KeyAlgorithm) -> bool,
) -> String {
    let mut rows: Vec<(String, Vec<&str>, Vec<&str>)> = Vec::new();
    for mechanism in all {
        let keys: Vec<_> = KeyAlgorithm::all()
            .filter(|key| supports_key(mechanism, *key))
            .map(KeyAlgorithm::name)
            .collect();
        if keys.is_empty() {
            continue;
        }
        let name = name(mechanism);
        let hashes = Hash::ALL.into_iter().map(Hash::name).filter(|hash| name.contains(hash));
        let hash = hashes.max_by_key(|hash| hash.len());
        let generic_name = hash.map_or(name.clone(), |hash| name.replace(hash, "HASH"));
        match rows.iter_mut().find(|(name, ..)| *name == generic_name) {
            Some((_, row_keys, hashes)) => {
                assert_eq!(
                    *row_keys, keys,
                    "{generic_name} supports different keys depending on the hash"
                );
                hashes.extend(hash);
            }
            None => rows.push((generic_name, keys, Vec::from_iter(hash))),
        }
    }
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for (name, keys, hashes) in rows {
        let cells = format!("{} | {}", keys.join(", "), hashes.join(", "));
        match groups.iter_mut().find(|(other, _)| *other == cells) {
            Some((_, names)) => names.push(name),
            None => groups.push((cells, vec![name])),
        }
    }
    groups.into_iter().fold(String::new(), |mut text, (cells, names)| {
        let _ = writeln!(text, "| {operation} | `{}` | {cells} |", names.join("`, `"));
        text
    })
}
