//! SHA-256 and HKDF for `TLS13_AES_128_GCM_SHA256`, the most common cipher suite.
//!
//! rustls's HKDF for AWS-LC repeats the extraction, and hashes the key again, for each secret that
//! it derives. This one keeps the keyed state.
//!
//! For each HMAC, AWS-LC copies and zeroizes a context of more than a kilobyte, which takes longer
//! than hashing with SHA instructions. The states of `hmac` are a fraction of that size, and are
//! also zeroized. Without such instructions, AWS-LC's vectorized assembly is faster than `sha2`.

use std::sync::OnceLock;

use aws_lc_rs::constant_time::verify_slices_are_equal;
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

static SHA2_SUITE: Tls13CipherSuite = suite(&Provider, &Library::Sha2);
static AWS_LC_SUITE: Tls13CipherSuite = suite(BASE.common.hash_provider, &Library::AwsLc);

/// Returns the implementation of `TLS13_AES_128_GCM_SHA256` that is faster on this processor.
pub(super) fn fastest_suite() -> SupportedCipherSuite {
    SupportedCipherSuite::Tls13(match fastest_library() {
        Library::Sha2 => &SHA2_SUITE,
        Library::AwsLc => &AWS_LC_SUITE,
    })
}

/// If `OPENSSL_ia32cap` is set, returns AWS-LC: `sha2` would use features that it disables.
fn fastest_library() -> Library {
    #[cfg(target_arch = "x86_64")]
    let has_sha_instructions =
        is_x86_feature_detected!("sha") && std::env::var_os("OPENSSL_ia32cap").is_none();
    #[cfg(target_arch = "aarch64")]
    let has_sha_instructions = std::arch::is_aarch64_feature_detected!("sha2");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let has_sha_instructions = false;
    if has_sha_instructions { Library::Sha2 } else { Library::AwsLc }
}

const fn suite(
    hash_provider: &'static dyn hash::Hash,
    hkdf_provider: &'static dyn Hkdf,
) -> Tls13CipherSuite {
    let common = CipherSuiteCommon { hash_provider, ..BASE.common };
    Tls13CipherSuite { common, hkdf_provider, ..*BASE }
}

/// HMAC-SHA256 with a key. Keys and tags are zeroized on drop.
pub(super) enum HmacKey {
    Sha2(Hmac<Sha256>),
    AwsLc(Box<aws_lc::Key>),
}

impl HmacKey {
    pub(super) fn new(key: &[u8]) -> Self {
        fastest_library().key(key)
    }

    /// Computes the HMAC of the concatenated parts.
    pub(super) fn sign<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) -> OkmBlock {
        match self {
            Self::Sha2(key) => {
                let mut state = key.clone();
                parts.into_iter().for_each(|part| state.update(part));
                OkmBlock::new(state.finalize().as_bytes())
            }
            Self::AwsLc(key) => {
                let mut state = aws_lc::Context::with_key(key);
                parts.into_iter().for_each(|part| state.update(part));
                OkmBlock::new(state.sign().as_ref())
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Library {
    Sha2,
    AwsLc,
}

impl Library {
    fn key(self, key: &[u8]) -> HmacKey {
        match self {
            Self::Sha2 => HmacKey::Sha2(Hmac::new_from_slice(key).expect("any length is valid")),
            Self::AwsLc => {
                HmacKey::AwsLc(boxed::new_with(|| aws_lc::Key::new(aws_lc::HMAC_SHA256, key)))
            }
        }
    }

    fn early_secret(self) -> &'static EarlySecret {
        static SECRETS: [OnceLock<EarlySecret>; 2] = [const { OnceLock::new() }; 2];
        SECRETS[self as usize].get_or_init(|| {
            let zeros = &[0; HASH_LEN][..];
            let key = self.key(self.key(zeros).sign([zeros]).as_ref());
            let label = [&b"\x00\x20\x0dtls13 derived\x20"[..], &Sha256::digest(b"")[..]].concat();
            let derived = key.expand_block(&[&label]);
            EarlySecret { key, label, derived_key: self.key(derived.as_ref()), derived }
        })
    }
}

/// RFC 5869.
impl Hkdf for Library {
    fn extract_from_zero_ikm(&self, salt: Option<&[u8]>) -> Box<dyn HkdfExpander> {
        match salt {
            Some(_) => self.extract_from_secret(salt, &[0; HASH_LEN]),
            None => Box::new(self.early_secret()),
        }
    }

    fn extract_from_secret(&self, salt: Option<&[u8]>, secret: &[u8]) -> Box<dyn HkdfExpander> {
        let salt = salt.unwrap_or(&[0; HASH_LEN]);
        let early = self.early_secret();
        // Other salts are secret, so the comparison takes constant time.
        self.expander_for_okm(&match verify_slices_are_equal(salt, early.derived.as_ref()) {
            Ok(()) => early.derived_key.sign([secret]),
            Err(_) => self.key(salt).sign([secret]),
        })
    }

    fn expander_for_okm(&self, okm: &OkmBlock) -> Box<dyn HkdfExpander> {
        Box::new(self.key(okm.as_ref()))
    }

    fn hmac_sign(&self, key: &OkmBlock, message: &[u8]) -> Tag {
        Tag::new(self.key(key.as_ref()).sign([message]).as_ref())
    }
}

/// The early secret of a handshake without a pre-shared key, and the salt that is derived from it
/// (RFC 8446, section 7.1). Both are public constants.
struct EarlySecret {
    key: HmacKey,
    label: Vec<u8>,
    derived: OkmBlock,
    derived_key: HmacKey,
}

impl HkdfExpander for &EarlySecret {
    fn expand_slice(&self, info: &[&[u8]], output: &mut [u8]) -> Result<(), OutputLengthError> {
        self.key.expand_slice(info, output)
    }

    fn expand_block(&self, info: &[&[u8]]) -> OkmBlock {
        if info.concat() == self.label { self.derived.clone() } else { self.key.expand_block(info) }
    }

    fn hash_len(&self) -> usize {
        HASH_LEN
    }
}

impl HkdfExpander for HmacKey {
    fn expand_slice(&self, info: &[&[u8]], output: &mut [u8]) -> Result<(), OutputLengthError> {
        let blocks =
            u8::try_from(output.len().div_ceil(HASH_LEN)).map_err(|_| OutputLengthError)?;
        let mut previous: &[u8] = &[];
        for (number, block) in (1..=blocks).zip(output.chunks_mut(HASH_LEN)) {
            let number = [number];
            let parts = [previous].into_iter().chain(info.iter().copied()).chain([&number[..]]);
            block.copy_from_slice(&self.sign(parts).as_ref()[..block.len()]);
            previous = block;
        }
        Ok(())
    }

    fn expand_block(&self, info: &[&[u8]]) -> OkmBlock {
        self.sign(info.iter().copied().chain([&[1][..]]))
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
                let label = &Library::Sha2.early_secret().label;
                let derived = hkdf.extract_from_zero_ikm(None).expand_block(&[label]);
                for expander in [
                    hkdf.extract_from_secret(Some(derived.as_ref()), &bytes),
                    hkdf.extract_from_secret(None, &bytes),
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
