//! Encryption, digests and random bytes.

use std::io::{self, Read};

use aws_lc_rs::digest;
use clap::ValueEnum;
use data_encoding::{BASE64, HEXLOWER};
use keycore_wire::{
    CipherMechanism, Decrypt, Digest, Encrypt, Hash, KeyInfo, MAX_CRYPTO_INPUT, Random,
};
use serde_json::json;

use super::{Cipher, Data};
use crate::connection::UserClient;
use crate::error::CliError;
use crate::file::{self, CryptoResult, OutputFile};
use crate::output::Output;

/// The maximum combined length of the initialization vector and the tag, in bytes.
const MAX_OVERHEAD: usize = 32;

/// A mechanism for encrypting data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum CipherArgument {
    AesGcm,
    AesCbcPad,
    AesCbc,
    AesCtr,
    AesEcb,
    RsaOaep,
    RsaPkcs1,
}

impl CipherArgument {
    fn mechanism(self, hash: Hash, aad: &[u8]) -> CipherMechanism<'_> {
        match self {
            Self::AesGcm => CipherMechanism::AesGcm { aad },
            Self::AesCbcPad => CipherMechanism::AesCbcPad,
            Self::AesCbc => CipherMechanism::AesCbc,
            Self::AesCtr => CipherMechanism::AesCtr,
            Self::AesEcb => CipherMechanism::AesEcb,
            Self::RsaOaep => CipherMechanism::RsaOaep { hash, label: aad },
            Self::RsaPkcs1 => CipherMechanism::RsaPkcs1,
        }
    }

    /// Returns the length of the initialization vector that precedes the ciphertext.
    fn iv_len(self) -> usize {
        match self {
            Self::AesGcm => 12,
            Self::AesCbcPad | Self::AesCbc | Self::AesCtr => 16,
            Self::AesEcb | Self::RsaOaep | Self::RsaPkcs1 => 0,
        }
    }
}

pub(super) fn encrypt(
    engine: &UserClient,
    cipher: &Cipher,
    data: &Data,
) -> Result<Output, CliError> {
    let plaintext = file::read_secret(&data.data_file, MAX_CRYPTO_INPUT)?;
    let key = cipher.find(engine)?;
    let aad = cipher.aad()?;
    let mechanism = cipher.mechanism(&key, &aad);
    let encrypted = engine.call(&Encrypt { key: key.id, mechanism, iv: &[], data: &plaintext })?;
    let combined = [&encrypted.iv[..], &encrypted.bytes[..]].concat();
    let json_value = json!({
        "key": key.id.to_string(),
        "mechanism": mechanism.to_string(),
        "iv": BASE64.encode(&encrypted.iv),
        "ciphertext": BASE64.encode(&encrypted.bytes),
    });
    let result = CryptoResult {
        description: "the ciphertext",
        bytes: &combined,
        text: BASE64.encode(&combined),
        is_secret: false,
    };
    data.out.write_bytes(&result, json_value)
}

/// Decrypts a file that begins with its initialization vector.
pub(super) fn decrypt(
    engine: &UserClient,
    cipher: &Cipher,
    data: &Data,
) -> Result<Output, CliError> {
    let combined = file::read_bytes_or_base64(&data.data_file, MAX_CRYPTO_INPUT + MAX_OVERHEAD)?;
    let key = cipher.find(engine)?;
    let aad = cipher.aad()?;
    let mechanism = cipher.mechanism(&key, &aad);
    let iv_len = cipher.argument(&key).iv_len();
    let Some((iv, bytes)) = combined.split_at_checked(iv_len) else {
        return Err(CliError::Content {
            path: data.data_file.clone(),
            problem: format!(
                "shorter than the initialization vector of {mechanism}, {iv_len} bytes"
            ),
            advice: None,
        });
    };
    let plaintext =
        engine.call_with_key(&key, &Decrypt { key: key.id, mechanism, iv, data: bytes })?.bytes;
    let text = BASE64.encode(plaintext.expose());
    let shown = data.out.file().is_none().then_some(&text);
    let json_value = json!({
        "key": key.id.to_string(),
        "mechanism": mechanism.to_string(),
        "plaintext": shown,
    });
    data.out.write_bytes(
        &CryptoResult {
            description: "the plaintext",
            bytes: plaintext.expose(),
            text,
            is_secret: true,
        },
        json_value,
    )
}

/// Hashes a file. Files that exceed the engine's limit are hashed locally.
pub(super) fn digest(engine: &UserClient, hash: Hash, data: &Data) -> Result<Output, CliError> {
    let mut rest = file::open(&data.data_file)?;
    let read_error = |source| CliError::Read { path: data.data_file.clone(), source };
    let mut content = Vec::with_capacity(MAX_CRYPTO_INPUT + 1);
    rest.by_ref()
        .take(MAX_CRYPTO_INPUT as u64 + 1)
        .read_to_end(&mut content)
        .map_err(read_error)?;
    let digest = if content.len() > MAX_CRYPTO_INPUT {
        hash_stream(hash, &content, rest).map_err(read_error)?
    } else {
        engine.call(&Digest { hash, data: &content })?.bytes
    };
    let text = HEXLOWER.encode(&digest);
    let json_value = json!({ "hash": hash.name(), "digest": text });
    data.out.write_bytes(
        &CryptoResult { description: "the digest", bytes: &digest, text, is_secret: false },
        json_value,
    )
}

/// Returns the digest of `prefix` followed by the content of `rest`.
fn hash_stream(hash: Hash, prefix: &[u8], mut rest: impl Read) -> io::Result<Vec<u8>> {
    let mut context = digest::Context::new(match hash {
        Hash::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        Hash::Sha224 => &digest::SHA224,
        Hash::Sha256 => &digest::SHA256,
        Hash::Sha384 => &digest::SHA384,
        Hash::Sha512 => &digest::SHA512,
    });
    context.update(prefix);
    let mut chunk = vec![0; MAX_CRYPTO_INPUT];
    loop {
        match rest.read(&mut chunk) {
            Ok(0) => return Ok(context.finish().as_ref().to_vec()),
            Ok(length) => context.update(&chunk[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Generates random bytes, and writes them to a private file or prints them in hexadecimal.
pub(super) fn random(
    engine: &UserClient,
    length: u16,
    out: &OutputFile,
) -> Result<Output, CliError> {
    let bytes = engine.call(&Random { length })?.bytes;
    let text = HEXLOWER.encode(&bytes);
    let json_value = if out.file().is_none() { json!({ "bytes": text }) } else { json!({}) };
    let description = format!("{length} random bytes");
    out.write_bytes(
        &CryptoResult { description: &description, bytes: &bytes, text, is_secret: true },
        json_value,
    )
}

impl Cipher {
    fn find(&self, engine: &UserClient) -> Result<KeyInfo, CliError> {
        engine.find(&self.key)
    }

    fn aad(&self) -> Result<Vec<u8>, CliError> {
        self.aad_file.as_deref().map_or(Ok(Vec::new()), |path| file::read(path, MAX_CRYPTO_INPUT))
    }

    fn argument(&self, key: &KeyInfo) -> CipherArgument {
        let default =
            if key.algorithm.is_rsa() { CipherArgument::RsaOaep } else { CipherArgument::AesGcm };
        self.mechanism.unwrap_or(default)
    }

    fn mechanism<'a>(&self, key: &KeyInfo, aad: &'a [u8]) -> CipherMechanism<'a> {
        self.argument(key).mechanism(self.hash, aad)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cipher_has_an_argument() {
        let hashes = Hash::ALL.into_iter();
        let available: Vec<_> = hashes
            .flat_map(|hash| {
                CipherArgument::value_variants().iter().map(move |argument| (hash, argument))
            })
            .map(|(hash, argument)| argument.mechanism(hash, &[]))
            .collect();
        assert!(CipherMechanism::all().all(|mechanism| available.contains(&mechanism)));
    }

    #[test]
    fn streamed_digest_matches_the_known_answer() {
        // SHA-256 of "abc" (FIPS 180-4's example), in two parts.
        let digest = hash_stream(Hash::Sha256, b"a", &b"bc"[..]).unwrap();
        assert!(HEXLOWER.encode(&digest).starts_with("ba7816bf8f01cfea414140de5dae2223"));
        for hash in Hash::ALL {
            let combined = hash_stream(hash, b"", io::repeat(7).take(200_000)).unwrap();
            assert_eq!(
                hash_stream(hash, &[7; 70_000], io::repeat(7).take(130_000)).unwrap(),
                combined
            );
        }
    }
}
