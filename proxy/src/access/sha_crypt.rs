//! Password hashes in the formats `$5$` and `$6$` (SHA-crypt).

use sha_crypt::{Params, sha256_crypt, sha512_crypt};
use subtle::ConstantTimeEq;

use super::apr1::ALPHABET;

/// The most rounds. With the longest password, they take a few seconds.
pub(super) const MAX_ROUNDS: u32 = 1_000_000;

/// The longest password in bytes, because the cost of each round grows with it.
const MAX_PASSWORD_LEN: usize = 256;

const MAX_SALT_LEN: usize = 16;

/// A hash of the form `$6$[rounds=N$]SALT$DIGEST`.
#[derive(Clone)]
pub(super) struct ShaCrypt {
    is_sha512: bool,
    pub(super) rounds: u32,
    salt: Box<[u8]>,
    digest: Box<[u8]>,
}

impl ShaCrypt {
    /// Returns `None` if the hash is damaged.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let is_sha512 = text.starts_with("$6$");
        let rest = text.strip_prefix(if is_sha512 { "$6$" } else { "$5$" })?;
        let (rounds, rest) = match rest.strip_prefix("rounds=") {
            Some(rest) => rest.split_once('$')?,
            None => ("5000", rest),
        };
        let rounds = rounds.parse().ok()?;
        let (salt, digest) = rest.split_once('$')?;
        let is_valid = rounds >= Params::ROUNDS_MIN
            && salt.len() <= MAX_SALT_LEN
            && digest.len() == if is_sha512 { 86 } else { 43 }
            && digest.bytes().all(|byte| ALPHABET.contains(&byte));
        is_valid.then(|| Self {
            is_sha512,
            rounds,
            salt: salt.as_bytes().into(),
            digest: digest.as_bytes().into(),
        })
    }

    pub(super) fn matches(&self, password: &[u8]) -> bool {
        let Ok(params) = Params::new(self.rounds) else { return false };
        if password.len() > MAX_PASSWORD_LEN {
            return false;
        }
        let digest = if self.is_sha512 {
            encode(&sha512_crypt(password, &self.salt, params), 22)
        } else {
            encode(&sha256_crypt(password, &self.salt, params), 21)
        };
        digest.ct_eq(&self.digest).into()
    }
}

/// Encodes a digest as `crypt(3)` does: each group takes a byte from each third of it, and begins
/// `stride` bytes after the previous group. The crate's own encoder accepts only some salts.
fn encode(digest: &[u8], stride: usize) -> Vec<u8> {
    let third = digest.len() / 3;
    let mut text = Vec::new();
    let mut push = |bytes: &[u8]| {
        let bits = bytes.iter().fold(0, |bits, &byte| (bits << 8) | usize::from(byte));
        text.extend((0..=bytes.len()).map(|index| ALPHABET[(bits >> (6 * index)) & 63]));
    };
    for group in 0..third {
        push(&[0, 1, 2].map(|index| digest[(group * stride + index * third) % (3 * third)]));
    }
    push(&digest[3 * third..].iter().rev().copied().collect::<Vec<_>>());
    text
}
