//! Single-part and multi-part operations: signatures, ciphers and digests.
//!
//! A length query never uses the key twice. A decryption whose result does not fit the caller's
//! buffer keeps that result for the next call.

use cryptoki_sys::{
    CK_FLAGS, CKF_DECRYPT, CKF_DIGEST, CKF_ENCRYPT, CKF_MESSAGE_DECRYPT, CKF_MESSAGE_ENCRYPT,
    CKF_MESSAGE_SIGN, CKF_MESSAGE_VERIFY, CKF_SIGN, CKF_VERIFY, CKR_ENCRYPTED_DATA_INVALID,
    CKR_MECHANISM_INVALID, CKR_OPERATION_NOT_INITIALIZED,
};
use keycore_wire::WipedVec;

use self::cipher::{Cipher, CipherOutput, Direction, Length};
use self::data::Data;
use self::engine::Engine;
use self::messages::Messages;
use self::signature::{Signing, Verifying};
use crate::fault::{Fault, Result};
use crate::mechanism::Mechanism;
use crate::mechanism::table::{self, Capability};
use crate::objects::Object;

pub(crate) mod active;
pub(crate) mod cipher;
mod data;
pub(crate) mod engine;
pub(crate) mod gcm;
pub(crate) mod messages;
mod public_key;
pub(crate) mod saved;
mod signature;
#[cfg(test)]
mod tests;
mod tls;

pub(crate) use active::ActiveOperations;
pub(crate) use saved::SavedStates;

/// An active operation.
pub(crate) enum Operation {
    Digest(Data),
    Sign(Signing),
    Verify(Verifying),
    Cipher(Cipher),
    /// A finished decryption whose result did not fit the caller's buffer.
    Decrypted {
        /// The ciphertext of a single-part decryption.
        single_part: Option<Vec<u8>>,
        result: WipedVec,
    },
    Messages(Messages),
}

/// The type of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// `C_Encrypt…`
    Encrypt,
    /// `C_Decrypt…`
    Decrypt,
    /// `C_Digest…`
    Digest,
    /// `C_Sign…`
    Sign,
    /// `C_Verify…`
    Verify,
    /// `C_MessageEncrypt…`
    MessageEncrypt,
    /// `C_MessageDecrypt…`
    MessageDecrypt,
    /// `C_MessageSign…`
    MessageSign,
    /// `C_MessageVerify…`
    MessageVerify,
}

impl Purpose {
    /// All variants, in declaration order.
    pub(crate) const ALL: [Self; 9] = [
        Self::Encrypt,
        Self::Decrypt,
        Self::Digest,
        Self::Sign,
        Self::Verify,
        Self::MessageEncrypt,
        Self::MessageDecrypt,
        Self::MessageSign,
        Self::MessageVerify,
    ];

    /// Returns the corresponding flag of `C_SessionCancel`.
    pub fn flag(self) -> CK_FLAGS {
        match self {
            Self::Encrypt => CKF_ENCRYPT,
            Self::Decrypt => CKF_DECRYPT,
            Self::Digest => CKF_DIGEST,
            Self::Sign => CKF_SIGN,
            Self::Verify => CKF_VERIFY,
            Self::MessageEncrypt => CKF_MESSAGE_ENCRYPT,
            Self::MessageDecrypt => CKF_MESSAGE_DECRYPT,
            Self::MessageSign => CKF_MESSAGE_SIGN,
            Self::MessageVerify => CKF_MESSAGE_VERIFY,
        }
    }
}

impl Operation {
    pub(crate) fn new(purpose: Purpose, mechanism: &Mechanism, key: &Object) -> Result<Self> {
        match purpose {
            Purpose::Sign => Signing::new(mechanism, key).map(Self::Sign),
            Purpose::Verify => Verifying::new(mechanism, key).map(Self::Verify),
            Purpose::Encrypt => Cipher::new(Direction::Encrypt, mechanism, key).map(Self::Cipher),
            Purpose::Decrypt => Cipher::new(Direction::Decrypt, mechanism, key).map(Self::Cipher),
            Purpose::Digest => Self::digest(mechanism),
            Purpose::MessageEncrypt
            | Purpose::MessageDecrypt
            | Purpose::MessageSign
            | Purpose::MessageVerify => Messages::new(purpose, mechanism, key).map(Self::Messages),
        }
    }

    pub(crate) fn digest(mechanism: &Mechanism) -> Result<Self> {
        match table::capabilities(mechanism.kind)? {
            [Capability::Digest(hash)] => Ok(Self::Digest(Data::hashed(*hash))),
            _ => {
                let reason =
                    format!("the mechanism {:#x} is not a digest mechanism", mechanism.kind);
                Err(Fault::new(CKR_MECHANISM_INVALID, reason))
            }
        }
    }

    /// Returns the length of the output that `part` produces.
    pub(crate) fn update_len(&self, part: &[u8]) -> usize {
        match self {
            Self::Cipher(cipher) => cipher.update_len(part.len()),
            _ => 0,
        }
    }

    /// Returns the length of the final output, for the `single_part` input if there is one.
    pub(crate) fn length(&self, single_part: Option<&[u8]>) -> Result<Length> {
        match self {
            Self::Digest(data) => Ok(Length::Exactly(data.digest_len())),
            Self::Sign(signing) => Ok(Length::Exactly(signing.length())),
            Self::Cipher(cipher) => cipher.final_len(single_part),
            Self::Decrypted { result, .. } => Ok(Length::Exactly(result.len())),
            Self::Verify(_) | Self::Messages(_) => Err(wrong_function()),
        }
    }

    /// Processes one part of the input, and returns its output.
    pub(crate) fn add(&mut self, engine: &impl Engine, part: &[u8]) -> Result<Vec<u8>> {
        match self {
            Self::Digest(data) => data.add(part)?,
            Self::Sign(signing) => signing.add(part)?,
            Self::Verify(verifying) => verifying.add(part)?,
            Self::Cipher(cipher) => return Ok(core::mem::take(&mut *cipher.add(engine, part)?)),
            Self::Decrypted { .. } | Self::Messages(_) => return Err(wrong_function()),
        }
        Ok(Vec::new())
    }

    /// Finishes the operation, with the `single_part` input if there is one.
    pub(crate) fn complete(
        self,
        engine: &impl Engine,
        single_part: Option<&[u8]>,
    ) -> Result<CipherOutput> {
        let bytes = match self {
            Self::Digest(data) => data.complete(single_part)?.to_vec().into(),
            Self::Sign(signing) => signing.sign(engine, single_part)?.into(),
            Self::Cipher(cipher) => return cipher.end(engine, single_part),
            Self::Decrypted { single_part: previous, result }
                if previous.as_deref() == single_part =>
            {
                result
            }
            Self::Decrypted { .. } => {
                let reason = "the ciphertext differs from the one whose result is pending";
                return Err(Fault::new(CKR_ENCRYPTED_DATA_INVALID, reason));
            }
            Self::Verify(_) | Self::Messages(_) => return Err(wrong_function()),
        };
        Ok(CipherOutput { bytes, iv: None })
    }

    /// Returns a copy, if the operation can be saved.
    fn copy(&self) -> Option<Self> {
        match self {
            Self::Digest(data) => Some(Self::Digest(data.clone())),
            Self::Sign(signing) => Some(Self::Sign(signing.clone())),
            Self::Verify(verifying) => Some(Self::Verify(verifying.clone())),
            Self::Cipher(_) | Self::Decrypted { .. } | Self::Messages(_) => None,
        }
    }
}

pub(crate) fn wrong_function() -> Fault {
    Fault::new(
        CKR_OPERATION_NOT_INITIALIZED,
        "this function does not apply to the active operation",
    )
}
