//! Password hashing with Argon2id (RFC 9106). Passwords are normalized first, so that the hash does
//! not depend on their text encoding or line ending.

use aws_lc_rs::{digest, rand};
use keycore_wire::{MAX_PASSWORD, MIN_PASSWORD, RefusalCode};
use serde::{Deserialize, Serialize};
use subtle::{Choice, ConstantTimeEq};
use zeroize::Zeroizing;

use crate::denial::Denial;
use crate::options::PasswordCost;

/// An Argon2id hash (RFC 9106) and its parameters.
#[derive(Serialize, Deserialize)]
pub(crate) struct PasswordHash {
    pub(crate) memory_kib: u32,
    pub(crate) passes: u32,
    pub(crate) salt: [u8; 16],
    pub(crate) hash: [u8; 32],
}

impl PasswordHash {
    /// Returns a hash that no password matches, but that takes the usual time to check.
    pub(crate) fn dummy(cost: PasswordCost, salt: [u8; 16]) -> Self {
        Self { memory_kib: cost.memory_kib(), passes: cost.passes(), salt, hash: [0; 32] }
    }
}

/// The result of comparing a password with a stored hash.
pub(crate) struct Comparison {
    pub(crate) is_correct: Choice,
    /// Identifies the password. It is derived from the salted Argon2id hash, so testing a guess
    /// against it is as slow as against the stored hash.
    pub(crate) fingerprint: [u8; 8],
}

/// Hashes a new password. Rejects one that has an invalid length or control characters.
pub(crate) fn hash(password: &[u8], cost: PasswordCost) -> Result<PasswordHash, Denial> {
    let password = &*keycore_files::password(password);
    let text = core::str::from_utf8(password).map_err(|_| Denial::password_length())?;
    if !(MIN_PASSWORD..=MAX_PASSWORD).contains(&text.len()) {
        return Err(Denial::password_length());
    }
    if text.chars().any(char::is_control) {
        let detail = "a password must not contain control characters, such as tabs and line \
                      breaks: they can't be typed at every login";
        return Err(Denial::new(RefusalCode::InvalidPassword, detail));
    }
    let mut salt = [0; 16];
    rand::fill(&mut salt)?;
    let memory_kib = cost.memory_kib();
    let passes = cost.passes();
    Ok(PasswordHash {
        memory_kib,
        passes,
        salt,
        hash: *argon2id(password, memory_kib, passes, &salt)?,
    })
}

/// Whether `password` matches the hash.
pub(crate) fn verify(stored: &PasswordHash, password: &[u8]) -> Result<bool, Denial> {
    Ok(compare(stored, password)?.is_correct.into())
}

/// Compares `password` with the hash. Both the normalized and the raw form are tried, because
/// older versions hashed the raw bytes, including any byte order mark and line ending. A password
/// that is too short or too long takes as much time as any other.
pub(crate) fn compare(stored: &PasswordHash, password: &[u8]) -> Result<Comparison, Denial> {
    let normalized = keycore_files::password(password);
    // The number of hashes depends only on the submitted password, so timing does not reveal
    // whether the user exists.
    let second_form = (*normalized != *password).then_some(&normalized[..]);
    let mut is_correct = Choice::from(0);
    // The fingerprint covers both forms: inputs with the same truncated raw form may differ.
    let mut hashes = digest::Context::new(&digest::SHA256);
    for form in core::iter::once(password).chain(second_form) {
        let form = form.get(..MAX_PASSWORD + 1).unwrap_or(form);
        let hash = argon2id(form, stored.memory_kib, stored.passes, &stored.salt)?;
        is_correct |= hash.ct_eq(&stored.hash);
        hashes.update(&*hash);
    }
    let mut fingerprint = [0; 8];
    fingerprint.copy_from_slice(&hashes.finish().as_ref()[..8]);
    Ok(Comparison { is_correct, fingerprint })
}

/// Computes Argon2id with one lane.
pub(crate) fn argon2id(
    password: &[u8],
    memory_kib: u32,
    passes: u32,
    salt: &[u8; 16],
) -> Result<Zeroizing<[u8; 32]>, Denial> {
    let failed = |error: argon2::Error| Denial::internal(format!("Argon2: {error}"));
    let parameters = argon2::Params::new(memory_kib, passes, 1, Some(32)).map_err(failed)?;
    let mut memory = Zeroizing::new(Vec::new());
    memory.try_reserve_exact(parameters.block_count()).map_err(|_| {
        let detail = format!(
            "the engine can't allocate {} MiB for a password hash; raise its memory limit",
            memory_kib.div_ceil(1024)
        );
        Denial::new(RefusalCode::Overloaded, detail.clone()).because(detail)
    })?;
    memory.resize(parameters.block_count(), argon2::Block::default());
    let argon2 =
        argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, parameters);
    let mut hash = Zeroizing::new([0; 32]);
    argon2
        .hash_password_into_with_memory(password, salt, &mut *hash, &mut **memory)
        .map_err(failed)?;
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_the_correct_password() {
        let stored = hash(b"correct horse", PasswordCost::insecure_for_tests()).unwrap();
        assert!(verify(&stored, b"correct horse").unwrap());
        for wrong in [&b"correct horsf"[..], b"", b"correct horse ", &[b'a'; 200]] {
            assert!(!verify(&stored, wrong).unwrap());
        }
    }

    #[test]
    fn a_fingerprint_depends_on_the_salt_and_on_every_form_that_is_tried() {
        let fingerprint = |salt, end| {
            let text = format!("\u{feff}{}{end}", "a".repeat(MAX_PASSWORD - 1));
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let stored = PasswordHash::dummy(PasswordCost::insecure_for_tests(), [salt; 16]);
            compare(&stored, &utf16).unwrap().fingerprint
        };
        assert_eq!(fingerprint(1, 'x'), fingerprint(1, 'x'));
        assert_ne!(fingerprint(1, 'x'), fingerprint(2, 'x'));
        assert_ne!(fingerprint(1, 'x'), fingerprint(1, 'y'));
    }

    #[test]
    fn a_password_is_accepted_in_any_encoding() {
        let cost = PasswordCost::insecure_for_tests();
        let clean = hash("Schl\u{fc}ssel-1234".as_bytes(), cost).unwrap();
        let utf16: Vec<u8> =
            "\u{feff}Schl\u{fc}ssel-1234\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for input in [
            "Schl\u{fc}ssel-1234\r\n".as_bytes(),
            "\u{feff}Schl\u{fc}ssel-1234".as_bytes(),
            "Schlu\u{308}ssel-1234".as_bytes(),
            &utf16,
        ] {
            assert!(verify(&clean, input).unwrap(), "{input:02x?}");
            // Setting the password in any of these forms gives the same password.
            assert!(verify(&hash(input, cost).unwrap(), "Schl\u{fc}ssel-1234".as_bytes()).unwrap());
        }
        assert!(!verify(&clean, b"Schlussel-1234\r\n").unwrap());
    }

    #[test]
    fn a_password_hashed_without_normalization_still_works() {
        let memory_kib = 8;
        let passes = 1;
        let salt = [7; 16];
        let set = b"Abcdefgh-1234567\r";
        let stored = PasswordHash {
            memory_kib,
            passes,
            salt,
            hash: *argon2id(set, memory_kib, passes, &salt).unwrap(),
        };
        assert!(verify(&stored, set).unwrap());
        assert!(!verify(&stored, b"Abcdefgh-1234567").unwrap());
    }

    #[test]
    fn a_new_password_has_no_control_characters() {
        let cost = PasswordCost::insecure_for_tests();
        for bad in [
            "two\nlines of it",
            "with\ta tab in it",
            "null\0 byte in it",
            "escape\u{1b} in it",
            "c1 \u{85} in it",
        ] {
            let denial = hash(bad.as_bytes(), cost).err().unwrap();
            assert_eq!(denial.refusal.code, RefusalCode::InvalidPassword);
            assert!(
                denial.refusal.detail.contains("control characters"),
                "{bad:?}: {}",
                denial.refusal
            );
        }
        assert!(hash(b" blanks belong to it ", cost).is_ok());
    }

    #[test]
    fn length_is_limited_when_a_password_is_set() {
        let code = |password: &[u8]| {
            hash(password, PasswordCost::insecure_for_tests())
                .err()
                .map(|denial| denial.refusal.code)
        };
        assert_eq!(code(&[b'a'; MIN_PASSWORD]), None);
        assert_eq!(code(&[b'a'; MAX_PASSWORD]), None);
        for bad in [&[b'a'; MIN_PASSWORD - 1][..], &[b'a'; MAX_PASSWORD + 1], &[0xff; 12]] {
            assert_eq!(code(bad), Some(RefusalCode::InvalidPassword));
        }
    }
}
