//! SHA-256 and HKDF for `TLS13_AES_128_GCM_SHA256`, the most common cipher suite.
//!
//! A handshake computes about thirty single-block HMACs. For each, AWS-LC initializes, copies and
//! zeroizes a context of more than a kilobyte, which takes longer than the hashing. The states of
//! `hmac` are a fraction of that size, and are also zeroized. Without SHA instructions, AWS-LC's
//! vectorized assembly hashes faster than `sha2`, so rustls's own suite is used there.

use std::sync::OnceLock;

use hmac::digest::CtOutput;
use hmac::{Hmac, KeyInit, Mac};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite;
use rustls::crypto::hash::{self, HashAlgorithm, Output};
use rustls::crypto::hmac::Tag;
use rustls::crypto::tls13::{Hkdf, HkdfExpander, OkmBlock, OutputLengthError};
use rustls::{SupportedCipherSuite, Tls13CipherSuite};
use sha2::{Digest, Sha256};

const HASH_LEN: usize = 32;

/// rustls's `TLS13_AES_128_GCM_SHA256`, with [`Provider`] for hashes and HKDF.
static SUITE: Tls13CipherSuite = {
    let SupportedCipherSuite::Tls13(base) = cipher_suite::TLS13_AES_128_GCM_SHA256 else {
        panic!("it is a suite of TLS 1.3");
    };
    Tls13CipherSuite {
        common: CipherSuiteCommon {
            suite: base.common.suite,
            hash_provider: &Provider,
            confidentiality_limit: base.common.confidentiality_limit,
        },
        hkdf_provider: &Provider,
        aead_alg: base.aead_alg,
        quic: base.quic,
    }
};

/// The early secret of a handshake without a pre-shared key, which is a public constant.
static EARLY_SECRET: OnceLock<HmacKey> = OnceLock::new();

/// Returns the implementation of `TLS13_AES_128_GCM_SHA256` that is faster on this processor.
///
/// If `OPENSSL_ia32cap` is set, returns AWS-LC's: `sha2` would use features that it disables.
pub(super) fn fastest_suite() -> SupportedCipherSuite {
    #[cfg(target_arch = "x86_64")]
    let has_sha_instructions =
        is_x86_feature_detected!("sha") && std::env::var_os("OPENSSL_ia32cap").is_none();
    #[cfg(target_arch = "aarch64")]
    let has_sha_instructions = std::arch::is_aarch64_feature_detected!("sha2");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let has_sha_instructions = false;
    if has_sha_instructions {
        SupportedCipherSuite::Tls13(&SUITE)
    } else {
        cipher_suite::TLS13_AES_128_GCM_SHA256
    }
}

/// An HMAC-SHA256 tag, zeroized on drop.
pub(super) type HmacTag = CtOutput<Hmac<Sha256>>;

/// HMAC-SHA256 with a key.
#[derive(Clone)]
pub(super) struct HmacKey(Hmac<Sha256>);

impl HmacKey {
    pub(super) fn new(key: &[u8]) -> Self {
        Self(Hmac::new_from_slice(key).expect("HMAC takes keys of any length"))
    }

    /// HKDF-Extract.
    fn extract(salt: Option<&[u8]>, secret: &[u8]) -> Self {
        Self::new(Self::new(salt.unwrap_or(&[0; HASH_LEN])).sign_once([secret]).as_bytes())
    }

    /// Computes the HMAC of the concatenated parts.
    pub(super) fn sign<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) -> HmacTag {
        self.clone().sign_once(parts)
    }

    /// Like [`Self::sign`], without a second state to copy and zeroize.
    fn sign_once<'a>(mut self, parts: impl IntoIterator<Item = &'a [u8]>) -> HmacTag {
        parts.into_iter().for_each(|part| self.0.update(part));
        self.0.finalize()
    }
}

struct Provider;

/// RFC 5869.
impl Hkdf for Provider {
    fn extract_from_zero_ikm(&self, salt: Option<&[u8]>) -> Box<dyn HkdfExpander> {
        let extract = || HmacKey::extract(salt, &[0; HASH_LEN]);
        Box::new(match salt {
            Some(_) => extract(),
            None => EARLY_SECRET.get_or_init(extract).clone(),
        })
    }

    fn extract_from_secret(&self, salt: Option<&[u8]>, secret: &[u8]) -> Box<dyn HkdfExpander> {
        Box::new(HmacKey::extract(salt, secret))
    }

    fn expander_for_okm(&self, okm: &OkmBlock) -> Box<dyn HkdfExpander> {
        Box::new(HmacKey::new(okm.as_ref()))
    }

    fn hmac_sign(&self, key: &OkmBlock, message: &[u8]) -> Tag {
        Tag::new(HmacKey::new(key.as_ref()).sign_once([message]).as_bytes())
    }
}

impl HkdfExpander for HmacKey {
    fn expand_slice(&self, info: &[&[u8]], output: &mut [u8]) -> Result<(), OutputLengthError> {
        let blocks =
            u8::try_from(output.len().div_ceil(HASH_LEN)).map_err(|_| OutputLengthError)?;
        let mut previous: &[u8] = &[];
        for (number, block) in (1..=blocks).zip(output.chunks_mut(HASH_LEN)) {
            let number = [number];
            let tag =
                self.sign([previous].into_iter().chain(info.iter().copied()).chain([&number[..]]));
            block.copy_from_slice(&tag.as_bytes()[..block.len()]);
            previous = block;
        }
        Ok(())
    }

    fn expand_block(&self, info: &[&[u8]]) -> OkmBlock {
        OkmBlock::new(self.sign(info.iter().copied().chain([&[1][..]])).as_bytes())
    }

    fn hash_len(&self) -> usize {
        HASH_LEN
    }
}

impl hash::Hash for Provider {
    fn start(&self) -> Box<dyn hash::Context> {
        Box::new(Transcript(Sha256::new()))
    }

    fn hash(&self, data: &[u8]) -> Output {
        Output::new(&Sha256::digest(data))
    }

    fn output_len(&self) -> usize {
        HASH_LEN
    }

    fn algorithm(&self) -> HashAlgorithm {
        HashAlgorithm::SHA256
    }
}

struct Transcript(Sha256);

impl hash::Context for Transcript {
    fn fork_finish(&self) -> Output {
        Output::new(&self.0.clone().finalize())
    }

    fn fork(&self) -> Box<dyn hash::Context> {
        Box::new(Self(self.0.clone()))
    }

    fn finish(self: Box<Self>) -> Output {
        // Not moved out of the box, so that the state is zeroized in place.
        self.fork_finish()
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_match_aws_lc() {
        let reference = cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
        let suites = [&SUITE, reference];
        for length in (0..200).chain([255 * HASH_LEN, 255 * HASH_LEN + 1]) {
            let bytes: Vec<u8> = (0..length).map(|index| (index * 7 + length) as u8).collect();
            let short = &bytes[..length.min(64)];
            let [actual, expected] = suites.map(|suite| {
                let hkdf = suite.hkdf_provider;
                let hash = suite.common.hash_provider;
                let okm = OkmBlock::new(short);
                let mut outputs = Vec::new();
                for expander in [
                    hkdf.extract_from_zero_ikm(None),
                    hkdf.extract_from_zero_ikm(Some(short)),
                    hkdf.extract_from_secret(Some(short), &bytes),
                    hkdf.expander_for_okm(&okm),
                ] {
                    let mut output = vec![0; length.max(1)];
                    let fits = expander.expand_slice(&[b"a", short], &mut output).is_ok();
                    outputs.push(if fits { output } else { Vec::new() });
                    outputs.push(expander.expand_block(&[short, b"b"]).as_ref().to_vec());
                }
                outputs.push(hkdf.hmac_sign(&okm, &bytes).as_ref().to_vec());
                let mut transcript = hash.start();
                transcript.update(&bytes);
                let mut fork = transcript.fork();
                fork.update(short);
                let hashes = [hash.hash(&bytes), transcript.fork_finish(), fork.finish()];
                outputs.extend(hashes.map(|hash| hash.as_ref().to_vec()));
                outputs
            });
            assert_eq!(actual, expected, "{length}");
        }
    }
}
