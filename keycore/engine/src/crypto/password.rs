//! Password hashing with Argon2id (RFC 9106). Passwords are normalized first, so that the hash does
//! not depend on their text encoding or line ending.

use aws_lc_rs::rand;
use keycore_wire::{MAX_PASSWORD, MIN_PASSWORD, RefusalCode};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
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

/// Whether `password` matches the hash. Both the normalized and the raw form are tried, because
/// older versions hashed the raw bytes, including any byte order mark and line ending. A password
/// that is too short or too long takes as much time as any other.
pub(crate) fn verify(stored: &PasswordHash, password: &[u8]) -> Result<bool, Denial> {
    let raw_matches = matches(stored, password)?;
    let normalized = keycore_files::password(password);
    // The number of hashes depends only on the submitted password, so timing does not reveal
    // whether the user exists.
    Ok(if *normalized == *password {
        raw_matches
    } else {
        matches(stored, &normalized)? | raw_matches
    })
}

fn matches(stored: &PasswordHash, password: &[u8]) -> Result<bool, Denial> {
    let password = password.get(..MAX_PASSWORD + 1).unwrap_or(password);
    let hash = argon2id(password, stored.memory_kib, stored.passes, &stored.salt)?;
    Ok(hash.ct_eq(&stored.hash).into())
}

/// Takes as much time as [`verify`], for a user who does not exist.
pub(crate) fn dummy_verify(cost: PasswordCost, password: &[u8]) -> Result<(), Denial> {
    let dummy = PasswordHash {
        memory_kib: cost.memory_kib(),
        passes: cost.passes(),
        salt: [0; 16],
        hash: [0; 32],
    };
    verify(&dummy, password).map(|_| ())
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
    let mut memory = Zeroizing::new(vec![argon2::Block::default(); parameters.block_count()]);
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
