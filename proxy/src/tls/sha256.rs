//! SHA-256 and HKDF for `TLS13_AES_128_GCM_SHA256`, the most common cipher suite.
//!
//! rustls's HKDF for AWS-LC repeats the extraction, and hashes the key again, for each secret that
//! it derives. This one keeps the keyed state.
//!
//! For each HMAC, AWS-LC copies and zeroizes a context of more than a kilobyte, which takes longer
//! than hashing with SHA instructions. The states of `hmac` are a fraction of that size, and are
//! also zeroized. Without such instructions, AWS-LC's vectorized assembly is faster than `sha2`.

use std::sync::OnceLock;

use aws_lc_rs::hmac as aws_lc;
use hmac::{Hmac, KeyInit, Mac};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite;
use rustls::crypto::hash::{self, HashAlgorithm, Output};
use rustls::crypto::hmac::Tag;
use rustls::crypto::tls13::{Hkdf, HkdfExpander, OkmBlock, OutputLengthError};
use rustls::{SupportedCipherSuite, Tls13CipherSuite};
use sha2::{Digest, Sha256};

use crate::boxed;

const HASH_LEN: usize = 32;

static BASE: &Tls13CipherSuite = match cipher_suite::TLS13_AES_128_GCM_SHA256 {
    SupportedCipherSuite::Tls13(suite) => suite,
    SupportedCipherSuite::Tls12(_) => panic!("it is a suite of TLS 1.3"),
};

static SHA2_HKDF: KeyedHkdf<Sha2Key> = KeyedHkdf { early_secret: OnceLock::new() };
static SHA2_SUITE: Tls13CipherSuite = suite(&Provider, &SHA2_HKDF);

static AWS_LC_HKDF: KeyedHkdf<aws_lc::Key> = KeyedHkdf { early_secret: OnceLock::new() };
static AWS_LC_SUITE: Tls13CipherSuite = suite(BASE.common.hash_provider, &AWS_LC_HKDF);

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
    SupportedCipherSuite::Tls13(if has_sha_instructions { &SHA2_SUITE } else { &AWS_LC_SUITE })
}

const fn suite(
    hash_provider: &'static dyn hash::Hash,
    hkdf_provider: &'static dyn Hkdf,
) -> Tls13CipherSuite {
    let common = CipherSuiteCommon { hash_provider, ..BASE.common };
    Tls13CipherSuite { common, hkdf_provider, ..*BASE }
}

/// HMAC-SHA256 with a key. Keys and tags are zeroized on drop.
pub(super) trait HmacKey: Clone + Send + Sync + 'static {
    fn with_key(key: &[u8]) -> Self;

    /// Computes the HMAC of the concatenated parts.
    fn sign<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) -> OkmBlock;

    /// Computes the HMAC with a key that is used only once.
    fn sign_once(key: &[u8], message: &[u8]) -> OkmBlock {
        Self::with_key(key).sign([message])
    }
}

pub(super) type Sha2Key = Hmac<Sha256>;

impl HmacKey for Sha2Key {
    fn with_key(key: &[u8]) -> Self {
        Self::new_from_slice(key).expect("HMAC takes keys of any length")
    }

    fn sign<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) -> OkmBlock {
        let mut state = self.clone();
        parts.into_iter().for_each(|part| state.update(part));
        OkmBlock::new(state.finalize().as_bytes())
    }

    // This needs no second state to copy and zeroize.
    fn sign_once(key: &[u8], message: &[u8]) -> OkmBlock {
        let mut state = Self::with_key(key);
        state.update(message);
        OkmBlock::new(state.finalize().as_bytes())
    }
}

impl HmacKey for aws_lc::Key {
    fn with_key(key: &[u8]) -> Self {
        Self::new(aws_lc::HMAC_SHA256, key)
    }

    fn sign<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) -> OkmBlock {
        let mut state = aws_lc::Context::with_key(self);
        parts.into_iter().for_each(|part| state.update(part));
        OkmBlock::new(state.sign().as_ref())
    }
}

/// RFC 5869.
struct KeyedHkdf<K> {
    /// The early secret of a handshake without a pre-shared key, which is a public constant.
    early_secret: OnceLock<Expander<K>>,
}

impl<K: HmacKey> Hkdf for KeyedHkdf<K> {
    fn extract_from_zero_ikm(&self, salt: Option<&[u8]>) -> Box<dyn HkdfExpander> {
        let extract = || Expander::extract(salt, &[0; HASH_LEN]);
        boxed::new_with(|| match salt {
            Some(_) => extract(),
            None => self.early_secret.get_or_init(extract).clone(),
        })
    }

    fn extract_from_secret(&self, salt: Option<&[u8]>, secret: &[u8]) -> Box<dyn HkdfExpander> {
        boxed::new_with(|| Expander::<K>::extract(salt, secret))
    }

    fn expander_for_okm(&self, okm: &OkmBlock) -> Box<dyn HkdfExpander> {
        boxed::new_with(|| Expander(K::with_key(okm.as_ref())))
    }

    fn hmac_sign(&self, key: &OkmBlock, message: &[u8]) -> Tag {
        Tag::new(K::sign_once(key.as_ref(), message).as_ref())
    }
}

#[derive(Clone)]
struct Expander<K>(K);

impl<K: HmacKey> Expander<K> {
    fn extract(salt: Option<&[u8]>, secret: &[u8]) -> Self {
        Self(K::with_key(K::sign_once(salt.unwrap_or(&[0; HASH_LEN]), secret).as_ref()))
    }
}

impl<K: HmacKey> HkdfExpander for Expander<K> {
    fn expand_slice(&self, info: &[&[u8]], output: &mut [u8]) -> Result<(), OutputLengthError> {
        let blocks =
            u8::try_from(output.len().div_ceil(HASH_LEN)).map_err(|_| OutputLengthError)?;
        let mut previous: &[u8] = &[];
        for (number, block) in (1..=blocks).zip(output.chunks_mut(HASH_LEN)) {
            let number = [number];
            let parts = [previous].into_iter().chain(info.iter().copied()).chain([&number[..]]);
            block.copy_from_slice(&self.0.sign(parts).as_ref()[..block.len()]);
            previous = block;
        }
        Ok(())
    }

    fn expand_block(&self, info: &[&[u8]]) -> OkmBlock {
        self.0.sign(info.iter().copied().chain([&[1][..]]))
    }

    fn hash_len(&self) -> usize {
        HASH_LEN
    }
}

struct Provider;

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
        let suites = [&SHA2_SUITE, &AWS_LC_SUITE, BASE];
        for length in (0..200).chain([255 * HASH_LEN, 255 * HASH_LEN + 1]) {
            let bytes: Vec<u8> = (0..length).map(|index| (index * 7 + length) as u8).collect();
            let short = &bytes[..length.min(64)];
            let [sha2, aws_lc, expected] = suites.map(|suite| {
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
            assert_eq!(sha2, expected, "{length}");
            assert_eq!(aws_lc, expected, "{length}");
        }
    }
}
