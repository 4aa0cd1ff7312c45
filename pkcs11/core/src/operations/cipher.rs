//! Encryption and decryption, at once or in parts.
//!
//! AES-CBC, AES-CTR and AES-ECB go on for ever: each part goes to an engine as soon as it has whole
//! blocks, in requests of at most 64 KiB that continue each other. Everything else is collected, and
//! goes in one request.

use cryptoki_sys::{
    CK_ULONG, CKR_DATA_LEN_RANGE, CKR_ENCRYPTED_DATA_LEN_RANGE, CKR_KEY_FUNCTION_NOT_PERMITTED,
    CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID,
};
use keycore_wire::{
    Attribute, CipherMechanism, Ciphertext, Decrypt, Encrypt, Hash, KeyAlgorithm, KeyId,
    MAX_CRYPTO_INPUT, SignMechanism,
};
use zeroize::Zeroizing;

use super::data::{Collected, check_length, in_parts};
use super::engine::Engine;
use super::gcm::{Gcm, NONCE, TAG};
use super::public_key::PublicKey;
use super::signature::signature_len;
use crate::fault::{Fault, Result};
use crate::mechanism::table::{self, Use, invalid_parameter};
use crate::mechanism::{Mechanism, Parameter};
use crate::objects::Object;

/// Length of an AES block, in bytes.
const BLOCK: usize = 16;

/// Length of a full AES-GCM tag, in bits.
pub(super) const TAG_BITS: CK_ULONG = 128;

/// Longest data of one request, in bytes: whole blocks, with room for the one that CTR repeats.
const LONGEST_REQUEST: usize = MAX_CRYPTO_INPUT - BLOCK;

/// Longest additional data or label, in bytes: it fits in a request beside the data.
const LONGEST_ADDITIONAL: usize = 32 * 1024;

/// An encryption or a decryption.
pub(crate) struct Cipher {
    direction: Direction,
    key: CipherKey,
    mode: Mode,
    /// Whether parts have come.
    has_begun: bool,
    /// What waits for the rest of its block, or for the end.
    waiting: Collected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Encrypt,
    Decrypt,
}

enum CipherKey {
    /// A key of the engine. RSA ciphertexts are as long as its modulus.
    Engines { id: KeyId, modulus: usize },
    /// A public key, which encrypts here.
    Public { key: PublicKey, modulus: usize },
}

enum Mode {
    Ecb,
    Cbc {
        iv: [u8; BLOCK],
        is_padded: bool,
    },
    Ctr {
        counter: u128,
        /// Blocks until the counter overflows.
        blocks_left: u128,
        /// Bytes of the current block that were used.
        used: usize,
    },
    /// The engine's AES-GCM.
    Gcm {
        /// Empty if the engine makes it.
        nonce: Vec<u8>,
        additional: Vec<u8>,
    },
    /// AES-GCM with parameters that the engine's does not support.
    GcmOverCtr(Gcm),
    /// OAEP with this hash, or the padding of PKCS#1 v1.5.
    Rsa {
        hash: Option<Hash>,
        label: Vec<u8>,
    },
}

/// The length of a result that is not there yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    Exactly(usize),
    /// The padding tells how much shorter it is.
    AtMost(usize),
}

/// A result, with the initialization vector if the engine made it.
pub(crate) struct Made {
    pub(crate) bytes: Zeroizing<Vec<u8>>,
    pub(crate) iv: Option<Vec<u8>>,
}

impl Cipher {
    /// Begins. An AES-GCM encryption requires a zero IV, and returns the engine's at its end.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`, `CKR_KEY_TYPE_INCONSISTENT`,
    /// `CKR_KEY_FUNCTION_NOT_PERMITTED`.
    pub(crate) fn new(direction: Direction, mechanism: &Mechanism, key: &Object) -> Result<Self> {
        let mut cipher = Self::with_given_iv(direction, mechanism, key)?;
        if let (Direction::Encrypt, Mode::GcmOverCtr(gcm)) = (direction, &cipher.mode) {
            if gcm.iv != [0; NONCE] || gcm.tag_len != TAG {
                return Err(invalid_parameter(
                    "the engine generates the AES-GCM IV: pass 12 zero bytes, and a 128-bit tag",
                ));
            }
            cipher.mode = Mode::Gcm { nonce: Vec::new(), additional: gcm.aad.clone() };
        }
        Ok(cipher)
    }

    /// Like [`new`](Self::new), but AES-GCM encrypts with the IV in `mechanism`. The caller must
    /// have applied the slot's `gcm-iv` setting.
    pub(crate) fn with_given_iv(
        direction: Direction,
        mechanism: &Mechanism,
        key: &Object,
    ) -> Result<Self> {
        let ciphers = table::uses(mechanism.kind)?.iter().find_map(|a_use| match a_use {
            Use::Encrypt(mechanism) => Some(*mechanism),
            _ => None,
        });
        let cipher = ciphers.ok_or_else(|| {
            let reason = format!("the mechanism {:#x} does not encrypt", mechanism.kind);
            Fault::new(CKR_MECHANISM_INVALID, reason)
        })?;
        let mode = Mode::new(direction, cipher, &mechanism.parameter)?;
        let cipher = match mode {
            Mode::Rsa { hash: Some(hash), .. } => CipherMechanism::RsaOaep { hash, label: &[] },
            _ => cipher,
        };
        let key = CipherKey::new(direction, cipher, key)?;
        Ok(Self { direction, key, mode, has_begun: false, waiting: Collected::default() })
    }

    /// Whether this is an AES-GCM encryption whose IV is already fixed, and so must run only once.
    pub(super) fn holds_nonce(&self) -> bool {
        self.direction == Direction::Encrypt && matches!(self.mode, Mode::GcmOverCtr(_))
    }

    /// Length of what the next part gives.
    pub(crate) fn length_of_part(&self, part: usize) -> usize {
        let there = self.waiting.len() + part;
        match (&self.mode, self.direction) {
            (Mode::Ctr { .. }, _) => part,
            // The last block has the padding.
            (Mode::Cbc { is_padded: true, .. }, Direction::Decrypt) => {
                there.saturating_sub(1) / BLOCK * BLOCK
            }
            (Mode::Ecb | Mode::Cbc { .. }, _) => there / BLOCK * BLOCK,
            (Mode::Gcm { .. } | Mode::GcmOverCtr(_) | Mode::Rsa { .. }, _) => 0,
        }
    }

    /// Length of what the end gives: of `whole`, or of what waits if there is none.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`, `CKR_ENCRYPTED_DATA_LEN_RANGE`.
    pub(crate) fn length_of_end(&self, whole: Option<&[u8]>) -> Result<Length> {
        let there = self.waiting.len() + whole.map_or(0, <[u8]>::len);
        let wrong = || match self.direction {
            Direction::Encrypt => {
                Fault::new(CKR_DATA_LEN_RANGE, "this mechanism requires a multiple of 16 bytes")
            }
            Direction::Decrypt => {
                Fault::new(CKR_ENCRYPTED_DATA_LEN_RANGE, "invalid ciphertext length")
            }
        };
        match (&self.mode, self.direction) {
            (Mode::Ctr { .. }, _) => Ok(Length::Exactly(there)),
            (Mode::Cbc { is_padded: true, .. }, Direction::Encrypt) => {
                Ok(Length::Exactly((there / BLOCK + 1) * BLOCK))
            }
            (Mode::Cbc { is_padded: true, .. }, Direction::Decrypt)
                if there > 0 && there.is_multiple_of(BLOCK) =>
            {
                Ok(Length::AtMost(there - 1))
            }
            (Mode::Ecb | Mode::Cbc { is_padded: false, .. }, _) if there.is_multiple_of(BLOCK) => {
                Ok(Length::Exactly(there))
            }
            (Mode::Gcm { .. } | Mode::GcmOverCtr(_), Direction::Encrypt) => {
                Ok(Length::Exactly(there + self.tag_len()))
            }
            (Mode::Gcm { .. } | Mode::GcmOverCtr(_), Direction::Decrypt) => {
                there.checked_sub(self.tag_len()).map(Length::Exactly).ok_or_else(wrong)
            }
            (Mode::Rsa { .. }, Direction::Encrypt) => Ok(Length::Exactly(self.key.modulus())),
            (Mode::Rsa { .. }, Direction::Decrypt) if there == self.key.modulus() => {
                Ok(Length::AtMost(there))
            }
            _ => Err(wrong()),
        }
    }

    /// Takes a part, and returns what it gives.
    pub(crate) fn add(&mut self, engine: &impl Engine, part: &[u8]) -> Result<Zeroizing<Vec<u8>>> {
        self.has_begun = true;
        if self.is_at_once() {
            self.waiting.add(part, self.most())?;
            return Ok(Zeroizing::default());
        }
        let length = self.length_of_part(part.len());
        self.go_on(engine, part, length, false)
    }

    /// Ends with `whole`, or with what waits if there is none.
    pub(crate) fn end(mut self, engine: &impl Engine, whole: Option<&[u8]>) -> Result<Made> {
        if self.has_begun && whole.is_some() {
            return Err(in_parts());
        }
        if self.is_at_once() {
            let waiting = core::mem::take(&mut self.waiting);
            return self.at_once(engine, whole.unwrap_or(&waiting));
        }
        let whole = whole.unwrap_or_default();
        let length = self.waiting.len() + whole.len();
        Ok(Made { bytes: self.go_on(engine, whole, length, true)?, iv: None })
    }

    /// Sends the first `length` bytes of what waits and `part`. The rest waits: less than a block,
    /// or one that may have the padding.
    fn go_on(
        &mut self,
        engine: &impl Engine,
        part: &[u8],
        length: usize,
        is_end: bool,
    ) -> Result<Zeroizing<Vec<u8>>> {
        let waiting = core::mem::take(&mut self.waiting);
        let joined;
        let data = if waiting.is_empty() {
            part
        } else {
            joined = Zeroizing::new([&*waiting, part].concat());
            &joined
        };
        let (mut now, later) = data.split_at(length);
        self.waiting.add(later, BLOCK)?;
        let mut out = Zeroizing::new(Vec::with_capacity(length + BLOCK));
        while now.len() > LONGEST_REQUEST {
            let (first, rest) = now.split_at(LONGEST_REQUEST);
            self.send(engine, first, false, &mut out)?;
            now = rest;
        }
        let is_padded = matches!(self.mode, Mode::Cbc { is_padded: true, .. });
        if !now.is_empty() || is_end && is_padded {
            self.send(engine, now, is_end, &mut out)?;
        }
        Ok(out)
    }

    /// Sends one request of a mode that goes on, and notes where the next one begins.
    fn send(
        &mut self,
        engine: &impl Engine,
        data: &[u8],
        is_end: bool,
        out: &mut Zeroizing<Vec<u8>>,
    ) -> Result<()> {
        let (direction, key) = (self.direction, self.key.engines()?);
        let before = out.len();
        match &mut self.mode {
            Mode::Cbc { iv, is_padded } => {
                let mechanism = if is_end && *is_padded {
                    CipherMechanism::AesCbcPad
                } else {
                    CipherMechanism::AesCbc
                };
                ask(engine, direction, key, mechanism, iv, data, out)?;
                let ciphertext = match direction {
                    Direction::Encrypt => &out[before..],
                    Direction::Decrypt => data,
                };
                if let Some(last) = ciphertext.last_chunk() {
                    *iv = *last;
                }
            }
            Mode::Ctr { counter, blocks_left, used } => {
                // The bytes of the block that were used are sent as zeros, and their result is left
                // out.
                let first = *used;
                let length = first + data.len();
                if length.div_ceil(BLOCK) as u128 > *blocks_left {
                    return Err(Fault::new(CKR_DATA_LEN_RANGE, "the counter would overflow"));
                }
                let iv = counter.to_be_bytes();
                if first == 0 {
                    ask(engine, direction, key, CipherMechanism::AesCtr, &iv, data, out)?;
                } else {
                    let data = Zeroizing::new([&[0; BLOCK][..first], data].concat());
                    let mut whole = Zeroizing::new(Vec::with_capacity(length));
                    let mechanism = CipherMechanism::AesCtr;
                    ask(engine, direction, key, mechanism, &iv, &data, &mut whole)?;
                    out.extend_from_slice(whole.get(first..).unwrap_or_default());
                }
                let blocks = (length / BLOCK) as u128;
                *counter = counter.wrapping_add(blocks);
                *blocks_left -= blocks;
                *used = length % BLOCK;
            }
            Mode::Ecb | Mode::Gcm { .. } | Mode::GcmOverCtr(_) | Mode::Rsa { .. } => {
                ask(engine, direction, key, CipherMechanism::AesEcb, &[], data, out)?;
            }
        }
        Ok(())
    }

    /// Sends the only request of a mechanism that needs all data.
    fn at_once(&self, engine: &impl Engine, data: &[u8]) -> Result<Made> {
        check_length(data.len(), self.most())?;
        let (mechanism, iv, additional) = match &self.mode {
            Mode::GcmOverCtr(gcm) => return self.gcm_over_ctr(engine, gcm, data),
            Mode::Gcm { nonce, additional } => {
                (CipherMechanism::AesGcm { aad: additional }, &nonce[..], additional.len())
            }
            Mode::Rsa { hash: Some(hash), label } => {
                (CipherMechanism::RsaOaep { hash: *hash, label }, &[][..], label.len())
            }
            _ => (CipherMechanism::RsaPkcs1, &[][..], 0),
        };
        check_length(additional, LONGEST_ADDITIONAL)?;
        if let CipherKey::Public { key, .. } = &self.key {
            return Ok(Made { bytes: key.encrypt(mechanism, data)?.into(), iv: None });
        }
        let mut bytes = Zeroizing::new(Vec::with_capacity(data.len() + TAG));
        let key = self.key.engines()?;
        let made = ask(engine, self.direction, key, mechanism, iv, data, &mut bytes)?;
        Ok(Made { bytes, iv: made.filter(|iv| !iv.is_empty()) })
    }

    fn gcm_over_ctr(&self, engine: &impl Engine, gcm: &Gcm, data: &[u8]) -> Result<Made> {
        check_length(gcm.aad.len(), LONGEST_ADDITIONAL)?;
        let key = self.key.engines()?;
        // CTR is its own inverse. The direction selects the usage that the key must have.
        let ctr = |counter: &[u8; BLOCK], data: &[u8], out: &mut Vec<u8>| {
            ask(engine, self.direction, key, CipherMechanism::AesCtr, counter, data, out).map(drop)
        };
        let bytes = match self.direction {
            Direction::Encrypt => gcm.seal(&ctr, data)?,
            Direction::Decrypt => gcm.open(&ctr, data)?,
        };
        Ok(Made { bytes, iv: None })
    }

    fn is_at_once(&self) -> bool {
        matches!(self.mode, Mode::Gcm { .. } | Mode::GcmOverCtr(_) | Mode::Rsa { .. })
    }

    fn tag_len(&self) -> usize {
        match &self.mode {
            Mode::GcmOverCtr(gcm) => gcm.tag_len,
            _ => TAG,
        }
    }

    /// Most data that an engine takes at once.
    fn most(&self) -> usize {
        match self.direction {
            Direction::Encrypt => MAX_CRYPTO_INPUT,
            Direction::Decrypt => MAX_CRYPTO_INPUT + self.tag_len(),
        }
    }
}

impl Mode {
    fn new(
        direction: Direction,
        mechanism: CipherMechanism<'_>,
        parameter: &Parameter,
    ) -> Result<Self> {
        match (mechanism, parameter) {
            (CipherMechanism::AesEcb, Parameter::None) => Ok(Self::Ecb),
            (CipherMechanism::AesCbc | CipherMechanism::AesCbcPad, Parameter::Bytes(iv)) => {
                let iv = iv[..].try_into();
                let iv = iv.map_err(|_| invalid_parameter("an AES-CBC IV must be 16 bytes"))?;
                Ok(Self::Cbc { iv, is_padded: mechanism == CipherMechanism::AesCbcPad })
            }
            (CipherMechanism::AesCtr, Parameter::Counter { bits, block }) => {
                let bits = u32::try_from(*bits).ok().filter(|bits| (1..=128).contains(bits));
                let bits =
                    bits.ok_or_else(|| invalid_parameter("the counter must have 1 to 128 bits"))?;
                let counter = u128::from_be_bytes(*block);
                let highest = u128::MAX >> (128 - bits);
                // A counter that is the whole block begins anywhere and goes round.
                let blocks_left = match bits {
                    128 => u128::MAX,
                    _ => highest - (counter & highest) + 1,
                };
                Ok(Self::Ctr { counter, blocks_left, used: 0 })
            }
            (CipherMechanism::AesGcm { .. }, Parameter::Gcm { iv, additional, tag_bits }) => {
                let gcm = Gcm::new(iv, additional, *tag_bits)?;
                if direction == Direction::Decrypt && iv.len() == NONCE && gcm.tag_len == TAG {
                    return Ok(Self::Gcm { nonce: gcm.iv, additional: gcm.aad });
                }
                Ok(Self::GcmOverCtr(gcm))
            }
            (CipherMechanism::RsaOaep { .. }, Parameter::Oaep { hash, mask, label }) => {
                let hash = table::hash_with_mask(*hash, *mask)?;
                Ok(Self::Rsa { hash: Some(hash), label: label.clone() })
            }
            (CipherMechanism::RsaPkcs1, Parameter::None) => {
                Ok(Self::Rsa { hash: None, label: Vec::new() })
            }
            _ => Err(invalid_parameter("invalid parameter for this mechanism")),
        }
    }
}

impl CipherKey {
    fn new(direction: Direction, mechanism: CipherMechanism<'_>, key: &Object) -> Result<Self> {
        let (key, usage) = match (key, direction) {
            (Object::SecretKey(key), Direction::Encrypt) => (key, Attribute::Encrypt),
            (Object::SecretKey(key) | Object::PrivateKey(key), Direction::Decrypt) => {
                (key, Attribute::Decrypt)
            }
            (key, Direction::Encrypt) => {
                let key = PublicKey::of(key)?;
                check_type(mechanism, key.algorithm())?;
                key.check_encrypts(mechanism)?;
                return Ok(Self::Public { modulus: key.modulus_len()?.unwrap_or(0), key });
            }
            (_, Direction::Decrypt) => {
                let reason = "only private and secret keys decrypt";
                return Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason));
            }
        };
        check_type(mechanism, key.info.algorithm)?;
        let needed = match mechanism {
            CipherMechanism::RsaPkcs1 => &[usage, Attribute::Pkcs1Decrypt][..],
            _ => &[usage],
        };
        if let Some(missing) = needed.iter().find(|needed| !key.info.attributes.has(**needed)) {
            let reason = format!("the key {} lacks the attribute {missing}", key.info.label);
            return Err(Fault::new(CKR_KEY_FUNCTION_NOT_PERMITTED, reason));
        }
        let modulus = signature_len(SignMechanism::RsaPkcs1DigestInfo, key.info.algorithm);
        Ok(Self::Engines { id: key.info.id, modulus })
    }

    fn modulus(&self) -> usize {
        match self {
            Self::Engines { modulus, .. } | Self::Public { modulus, .. } => *modulus,
        }
    }

    fn engines(&self) -> Result<KeyId> {
        match self {
            Self::Engines { id, .. } => Ok(*id),
            Self::Public { .. } => Err(Fault::new(
                CKR_KEY_TYPE_INCONSISTENT,
                "public key encryption requires an RSA key",
            )),
        }
    }
}

fn check_type(mechanism: CipherMechanism<'_>, key: KeyAlgorithm) -> Result<()> {
    if mechanism.is_of(key) {
        return Ok(());
    }
    let reason = format!("a key of type {key} does not support {mechanism}");
    let is_hash = matches!(mechanism, CipherMechanism::RsaOaep { .. }) && key.is_rsa();
    let code = if is_hash { CKR_MECHANISM_PARAM_INVALID } else { CKR_KEY_TYPE_INCONSISTENT };
    Err(Fault::new(code, reason))
}

/// Sends one request, and appends the result. Returns the initialization vector of an encryption.
fn ask(
    engine: &impl Engine,
    direction: Direction,
    key: KeyId,
    mechanism: CipherMechanism<'_>,
    iv: &[u8],
    data: &[u8],
    out: &mut Vec<u8>,
) -> Result<Option<Vec<u8>>> {
    match direction {
        Direction::Encrypt => {
            let Ciphertext { iv, bytes } = engine.ask(&Encrypt { key, mechanism, iv, data })?;
            out.extend_from_slice(&bytes);
            Ok(Some(iv))
        }
        Direction::Decrypt => {
            let plaintext = engine.ask(&Decrypt { key, mechanism, iv, data })?;
            out.extend_from_slice(plaintext.bytes.expose());
            Ok(None)
        }
    }
}
