//! Operations: signatures, ciphers and digests, in one call or in parts.
//!
//! A result that does not fit in the caller's buffer is kept, so that asking for its length does
//! not use the key twice.

use cryptoki_sys::{
    CK_FLAGS, CKF_DECRYPT, CKF_DIGEST, CKF_ENCRYPT, CKF_MESSAGE_DECRYPT, CKF_MESSAGE_ENCRYPT,
    CKF_MESSAGE_SIGN, CKF_MESSAGE_VERIFY, CKF_SIGN, CKF_VERIFY, CKR_ENCRYPTED_DATA_INVALID,
    CKR_MECHANISM_INVALID, CKR_OPERATION_NOT_INITIALIZED,
};
use zeroize::Zeroizing;

use self::cipher::{Cipher, Direction, Length, Made};
use self::data::Data;
use self::engine::Engine;
use self::messages::Messages;
use self::signature::{Signing, Verifying};
use crate::fault::{Fault, Result};
use crate::mechanism::Mechanism;
use crate::mechanism::table::{self, Use};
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

pub(crate) use active::Active;
pub(crate) use saved::SavedStates;

/// One operation that has begun.
pub(crate) enum Operation {
    Digest(Data),
    Sign(Signing),
    Verify(Verifying),
    Cipher(Cipher),
    /// A decryption that is done. The caller had no room for the result, and will ask again.
    Decrypted {
        /// The ciphertext, if it came in one piece.
        whole: Option<Vec<u8>>,
        result: Zeroizing<Vec<u8>>,
    },
    Messages(Messages),
}

/// What an operation does.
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
    /// All of them, in the order of the enumeration.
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

    /// What `C_SessionCancel` calls it.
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
        match table::uses(mechanism.kind)? {
            [Use::Digest(hash)] => Ok(Self::Digest(Data::hashed(*hash))),
            _ => {
                let reason =
                    format!("the mechanism {:#x} is not a digest mechanism", mechanism.kind);
                Err(Fault::new(CKR_MECHANISM_INVALID, reason))
            }
        }
    }

    /// Length of what the next part gives.
    pub(crate) fn length_of_part(&self, part: &[u8]) -> usize {
        match self {
            Self::Cipher(cipher) => cipher.length_of_part(part.len()),
            _ => 0,
        }
    }

    /// Length of the result of `whole`, or of the parts if there is none.
    pub(crate) fn length(&self, whole: Option<&[u8]>) -> Result<Length> {
        match self {
            Self::Digest(data) => Ok(Length::Exactly(data.digest_len())),
            Self::Sign(signing) => Ok(Length::Exactly(signing.length())),
            Self::Cipher(cipher) => cipher.length_of_end(whole),
            Self::Decrypted { result, .. } => Ok(Length::Exactly(result.len())),
            Self::Verify(_) | Self::Messages(_) => Err(not_this_way()),
        }
    }

    /// Takes a part of the data, and returns what it gives.
    pub(crate) fn add(&mut self, engine: &impl Engine, part: &[u8]) -> Result<Vec<u8>> {
        match self {
            Self::Digest(data) => data.add(part)?,
            Self::Sign(signing) => signing.add(part)?,
            Self::Verify(verifying) => verifying.add(part)?,
            Self::Cipher(cipher) => return Ok(core::mem::take(&mut *cipher.add(engine, part)?)),
            Self::Decrypted { .. } | Self::Messages(_) => return Err(not_this_way()),
        }
        Ok(Vec::new())
    }

    /// Makes the result of `whole`, or of the parts if there is none.
    pub(crate) fn complete(self, engine: &impl Engine, whole: Option<&[u8]>) -> Result<Made> {
        let bytes = match self {
            Self::Digest(data) => data.complete(whole)?.to_vec().into(),
            Self::Sign(signing) => signing.sign(engine, whole)?.into(),
            Self::Cipher(cipher) => return cipher.end(engine, whole),
            Self::Decrypted { whole: before, result } if before.as_deref() == whole => result,
            Self::Decrypted { .. } => {
                let reason = "the ciphertext differs from the one whose result is pending";
                return Err(Fault::new(CKR_ENCRYPTED_DATA_INVALID, reason));
            }
            Self::Verify(_) | Self::Messages(_) => return Err(not_this_way()),
        };
        Ok(Made { bytes, iv: None })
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

pub(crate) fn not_this_way() -> Fault {
    Fault::new(
        CKR_OPERATION_NOT_INITIALIZED,
        "this function does not apply to the active operation",
    )
}
