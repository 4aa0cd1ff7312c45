//! Operations: signatures, ciphers and digests, in one call or in parts.
//!
//! A result that does not fit in the caller's buffer is kept, so that asking for its length does
//! not use the key twice.

use cryptoki_sys::{
    CK_FLAGS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKF_DECRYPT, CKF_DIGEST, CKF_ENCRYPT,
    CKF_FIND_OBJECTS, CKF_MESSAGE_DECRYPT, CKF_MESSAGE_ENCRYPT, CKF_MESSAGE_SIGN,
    CKF_MESSAGE_VERIFY, CKF_SIGN, CKF_VERIFY, CKG_NO_GENERATE, CKR_ENCRYPTED_DATA_INVALID,
    CKR_KEY_HANDLE_INVALID, CKR_MECHANISM_INVALID, CKR_OBJECT_HANDLE_INVALID,
    CKR_OPERATION_NOT_INITIALIZED,
};
use keycore_wire::{MAX_RANDOM, Random};
use zeroize::Zeroizing;

use self::active::Ticket;
use self::cipher::{Cipher, Direction, Length, Made};
use self::data::Data;
use self::engine::{Engine, EnginesOf};
use self::messages::Messages;
use self::saved::STATE;
use self::signature::{Signing, Verifying};
use self::table::Use;
use crate::fault::{Fault, Result};
use crate::mechanism::{Mechanism, MessageParameter};
use crate::module::Module;
use crate::objects::Object;
use crate::output::{Output, Room};

mod active;
mod cipher;
mod data;
mod engine;
mod gcm;
mod iv_policy;
mod messages;
mod public_key;
mod saved;
mod signature;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod tls;

pub(crate) use active::Active;
pub(crate) use saved::SavedStates;
pub(crate) use table::{mechanism_info, mechanisms};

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
    fn new(purpose: Purpose, mechanism: &Mechanism, key: &Object) -> Result<Self> {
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

    fn digest(mechanism: &Mechanism) -> Result<Self> {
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
    fn length_of_part(&self, part: &[u8]) -> usize {
        match self {
            Self::Cipher(cipher) => cipher.length_of_part(part.len()),
            _ => 0,
        }
    }

    /// Length of the result of `whole`, or of the parts if there is none.
    fn length(&self, whole: Option<&[u8]>) -> Result<Length> {
        match self {
            Self::Digest(data) => Ok(Length::Exactly(data.digest_len())),
            Self::Sign(signing) => Ok(Length::Exactly(signing.length())),
            Self::Cipher(cipher) => cipher.length_of_end(whole),
            Self::Decrypted { result, .. } => Ok(Length::Exactly(result.len())),
            Self::Verify(_) | Self::Messages(_) => Err(not_this_way()),
        }
    }

    /// Takes a part of the data, and returns what it gives.
    fn add(&mut self, engine: &impl Engine, part: &[u8]) -> Result<Vec<u8>> {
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
    fn complete(self, engine: &impl Engine, whole: Option<&[u8]>) -> Result<Made> {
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

fn not_this_way() -> Fault {
    Fault::new(
        CKR_OPERATION_NOT_INITIALIZED,
        "this function does not apply to the active operation",
    )
}

impl Module {
    /// `C_EncryptInit`, `C_SignInit` and so on. A digest has no key.
    ///
    /// An AES-GCM encryption requires a zero IV, and [`Module::made_iv`] returns the engine's
    /// afterwards. [`Module::begin_encryption`] determines the IV up front instead.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_ACTIVE`, `CKR_MECHANISM_INVALID`, `CKR_KEY_FUNCTION_NOT_PERMITTED`.
    pub fn begin(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        mechanism: &Mechanism,
        key: Option<CK_OBJECT_HANDLE>,
    ) -> Result<()> {
        let operation = match (purpose, key) {
            (Purpose::Digest, _) => Operation::digest(mechanism)?,
            (_, Some(key)) => Operation::new(purpose, mechanism, &self.key(session, key)?)?,
            (_, None) => return Err(Fault::arguments("the operation has no key")),
        };
        self.with(|library| library.session(session)?.active.begin(purpose, operation))
    }

    /// `C_SessionCancel`: ends the operations that `flags` name, as `CKF_ENCRYPT` and so on. An
    /// `…Init` without a mechanism does the same for its own sort.
    ///
    /// # Errors
    ///
    /// `CKR_SESSION_HANDLE_INVALID`.
    pub fn cancel(&self, session: CK_SESSION_HANDLE, flags: CK_FLAGS) -> Result<()> {
        self.with(|library| {
            let session = library.session(session)?;
            for purpose in Purpose::ALL {
                if flags & purpose.flag() != 0 {
                    session.active.end(purpose);
                }
            }
            if flags & CKF_FIND_OBJECTS != 0 {
                session.search = None;
            }
            Ok(())
        })
    }

    /// `C_Encrypt`, `C_Decrypt`, `C_Digest` and `C_Sign`: the whole operation in one call.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`, and what the engine refuses. Every error ends the operation.
    pub fn process(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        data: &[u8],
        room: Room,
    ) -> Result<Output> {
        self.complete(session, purpose, Some(data), room)
    }

    /// `C_EncryptUpdate`, `C_DecryptUpdate`, `C_DigestUpdate`, `C_SignUpdate` and `C_VerifyUpdate`.
    /// The last three return nothing.
    ///
    /// # Errors
    ///
    /// As [`Module::process`].
    pub fn update(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        part: &[u8],
        room: Room,
    ) -> Result<Output> {
        // Only ciphers return something, and so only they can be asked for a length.
        let is_cipher = matches!(purpose, Purpose::Encrypt | Purpose::Decrypt);
        let lent = self.with(|library| {
            let session = library.session(session)?;
            let length = session.active.find(purpose)?.length_of_part(part);
            if is_cipher && room.is_none_or(|room| room < length) {
                return Ok(Err(length));
            }
            Ok(Ok((session.slot, session.active.lend(purpose)?)))
        })?;
        let (slot, (mut operation, ticket)) = match lent {
            Ok(lent) => lent,
            Err(length) => return Ok(Output::Needs(length)),
        };
        let made = operation.add(&EnginesOf { module: self, slot }, part);
        self.bring_back(session, purpose, ticket, made.is_ok().then_some(operation));
        made.map(Output::Bytes)
    }

    /// `C_EncryptFinal`, `C_DecryptFinal`, `C_DigestFinal` and `C_SignFinal`.
    ///
    /// # Errors
    ///
    /// As [`Module::process`].
    pub fn finish(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        room: Room,
    ) -> Result<Output> {
        self.complete(session, purpose, None, room)
    }

    /// `C_Verify`, and `C_VerifyFinal` if there is no `data`.
    ///
    /// # Errors
    ///
    /// `CKR_SIGNATURE_INVALID`, `CKR_SIGNATURE_LEN_RANGE`.
    pub fn verify(
        &self,
        session: CK_SESSION_HANDLE,
        data: Option<&[u8]>,
        signature: &[u8],
    ) -> Result<()> {
        let taken = self.with(|library| {
            let session = library.session(session)?;
            session.active.find(Purpose::Verify)?;
            Ok((session.slot, session.active.end(Purpose::Verify)))
        })?;
        match taken {
            (slot, Some(Operation::Verify(verifying))) => {
                verifying.verify(&EnginesOf { module: self, slot }, data, signature)
            }
            _ => Err(Fault::arguments("the active operation is not a verification")),
        }
    }

    /// The initialization vector that the engine has made for the encryption that ended last in this
    /// session, for the caller's `CK_GCM_PARAMS`.
    ///
    /// # Errors
    ///
    /// `CKR_SESSION_HANDLE_INVALID`.
    pub fn made_iv(&self, session: CK_SESSION_HANDLE) -> Result<Option<Vec<u8>>> {
        self.with(|library| Ok(library.session(session)?.active.made_iv.clone()))
    }

    /// `C_EncryptMessage` and `C_DecryptMessage`. Encryption fills in `parameter`.
    ///
    /// # Errors
    ///
    /// As [`Module::process`], but an error does not end the operation.
    pub fn process_message(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        parameter: &mut MessageParameter,
        additional: &[u8],
        data: &[u8],
        room: Room,
    ) -> Result<Output> {
        let (engine, messages) = self.messages(session, purpose)?;
        if purpose != Purpose::MessageEncrypt {
            messages.decrypt(&engine, parameter, additional, data, room)
        } else if parameter.generator == CKG_NO_GENERATE {
            iv_policy::check_callers_iv(self.gcm_iv(session)?, &parameter.iv)?;
            messages.encrypt_with_given_iv(&engine, parameter, additional, data, room)
        } else {
            messages.encrypt(&engine, parameter, additional, data, room)
        }
    }

    /// `C_SignMessage`.
    ///
    /// # Errors
    ///
    /// As [`Module::process`], but an error does not end the operation.
    pub fn sign_message(
        &self,
        session: CK_SESSION_HANDLE,
        data: &[u8],
        room: Room,
    ) -> Result<Output> {
        let (engine, messages) = self.messages(session, Purpose::MessageSign)?;
        messages.sign(&engine, data, room)
    }

    /// `C_VerifyMessage`.
    ///
    /// # Errors
    ///
    /// `CKR_SIGNATURE_INVALID`, `CKR_SIGNATURE_LEN_RANGE`.
    pub fn verify_message(
        &self,
        session: CK_SESSION_HANDLE,
        data: &[u8],
        signature: &[u8],
    ) -> Result<()> {
        let (engine, messages) = self.messages(session, Purpose::MessageVerify)?;
        messages.verify(&engine, data, signature)
    }

    /// `C_GetOperationState`: bytes that only this process can read.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`, `CKR_STATE_UNSAVEABLE`.
    pub fn operation_state(&self, session: CK_SESSION_HANDLE, room: Room) -> Result<Output> {
        self.with(|library| {
            let operations = library.session(session)?.active.copies()?;
            if room.is_none_or(|room| room < STATE) {
                return Ok(Output::Needs(STATE));
            }
            library.saved_states.save(operations).map(Output::Bytes)
        })
    }

    /// `C_SetOperationState`.
    ///
    /// # Errors
    ///
    /// `CKR_SAVED_STATE_INVALID`.
    pub fn set_operation_state(&self, session: CK_SESSION_HANDLE, state: &[u8]) -> Result<()> {
        self.with(|library| {
            let operations = library.saved_states.find(state)?;
            let active = &mut library.session(session)?.active;
            for (purpose, operation) in operations {
                active.restore(purpose, operation);
            }
            Ok(())
        })
    }

    /// `C_GenerateRandom`: random bytes of the engine.
    ///
    /// # Errors
    ///
    /// `CKR_DEVICE_ERROR`.
    pub fn random(&self, session: CK_SESSION_HANDLE, length: usize) -> Result<Vec<u8>> {
        let slot = self.slot_of(session)?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let missing = u16::try_from(length - bytes.len()).unwrap_or(MAX_RANDOM);
            let request = Random { length: missing.min(MAX_RANDOM) };
            bytes.extend_from_slice(&self.call(slot, &request)?.bytes);
        }
        Ok(bytes)
    }

    /// Ends an operation with the data `whole`, or with the parts if there is none.
    fn complete(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        whole: Option<&[u8]>,
        room: Room,
    ) -> Result<Output> {
        let taken = self.with(|library| {
            let session = library.session(session)?;
            let length = session.active.find(purpose)?.length(whole).inspect_err(|_| {
                session.active.end(purpose);
            })?;
            let (longest, is_sure) = match length {
                Length::Exactly(length) => (length, true),
                Length::AtMost(length) => (length, false),
            };
            match room {
                Some(room) if room >= longest => {
                    let operation = session.active.end(purpose);
                    Ok(operation.map(|operation| (session.slot, operation, None)).ok_or(longest))
                }
                Some(_) if !is_sure => {
                    let (operation, ticket) = session.active.lend(purpose)?;
                    Ok(Ok((session.slot, operation, Some(ticket))))
                }
                _ => Ok(Err(longest)),
            }
        })?;
        let (slot, operation, ticket) = match taken {
            Ok(taken) => taken,
            Err(length) => return Ok(Output::Needs(length)),
        };
        let made = operation.complete(&EnginesOf { module: self, slot }, whole);
        let mut made = match (made, ticket) {
            (made, None) => made?,
            (Ok(made), Some(ticket)) if Some(made.bytes.len()) > room => {
                let length = made.bytes.len();
                let whole = whole.map(<[u8]>::to_vec);
                let waiting = Operation::Decrypted { whole, result: made.bytes };
                self.bring_back(session, purpose, ticket, Some(waiting));
                return Ok(Output::Needs(length));
            }
            (made, Some(ticket)) => {
                self.bring_back(session, purpose, ticket, None);
                made?
            }
        };
        if made.iv.is_some() {
            self.with(|library| {
                library.session(session)?.active.made_iv = made.iv.take();
                Ok(())
            })?;
        }
        Ok(Output::Bytes(core::mem::take(&mut made.bytes)))
    }

    /// Returns the key of an operation.
    fn key(&self, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Result<Object> {
        self.object_to_use(session, key).map_err(|fault| match fault.code {
            CKR_OBJECT_HANDLE_INVALID => Fault { code: CKR_KEY_HANDLE_INVALID, ..fault },
            _ => fault,
        })
    }

    /// Returns what the messages of an operation have in common.
    fn messages(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
    ) -> Result<(EnginesOf<'_>, Messages)> {
        self.with(|library| {
            let session = library.session(session)?;
            match session.active.find(purpose)? {
                Operation::Messages(messages) => {
                    Ok((EnginesOf { module: self, slot: session.slot }, messages.clone()))
                }
                _ => Err(not_this_way()),
            }
        })
    }

    /// Puts an operation back, or ends it if there is none.
    fn bring_back(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        ticket: Ticket,
        operation: Option<Operation>,
    ) {
        // The session may have been closed meanwhile: then the operation ends here.
        let _ = self.with(|library| {
            library.session(session)?.active.bring_back(purpose, ticket, operation);
            Ok(())
        });
    }
}
