//! Apache's variant of MD5-crypt, the default format of `htpasswd`.

use md5::{Digest, Md5};

pub(super) const PREFIX: &str = "$apr1$";

/// The length of an encoded digest.
pub(super) const DIGEST_LEN: usize = 22;

pub(super) const ALPHABET: &[u8; 64] =
    b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

const ROUNDS: usize = 1000;

/// Returns the encoded digest of a password.
pub(super) fn digest(password: &[u8], salt: &[u8]) -> Vec<u8> {
    let alternate =
        Md5::new().chain_update(password).chain_update(salt).chain_update(password).finalize();
    let mut hasher = Md5::new().chain_update(password).chain_update(PREFIX).chain_update(salt);
    for chunk in password.chunks(alternate.len()) {
        hasher.update(&alternate[..chunk.len()]);
    }
    let mut bits = password.len();
    while bits > 0 {
        hasher.update([if bits & 1 == 1 { 0 } else { password[0] }]);
        bits >>= 1;
    }
    let mut digest: [u8; 16] = hasher.finalize().into();
    for round in 0..ROUNDS {
        let (first, last) =
            if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        let mut hasher = Md5::new().chain_update(first);
        if round % 3 != 0 {
            hasher.update(salt);
        }
        if round % 7 != 0 {
            hasher.update(password);
        }
        digest = hasher.chain_update(last).finalize().into();
    }
    encode(&digest)
}

/// Encodes the bytes in the order of MD5-crypt, with the least significant six bits first.
fn encode(digest: &[u8; 16]) -> Vec<u8> {
    const GROUPS: [&[usize]; 6] =
        [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let characters = GROUPS.into_iter().flat_map(|group| {
        let bits = group.iter().fold(0, |bits, &index| (bits << 8) | usize::from(digest[index]));
        (0..=group.len()).map(move |position| ALPHABET[(bits >> (6 * position)) & 63])
    });
    characters.collect()
}
