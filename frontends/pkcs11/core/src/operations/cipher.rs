//! Single-part and multi-part encryption and decryption.
//!
//! AES-CBC, AES-CTR and AES-ECB stream any amount of data: complete blocks go to an engine
//! immediately, in chained requests of at most 64 KiB. Other mechanisms buffer their input and send
//! it at the end.

use cryptoki_sys::{
    CK_ULONG, CKR_DATA_LEN_RANGE, CKR_ENCRYPTED_DATA_LEN_RANGE, CKR_KEY_FUNCTION_NOT_PERMITTED,
    CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_INVALID,
};
use keycore_wire::{
    Attribute, CipherMechanism, Ciphertext, Decrypt, DecryptOaep, Encrypt, HashAlgorithm,
    KeyAlgorithm, KeyId, MAX_CRYPTO_INPUT, Oaep, SignAlgorithm, WipedVec,
};

use super::data::{SecretBuffer, check_length, multi_part_active};
use super::engine::Engine;
use super::gcm::{Gcm, NONCE_LEN, TAG_LEN};
use super::public_key::PublicKey;
use super::signature::signature_len;
use crate::config::key_policy::{KeyOption, PREFER_ADVICE};
use crate::fault::{Fault, Result};
use crate::mechanism::parameters::{self, MAX_AAD_LEN};
use crate::mechanism::table::{self, Capability, invalid_parameter};
use crate::mechanism::{Mechanism, Parameter};
use crate::objects::{HashSubkey, Object};
use crate::random::random;
use crate::vendor::CKM_CLOUDHSM_AES_GCM;

/// Length of an AES block, in bytes.
const BLOCK_LEN: usize = 16;

/// Length of a full AES-GCM tag, in bits.
pub(super) const TAG_BITS: CK_ULONG = 128;

/// Maximum data per request, in bytes. It leaves space for the partial block that CTR resends.
const MAX_REQUEST_LEN: usize = MAX_CRYPTO_INPUT - BLOCK_LEN;

/// Maximum length of the plaintext of AES-GCM, in bytes. It is held in memory.
const MAX_GCM_LEN: usize = 1 << 30;

/// An encryption or a decryption.
pub(crate) struct Cipher {
    direction: Direction,
    key: CipherKey,
    mode: Mode,
    /// Whether the ciphertext starts with the IV, as in CloudHSM's variant of AES-GCM.
    has_iv_prefix: bool,
    /// Length of the tag in `Mode::Gcm`, in bytes. Only CloudHSM's variant shortens it.
    tag_len: u8,
    /// Whether a part has been added.
    is_multi_part: bool,
    /// Input that is buffered until its block is complete, or until the end.
    buffered: SecretBuffer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Encrypt,
    Decrypt,
}

enum CipherKey {
    /// An engine key. `modulus_len` is the length of an RSA ciphertext.
    Remote { id: KeyId, modulus_len: usize, hash_subkey: HashSubkey },
    /// A public key, which encrypts locally.
    Public { key: PublicKey, modulus_len: usize },
}

enum Mode {
    Ecb,
    Cbc {
        iv: [u8; BLOCK_LEN],
        is_padded: bool,
    },
    Ctr {
        counter: u128,
        /// Blocks until the counter overflows.
        blocks_left: u128,
        /// Bytes of the current keystream block that are already used.
        used: usize,
    },
    /// The engine's AES-GCM.
    Gcm {
        /// Empty if the engine generates it.
        nonce: Vec<u8>,
        aad: Vec<u8>,
    },
    /// AES-GCM over the engine's AES-CTR, for a given IV or a nonstandard IV or tag length.
    GcmOverCtr(Gcm),
    /// OAEP with this hash and that of MGF1, or PKCS#1 v1.5 padding for `None`.
    Rsa {
        hashes: Option<[HashAlgorithm; 2]>,
        label: Vec<u8>,
    },
}

/// The predicted length of an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    Exactly(usize),
    /// The exact length depends on the padding.
    AtMost(usize),
}

/// An output, with the IV if the engine generated one.
pub(crate) struct CipherOutput {
    pub(crate) bytes: WipedVec,
    pub(crate) iv: Option<Vec<u8>>,
}

impl Cipher {
    /// Starts a cipher. An AES-GCM encryption requires a zero IV, and returns the engine's IV when
    /// it finishes.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`, `CKR_KEY_TYPE_INCONSISTENT`,
    /// `CKR_KEY_FUNCTION_NOT_PERMITTED`.
    pub(crate) fn new(direction: Direction, mechanism: &Mechanism, key: &Object) -> Result<Self> {
        let mut cipher = Self::with_given_iv(direction, mechanism, key)?;
        if let (Direction::Encrypt, Mode::GcmOverCtr(gcm)) = (direction, &cipher.mode) {
            if gcm.iv != [0; NONCE_LEN] || gcm.tag_len != TAG_LEN {
                return Err(invalid_parameter(
                    "the engine generates the AES-GCM IV: pass 12 zero bytes, and a 128-bit tag",
                ));
            }
            cipher.mode = Mode::Gcm { nonce: Vec::new(), aad: gcm.aad.clone() };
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
        let capability =
            table::capabilities(mechanism.kind)?.iter().find_map(|capability| match capability {
                Capability::Encrypt(mechanism) => Some(*mechanism),
                _ => None,
            });
        let cipher = capability.ok_or_else(|| {
            let reason = format!("the mechanism {:#x} does not encrypt", mechanism.kind);
            Fault::new(CKR_MECHANISM_INVALID, reason)
        })?;
        let has_iv_prefix = mechanism.kind == CKM_CLOUDHSM_AES_GCM;
        let mut tag_len = TAG_LEN as u8;
        let mode = match &mechanism.parameter {
            Parameter::Gcm { additional, tag_bits, .. } if has_iv_prefix => {
                tag_len = parameters::gcm_tag_len(*tag_bits)?;
                Mode::Gcm { nonce: Vec::new(), aad: additional.clone() }
            }
            _ if has_iv_prefix => {
                return Err(invalid_parameter(
                    "CKM_CLOUDHSM_AES_GCM requires CK_GCM_PARAMS whose pIv is NULL",
                ));
            }
            _ => Mode::new(direction, cipher, mechanism)?,
        };
        let object = key;
        let key = CipherKey::new(direction, cipher, key)?;
        object.check_mechanism(mechanism.kind)?;
        Ok(Self {
            direction,
            key,
            mode,
            has_iv_prefix,
            tag_len,
            is_multi_part: false,
            buffered: SecretBuffer::default(),
        })
    }

    /// Whether this is an AES-GCM encryption whose IV is already fixed, and so must run only once.
    pub(super) fn has_fixed_nonce(&self) -> bool {
        self.direction == Direction::Encrypt && matches!(self.mode, Mode::GcmOverCtr(_))
    }

    /// Returns the length of the output for a part of this length.
    pub(crate) fn update_len(&self, part: usize) -> usize {
        let total = self.buffered.len() + part;
        match (&self.mode, self.direction) {
            (Mode::Ctr { .. }, _) => part,
            // Hold back the last block, which has the padding.
            (Mode::Cbc { is_padded: true, .. }, Direction::Decrypt) => {
                total.saturating_sub(1) / BLOCK_LEN * BLOCK_LEN
            }
            (Mode::Ecb | Mode::Cbc { .. }, _) => total / BLOCK_LEN * BLOCK_LEN,
            (Mode::Gcm { .. } | Mode::GcmOverCtr(_) | Mode::Rsa { .. }, _) => 0,
        }
    }

    /// Returns the length of the final output, for the `single_part` input if there is one.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`, `CKR_ENCRYPTED_DATA_LEN_RANGE`.
    pub(crate) fn final_len(&self, single_part: Option<&[u8]>) -> Result<Length> {
        let total = self.buffered.len() + single_part.map_or(0, <[u8]>::len);
        let length_error = || match self.direction {
            Direction::Encrypt => {
                Fault::new(CKR_DATA_LEN_RANGE, "this mechanism requires a multiple of 16 bytes")
            }
            Direction::Decrypt => {
                Fault::new(CKR_ENCRYPTED_DATA_LEN_RANGE, "invalid ciphertext length")
            }
        };
        match (&self.mode, self.direction) {
            (Mode::Ctr { .. }, _) => Ok(Length::Exactly(total)),
            (Mode::Cbc { is_padded: true, .. }, Direction::Encrypt) => {
                Ok(Length::Exactly((total / BLOCK_LEN + 1) * BLOCK_LEN))
            }
            (Mode::Cbc { is_padded: true, .. }, Direction::Decrypt)
                if total > 0 && total.is_multiple_of(BLOCK_LEN) =>
            {
                Ok(Length::AtMost(total - 1))
            }
            (Mode::Ecb | Mode::Cbc { is_padded: false, .. }, _)
                if total.is_multiple_of(BLOCK_LEN) =>
            {
                Ok(Length::Exactly(total))
            }
            (Mode::Gcm { .. } | Mode::GcmOverCtr(_), Direction::Encrypt) => {
                Ok(Length::Exactly(total + self.overhead()))
            }
            (Mode::Gcm { .. } | Mode::GcmOverCtr(_), Direction::Decrypt) => {
                total.checked_sub(self.overhead()).map(Length::Exactly).ok_or_else(length_error)
            }
            (Mode::Rsa { .. }, Direction::Encrypt) => Ok(Length::Exactly(self.key.modulus_len())),
            (Mode::Rsa { .. }, Direction::Decrypt) if total == self.key.modulus_len() => {
                Ok(Length::AtMost(total))
            }
            _ => Err(length_error()),
        }
    }

    /// Processes one part of the input, and returns its output.
    pub(crate) fn add(&mut self, engine: &impl Engine, part: &[u8]) -> Result<WipedVec> {
        self.is_multi_part = true;
        if self.is_buffered() {
            self.buffered.add(part, self.max_input_len())?;
            return Ok(WipedVec::default());
        }
        let length = self.update_len(part.len());
        self.stream(engine, part, length, false)
    }

    /// Finishes the cipher, with the `single_part` input if there is one.
    pub(crate) fn end(
        mut self,
        engine: &impl Engine,
        single_part: Option<&[u8]>,
    ) -> Result<CipherOutput> {
        if self.is_multi_part && single_part.is_some() {
            return Err(multi_part_active());
        }
        if self.is_buffered() {
            let buffered = core::mem::take(&mut self.buffered);
            return self.process_buffered(engine, single_part.unwrap_or(&buffered));
        }
        let single_part = single_part.unwrap_or_default();
        let length = self.buffered.len() + single_part.len();
        Ok(CipherOutput { bytes: self.stream(engine, single_part, length, true)?, iv: None })
    }

    /// Sends the first `length` bytes of the buffered input plus `part`. Buffers the rest: a
    /// partial block, or a block that may have the padding.
    fn stream(
        &mut self,
        engine: &impl Engine,
        part: &[u8],
        length: usize,
        is_end: bool,
    ) -> Result<WipedVec> {
        let buffered = core::mem::take(&mut self.buffered);
        let joined;
        let data = if buffered.is_empty() {
            part
        } else {
            joined = WipedVec::from([&*buffered, part].concat());
            &joined
        };
        let (mut ready, remainder) = data.split_at(length);
        self.buffered.add(remainder, BLOCK_LEN)?;
        let capacity = if length > MAX_REQUEST_LEN { length + BLOCK_LEN } else { 0 };
        let mut out = WipedVec::from(Vec::with_capacity(capacity));
        while ready.len() > MAX_REQUEST_LEN {
            let (first, rest) = ready.split_at(MAX_REQUEST_LEN);
            self.send(engine, first, false, &mut out)?;
            ready = rest;
        }
        let is_padded = matches!(self.mode, Mode::Cbc { is_padded: true, .. });
        if !ready.is_empty() || is_end && is_padded {
            self.send(engine, ready, is_end, &mut out)?;
        }
        Ok(out)
    }

    /// Sends one request of a streaming mode, and advances the IV or counter.
    fn send(
        &mut self,
        engine: &impl Engine,
        data: &[u8],
        is_end: bool,
        out: &mut WipedVec,
    ) -> Result<()> {
        let direction = self.direction;
        let key = self.key.engine_id()?;
        let before = out.len();
        match &mut self.mode {
            Mode::Cbc { iv, is_padded } => {
                let mechanism = if is_end && *is_padded {
                    CipherMechanism::AesCbcPad
                } else {
                    CipherMechanism::AesCbc
                };
                call_engine(engine, direction, key, mechanism, iv, data, out)?;
                let ciphertext = match direction {
                    Direction::Encrypt => &out[before..],
                    Direction::Decrypt => data,
                };
                if let Some(last) = ciphertext.last_chunk() {
                    *iv = *last;
                }
            }
            Mode::Ctr { counter, blocks_left, used } => {
                // To resume within a block, prefix zeros for the used bytes and discard their
                // output.
                let offset = *used;
                let length = offset + data.len();
                if length.div_ceil(BLOCK_LEN) as u128 > *blocks_left {
                    return Err(Fault::new(CKR_DATA_LEN_RANGE, "the counter would overflow"));
                }
                let iv = counter.to_be_bytes();
                if offset == 0 {
                    call_engine(engine, direction, key, CipherMechanism::AesCtr, &iv, data, out)?;
                } else {
                    let data = WipedVec::from([&[0; BLOCK_LEN][..offset], data].concat());
                    let mut padded_output = WipedVec::default();
                    let mechanism = CipherMechanism::AesCtr;
                    call_engine(engine, direction, key, mechanism, &iv, &data, &mut padded_output)?;
                    out.extend_from_slice(padded_output.get(offset..).unwrap_or_default());
                }
                let blocks = (length / BLOCK_LEN) as u128;
                *counter = counter.wrapping_add(blocks);
                *blocks_left -= blocks;
                *used = length % BLOCK_LEN;
            }
            Mode::Ecb | Mode::Gcm { .. } | Mode::GcmOverCtr(_) | Mode::Rsa { .. } => {
                call_engine(engine, direction, key, CipherMechanism::AesEcb, &[], data, out)?;
            }
        }
        Ok(())
    }

    /// Processes the complete input of a non-streaming mechanism.
    fn process_buffered(&self, engine: &impl Engine, data: &[u8]) -> Result<CipherOutput> {
        check_length(data.len(), self.max_input_len())?;
        let oaep = match &self.mode {
            Mode::GcmOverCtr(gcm) => return self.gcm_over_ctr(engine, gcm, data),
            Mode::Gcm { aad, .. } if self.has_iv_prefix => {
                return self.gcm_with_iv_prefix(engine, aad, data);
            }
            Mode::Gcm { nonce, aad } => return self.gcm(engine, nonce, aad, data),
            Mode::Rsa { hashes: Some([hash, mgf1]), label } => Some(Oaep::new(*hash, *mgf1, label)),
            _ => None,
        };
        let mechanism = match (&self.key, oaep) {
            (CipherKey::Public { key, .. }, _) => {
                return Ok(CipherOutput { bytes: key.encrypt(oaep, data)?.into(), iv: None });
            }
            (_, None) => CipherMechanism::RsaPkcs1,
            (CipherKey::Remote { id, .. }, Some(oaep)) => match oaep.basic_hash() {
                Some(hash) => CipherMechanism::RsaOaep { hash, label: oaep.label },
                None => {
                    let plaintext = engine.call(&DecryptOaep { key: *id, oaep, data })?;
                    return Ok(CipherOutput { bytes: plaintext.bytes.into(), iv: None });
                }
            },
        };
        self.send_whole(engine, mechanism, &[], data)
    }

    /// Sends the complete input in one request.
    fn send_whole(
        &self,
        engine: &impl Engine,
        mechanism: CipherMechanism<'_>,
        iv: &[u8],
        data: &[u8],
    ) -> Result<CipherOutput> {
        let mut bytes = WipedVec::default();
        let key = self.key.engine_id()?;
        let output = call_engine(engine, self.direction, key, mechanism, iv, data, &mut bytes)?;
        Ok(CipherOutput { bytes, iv: output.filter(|iv| !iv.is_empty()) })
    }

    /// Runs AES-GCM with a standard IV. An encryption generates its IV.
    fn gcm(
        &self,
        engine: &impl Engine,
        nonce: &[u8],
        aad: &[u8],
        data: &[u8],
    ) -> Result<CipherOutput> {
        let encrypts = self.direction == Direction::Encrypt;
        let max = if encrypts { MAX_CRYPTO_INPUT } else { MAX_CRYPTO_INPUT + TAG_LEN };
        if data.len() <= max && aad.len() <= MAX_AAD_LEN && usize::from(self.tag_len) == TAG_LEN {
            return self.send_whole(engine, CipherMechanism::AesGcm { aad }, nonce, data);
        }
        let iv = if encrypts { random::<NONCE_LEN>()?.to_vec() } else { nonce.to_vec() };
        let output = self.gcm_over_ctr(
            engine,
            &Gcm::new(&iv, aad, 8 * CK_ULONG::from(self.tag_len))?,
            data,
        )?;
        Ok(CipherOutput { iv: encrypts.then_some(iv), ..output })
    }

    fn gcm_with_iv_prefix(
        &self,
        engine: &impl Engine,
        aad: &[u8],
        data: &[u8],
    ) -> Result<CipherOutput> {
        if self.direction == Direction::Decrypt {
            let (nonce, sealed) = data.split_at(NONCE_LEN.min(data.len()));
            return self.gcm(engine, nonce, aad, sealed);
        }
        let CipherOutput { bytes, iv } = self.gcm(engine, &[], aad, data)?;
        Ok(CipherOutput { bytes: [&iv.unwrap_or_default()[..], &bytes].concat().into(), iv: None })
    }

    fn gcm_over_ctr(&self, engine: &impl Engine, gcm: &Gcm, data: &[u8]) -> Result<CipherOutput> {
        let CipherKey::Remote { id: key, ref hash_subkey, .. } = self.key else {
            return Err(rsa_key_required());
        };
        // CTR is its own inverse. The direction selects the usage that the key must have.
        let ctr = |counter: &[u8; BLOCK_LEN], data: &[u8], out: &mut Vec<u8>| {
            call_engine(engine, self.direction, key, CipherMechanism::AesCtr, counter, data, out)
                .map(drop)
        };
        let bytes = match self.direction {
            Direction::Encrypt => gcm.seal(&ctr, hash_subkey, data)?,
            Direction::Decrypt => gcm.open(&ctr, hash_subkey, data)?,
        };
        Ok(CipherOutput { bytes, iv: None })
    }

    fn is_buffered(&self) -> bool {
        matches!(self.mode, Mode::Gcm { .. } | Mode::GcmOverCtr(_) | Mode::Rsa { .. })
    }

    /// Returns the number of bytes by which an AES-GCM ciphertext exceeds its plaintext.
    fn overhead(&self) -> usize {
        match &self.mode {
            Mode::GcmOverCtr(gcm) => gcm.tag_len,
            _ if self.has_iv_prefix => NONCE_LEN + usize::from(self.tag_len),
            _ => TAG_LEN,
        }
    }

    /// Returns the maximum input length of a non-streaming mechanism.
    fn max_input_len(&self) -> usize {
        match (&self.mode, self.direction) {
            (Mode::Rsa { .. }, _) => MAX_CRYPTO_INPUT,
            (_, Direction::Encrypt) => MAX_GCM_LEN,
            (_, Direction::Decrypt) => MAX_GCM_LEN + self.overhead(),
        }
    }
}

impl Mode {
    fn new(
        direction: Direction,
        cipher: CipherMechanism<'_>,
        mechanism: &Mechanism,
    ) -> Result<Self> {
        match (cipher, &mechanism.parameter) {
            (CipherMechanism::AesEcb, Parameter::None) => Ok(Self::Ecb),
            (CipherMechanism::AesCbc | CipherMechanism::AesCbcPad, Parameter::Bytes(iv)) => {
                let iv = iv[..].try_into();
                let iv = iv.map_err(|_| invalid_parameter("an AES-CBC IV must be 16 bytes"))?;
                Ok(Self::Cbc { iv, is_padded: cipher == CipherMechanism::AesCbcPad })
            }
            (CipherMechanism::AesCtr, Parameter::Counter { bits, block }) => {
                let bits = u32::try_from(*bits).ok().filter(|bits| (1..=128).contains(bits));
                let bits =
                    bits.ok_or_else(|| invalid_parameter("the counter must have 1 to 128 bits"))?;
                let counter = u128::from_be_bytes(*block);
                let highest = u128::MAX >> (128 - bits);
                // A 128-bit counter may start anywhere and wrap around.
                let blocks_left = match bits {
                    128 => u128::MAX,
                    _ => highest - (counter & highest) + 1,
                };
                Ok(Self::Ctr { counter, blocks_left, used: 0 })
            }
            (CipherMechanism::AesGcm { .. }, Parameter::Gcm { iv, additional: aad, tag_bits }) => {
                let gcm = Gcm::new(iv, aad, *tag_bits)?;
                if direction == Direction::Decrypt
                    && iv.len() == NONCE_LEN
                    && gcm.tag_len == TAG_LEN
                {
                    return Ok(Self::Gcm { nonce: gcm.iv, aad: gcm.aad });
                }
                Ok(Self::GcmOverCtr(gcm))
            }
            (CipherMechanism::RsaOaep { .. }, parameter) => {
                let Oaep { hash, mgf1, label, .. } = parameters::oaep(parameter)?;
                Ok(Self::Rsa { hashes: Some([hash, mgf1]), label: label.to_vec() })
            }
            (CipherMechanism::RsaPkcs1, Parameter::None) => {
                Ok(Self::Rsa { hashes: None, label: Vec::new() })
            }
            (CipherMechanism::AesEcb | CipherMechanism::RsaPkcs1, _) => {
                Err(invalid_parameter("this mechanism has no parameter"))
            }
            _ => Err(mechanism.wrong_structure()),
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
                let key = PublicKey::from_object(key)?;
                check_type(mechanism, key.algorithm())?;
                key.check_can_encrypt(mechanism)?;
                return Ok(Self::Public { modulus_len: key.modulus_len()?.unwrap_or(0), key });
            }
            (_, Direction::Decrypt) => {
                let reason = "only private and secret keys decrypt";
                return Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason));
            }
        };
        check_type(mechanism, key.info.algorithm)?;
        let required = match mechanism {
            CipherMechanism::RsaPkcs1 => &[usage, Attribute::Pkcs1Decrypt][..],
            _ => &[usage],
        };
        if let Some(missing) = required.iter().find(|usage| !key.info.attributes.has(**usage)) {
            let advice = match missing {
                Attribute::Pkcs1Decrypt => {
                    format!("For new keys, {}", KeyOption::Pkcs1Decrypt.advice())
                }
                _ => PREFER_ADVICE.to_owned(),
            };
            let reason = format!(
                "the key {} lacks the attribute {missing}, which can only be set when a key is \
                 created. {advice}",
                key.info.label
            );
            return Err(Fault::new(CKR_KEY_FUNCTION_NOT_PERMITTED, reason));
        }
        let modulus_len =
            signature_len(SignAlgorithm::RsaPkcs1(HashAlgorithm::Sha256), key.info.algorithm);
        Ok(Self::Remote { id: key.info.id, modulus_len, hash_subkey: key.hash_subkey.clone() })
    }

    fn modulus_len(&self) -> usize {
        match self {
            Self::Remote { modulus_len, .. } | Self::Public { modulus_len, .. } => *modulus_len,
        }
    }

    fn engine_id(&self) -> Result<KeyId> {
        match self {
            Self::Remote { id, .. } => Ok(*id),
            Self::Public { .. } => Err(rsa_key_required()),
        }
    }
}

fn rsa_key_required() -> Fault {
    Fault::new(CKR_KEY_TYPE_INCONSISTENT, "public key encryption requires an RSA key")
}

fn check_type(mechanism: CipherMechanism<'_>, key: KeyAlgorithm) -> Result<()> {
    if mechanism.supports_key(key) {
        return Ok(());
    }
    let reason = format!("a key of type {key} does not support {mechanism}");
    Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason))
}

/// Sends one request, and appends its output to `out`. Returns the IV of an encryption.
///
/// An `out` without capacity takes over the reply's buffer. For several requests, reserve the whole
/// output first, because a reallocation would leave a copy behind.
fn call_engine(
    engine: &impl Engine,
    direction: Direction,
    key: KeyId,
    mechanism: CipherMechanism<'_>,
    iv: &[u8],
    data: &[u8],
    out: &mut Vec<u8>,
) -> Result<Option<Vec<u8>>> {
    let (mut bytes, iv) = match direction {
        Direction::Encrypt => {
            let Ciphertext { iv, bytes } = engine.call(&Encrypt { key, mechanism, iv, data })?;
            (WipedVec::from(bytes), Some(iv))
        }
        Direction::Decrypt => {
            (engine.call(&Decrypt { key, mechanism, iv, data })?.bytes.into(), None)
        }
    };
    if out.capacity() == 0 {
        *out = core::mem::take(&mut *bytes);
    } else {
        out.extend_from_slice(&bytes);
    }
    Ok(iv)
}
