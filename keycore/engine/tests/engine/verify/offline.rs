//! Cryptography outside the engine, for the searcher and for the senders of keys.

use aws_lc_rs::cipher::{
    AES_128, AES_192, AES_256, DecryptingKey, DecryptionContext, EncryptingKey, UnboundCipherKey,
};
use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::{
    KeySize, OAEP_SHA256_MGF1SHA256, OaepPrivateDecryptingKey, Pkcs1PrivateDecryptingKey,
    PrivateDecryptingKey,
};
use aws_lc_rs::{digest, rand};
use keycore_evp::{aes_key_wrap, oaep_encrypt};
use keycore_wire::{Hash, HashAlgorithm, KeyInfo, Oaep, WrapAlgorithm, WrapMechanism};

/// Length of the modulus of every RSA key in the search, in bytes.
pub(super) const MODULUS_LEN: usize = 256;
pub(super) const BLOCK_LEN: usize = 16;
pub(super) const NONCE_LEN: usize = 12;
pub(super) const OAEP: Oaep<'_> = Oaep::new(HashAlgorithm::Sha256, HashAlgorithm::Sha256, &[]);
/// An initial value of AES key wrap other than the default.
pub(super) const CUSTOM_IV: [u8; 8] = [7; 8];

/// The first half of the initial value of RFC 5649.
const PADDED_IV: [u8; 4] = [0xa6, 0x59, 0x59, 0xa6];

pub(super) struct RsaKey {
    key: PrivateDecryptingKey,
    pub(super) pkcs8: Vec<u8>,
    pub(super) spki: Vec<u8>,
}

impl RsaKey {
    pub(super) fn generate() -> Self {
        let key = PrivateDecryptingKey::generate(KeySize::Rsa2048).unwrap();
        let pkcs8 = key.as_der().unwrap().as_ref().to_vec();
        let spki = key.public_key().as_der().unwrap().as_ref().to_vec();
        Self { key, pkcs8, spki }
    }

    /// Decrypts with OAEP or, failing that, with PKCS#1 v1.5.
    pub(super) fn decrypt(&self, data: &[u8]) -> Option<Vec<u8>> {
        let mut out = [0; MODULUS_LEN];
        let oaep = OaepPrivateDecryptingKey::new(self.key.clone()).unwrap();
        if let Ok(plain) = oaep.decrypt(&OAEP_SHA256_MGF1SHA256, data, &mut out, None) {
            return Some(plain.to_vec());
        }
        let pkcs1 = Pkcs1PrivateDecryptingKey::new(self.key.clone()).unwrap();
        pkcs1.decrypt(data, &mut out).ok().map(|plain| plain.to_vec())
    }
}

/// The AES block cipher under one key, which may be in the engine. `None` is a refusal.
pub(super) trait BlockCipher {
    fn encrypt(&mut self, blocks: &[u8]) -> Option<Vec<u8>>;

    fn decrypt(&mut self, blocks: &[u8]) -> Option<Vec<u8>>;

    /// Undoes AES key wrap (RFC 3394 or 5649), and leaves any padding in place.
    fn undo_key_wrap(&mut self, wrapped: &[u8]) -> Option<Vec<u8>> {
        let (([first, rest @ ..], []), 24..) = (wrapped.as_chunks::<8>(), wrapped.len()) else {
            return None;
        };
        let mut check = u64::from_be_bytes(*first);
        let mut plain = rest.to_vec();
        for step in (0..6 * rest.len()).rev() {
            let half = &mut plain[step % rest.len()];
            let block = [(check ^ (step as u64 + 1)).to_be_bytes(), *half];
            let block = self.decrypt(block.as_flattened())?;
            check = u64::from_be_bytes(*block.first_chunk()?);
            *half = *block.last_chunk()?;
        }
        let check = check.to_be_bytes();
        let is_valid =
            [WrapAlgorithm::KW_IV, CUSTOM_IV].contains(&check) || check.starts_with(&PADDED_IV);
        is_valid.then(|| plain.into_flattened())
    }

    /// Removes the key stream of AES-GCM from a nonce and a ciphertext. Ignores the tag.
    fn undo_gcm(&mut self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, data) = sealed.split_at_checked(NONCE_LEN)?;
        let counters = (2_u32..).take(data.len().div_ceil(BLOCK_LEN));
        let blocks: Vec<_> = counters.map(|n| [nonce, &n.to_be_bytes()[..]].concat()).collect();
        let stream = self.encrypt(&blocks.concat())?;
        Some(data.iter().zip(stream).map(|(byte, mask)| byte ^ mask).collect())
    }
}

/// An AES key that the searcher knows.
pub(super) struct Aes(EncryptingKey, DecryptingKey);

impl Aes {
    pub(super) fn new(key: &[u8]) -> Option<Self> {
        let algorithm = match key.len() {
            16 => &AES_128,
            24 => &AES_192,
            32 => &AES_256,
            _ => return None,
        };
        let key = || UnboundCipherKey::new(algorithm, key).unwrap();
        Some(Self(EncryptingKey::ecb(key()).unwrap(), DecryptingKey::ecb(key()).unwrap()))
    }
}

impl BlockCipher for Aes {
    fn encrypt(&mut self, blocks: &[u8]) -> Option<Vec<u8>> {
        let mut blocks = blocks.to_vec();
        self.0.encrypt(&mut blocks).ok()?;
        Some(blocks)
    }

    fn decrypt(&mut self, blocks: &[u8]) -> Option<Vec<u8>> {
        let mut blocks = blocks.to_vec();
        self.1.decrypt(&mut blocks, DecryptionContext::None).ok()?;
        Some(blocks)
    }
}

/// Wraps `plain` as an outside sender does. `key` is an AES key, or the SPKI of an RSA key.
pub(super) fn wrap(mechanism: WrapMechanism, key: &[u8], plain: &[u8]) -> Vec<u8> {
    match mechanism {
        WrapMechanism::AesKw => aes_key_wrap(key, Some(&WrapAlgorithm::KW_IV), plain).unwrap(),
        WrapMechanism::AesKwp => aes_key_wrap(key, None, plain).unwrap(),
        WrapMechanism::RsaOaep(Hash::Sha256) => oaep_encrypt(key, OAEP, plain).unwrap(),
        WrapMechanism::RsaAes(hash) => {
            let temporary = random_secret();
            let head = wrap(WrapMechanism::RsaOaep(hash), key, &temporary);
            [head, wrap(WrapMechanism::AesKwp, &temporary, plain)].concat()
        }
        other => panic!("no sender uses {other}"),
    }
}

/// Whether `bytes` begin with the secret key that `info` describes, judging by its check value.
pub(super) fn starts_with_key(bytes: &[u8], info: &KeyInfo) -> bool {
    let Some(key) = info.algorithm.secret_len().and_then(|length| bytes.get(..length)) else {
        return false;
    };
    let value = match info.algorithm.is_aes() {
        true => Aes::new(key).unwrap().encrypt(&[0; BLOCK_LEN]).unwrap(),
        false => digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, key).as_ref().to_vec(),
    };
    value.starts_with(&info.check_value)
}

pub(super) fn random_secret() -> Vec<u8> {
    let mut bytes = vec![0; 32];
    rand::fill(&mut bytes).unwrap();
    bytes
}
