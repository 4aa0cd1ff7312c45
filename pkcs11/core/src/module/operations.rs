//! The cryptographic functions: sign, verify, encrypt, decrypt, digest and generate random bytes.

use cryptoki_sys::{
    CK_FLAGS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKF_FIND_OBJECTS, CKG_NO_GENERATE,
    CKR_KEY_HANDLE_INVALID, CKR_OBJECT_HANDLE_INVALID,
};
use keycore_wire::{MAX_RANDOM, Random};

use crate::fault::{Fault, Result};
use crate::mechanism::{Mechanism, MessageParameter};
use crate::module::Module;
use crate::objects::Object;
use crate::operations::active::Ticket;
use crate::operations::cipher::Length;
use crate::operations::engine::Engine;
use crate::operations::messages::Messages;
use crate::operations::saved::STATE;
use crate::operations::{Operation, Purpose, not_this_way};
use crate::output::{Output, Room};

mod iv_policy;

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

/// The engines of a slot, as the user who is logged in there.
struct EnginesOf<'a> {
    module: &'a Module,
    slot: CK_SLOT_ID,
}

impl Engine for EnginesOf<'_> {
    fn ask<T: keycore_wire::Operation>(&self, request: &T) -> Result<T::Reply> {
        self.module.call(self.slot, request)
    }
}
