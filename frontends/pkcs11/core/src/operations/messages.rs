//! Message-based operations (PKCS#11 3.0). Messages are independent of each other, so the only
//! state is the mechanism and the key.

use cryptoki_sys::{
    CK_ULONG, CKG_GENERATE, CKG_GENERATE_RANDOM, CKG_NO_GENERATE, CKM_AES_GCM,
    CKR_MECHANISM_INVALID,
};

use super::Purpose;
use super::cipher::{Cipher, Direction, TAG_BITS};
use super::engine::Engine;
use super::gcm::{NONCE_LEN, TAG_LEN};
use super::signature::{Signing, Verifying};
use crate::fault::{Fault, Result};
use crate::mechanism::table::invalid_parameter;
use crate::mechanism::{Mechanism, MessageParameter, Parameter};
use crate::objects::Object;
use crate::output::{BufferLen, Output};

/// The mechanism and key of a message-based operation.
#[derive(Clone)]
pub(crate) struct Messages {
    mechanism: Mechanism,
    key: Object,
}

impl Messages {
    /// Starts the operation, and validates the mechanism and the key before the first message.
    ///
    /// # Errors
    ///
    /// The same as for the corresponding single-part operation.
    pub(crate) fn new(purpose: Purpose, mechanism: &Mechanism, key: &Object) -> Result<Self> {
        let messages = Self { mechanism: mechanism.clone(), key: key.clone() };
        match purpose {
            Purpose::MessageSign => {
                Signing::new(mechanism, key)?;
            }
            Purpose::MessageVerify => {
                Verifying::new(mechanism, key)?;
            }
            _ if mechanism.kind != CKM_AES_GCM => {
                let reason = "only AES-GCM encrypts messages";
                return Err(Fault::new(CKR_MECHANISM_INVALID, reason));
            }
            Purpose::MessageEncrypt => {
                messages.cipher(Direction::Encrypt, &[])?;
            }
            _ => {
                messages.cipher(Direction::Decrypt, &[])?;
            }
        }
        Ok(messages)
    }

    /// Encrypts a message with an IV that the engine generates. Stores the IV and the tag in
    /// `parameter`.
    pub(crate) fn encrypt(
        &self,
        engine: &impl Engine,
        parameter: &mut MessageParameter,
        aad: &[u8],
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        if parameter.iv.len() != NONCE_LEN || parameter.tag.len() != TAG_LEN {
            return Err(invalid_parameter("IV generation requires a 12-byte IV and a 128-bit tag"));
        }
        let is_generated = matches!(parameter.generator, CKG_GENERATE | CKG_GENERATE_RANDOM);
        if !is_generated || parameter.fixed_bits != 0 {
            return Err(invalid_parameter(
                "the engine generates the whole IV: set ivGenerator to CKG_GENERATE and \
                 ulIvFixedBits to 0",
            ));
        }
        seal(self.cipher(Direction::Encrypt, aad)?, engine, parameter, data, buffer_len)
    }

    /// Encrypts a message with the IV in `parameter`, and stores the tag there.
    pub(crate) fn encrypt_with_given_iv(
        &self,
        engine: &impl Engine,
        parameter: &mut MessageParameter,
        aad: &[u8],
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        let cipher = self.cipher_with(Direction::Encrypt, parameter, aad)?;
        seal(cipher, engine, parameter, data, buffer_len)
    }

    /// Decrypts a message.
    pub(crate) fn decrypt(
        &self,
        engine: &impl Engine,
        parameter: &MessageParameter,
        aad: &[u8],
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        let cipher = self.cipher_with(Direction::Decrypt, parameter, aad)?;
        if buffer_len.is_none_or(|buffer_len| buffer_len < data.len()) {
            return Ok(Output::Needs(data.len()));
        }
        let mut output = cipher.end(engine, Some(&[data, &parameter.tag].concat()))?;
        Ok(Output::Bytes(core::mem::take(&mut output.bytes)))
    }

    /// Signs a message.
    pub(crate) fn sign(
        &self,
        engine: &impl Engine,
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        let signing = Signing::new(&self.mechanism, &self.key)?;
        if buffer_len.is_none_or(|buffer_len| buffer_len < signing.length()) {
            return Ok(Output::Needs(signing.length()));
        }
        signing.sign(engine, Some(data)).map(Output::Bytes)
    }

    /// Verifies the signature of a message.
    pub(crate) fn verify(&self, engine: &impl Engine, data: &[u8], signature: &[u8]) -> Result<()> {
        Verifying::new(&self.mechanism, &self.key)?.verify(engine, Some(data), signature)
    }

    fn cipher(&self, direction: Direction, aad: &[u8]) -> Result<Cipher> {
        let iv = vec![0; NONCE_LEN];
        let parameter = Parameter::Gcm { iv, additional: aad.to_vec(), tag_bits: TAG_BITS };
        Cipher::new(direction, &Mechanism { kind: CKM_AES_GCM, parameter }, &self.key)
    }

    fn cipher_with(
        &self,
        direction: Direction,
        message: &MessageParameter,
        aad: &[u8],
    ) -> Result<Cipher> {
        let tag_bits = CK_ULONG::try_from(message.tag.len() * 8).unwrap_or(0);
        let parameter =
            Parameter::Gcm { iv: message.iv.clone(), additional: aad.to_vec(), tag_bits };
        Cipher::with_given_iv(direction, &Mechanism { kind: CKM_AES_GCM, parameter }, &self.key)
    }
}

/// Encrypts `data` if the result fits. Stores the tag and any generated IV in `parameter`.
fn seal(
    cipher: Cipher,
    engine: &impl Engine,
    parameter: &mut MessageParameter,
    data: &[u8],
    buffer_len: BufferLen,
) -> Result<Output> {
    if buffer_len.is_none_or(|buffer_len| buffer_len < data.len()) {
        return Ok(Output::Needs(data.len()));
    }
    let mut output = cipher.end(engine, Some(data))?;
    let tag_start = output.bytes.len().saturating_sub(parameter.tag.len());
    if parameter.generator != CKG_NO_GENERATE {
        parameter.iv = output.iv.unwrap_or_default();
    }
    parameter.tag = output.bytes.split_off(tag_start);
    Ok(Output::Bytes(core::mem::take(&mut output.bytes)))
}
