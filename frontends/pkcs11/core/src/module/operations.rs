//! The cryptographic functions: sign, verify, encrypt, decrypt, digest and generate random bytes.

use cryptoki_sys::{
    CK_FLAGS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKF_FIND_OBJECTS, CKG_NO_GENERATE,
    CKR_KEY_HANDLE_INVALID, CKR_OBJECT_HANDLE_INVALID,
};
use keycore_wire::{MAX_RANDOM, Random, RandomBytes, WipedVec};

use crate::fault::{Fault, Result};
use crate::mechanism::{Mechanism, MessageParameter};
use crate::module::Module;
use crate::objects::Object;
use crate::operations::active::Ticket;
use crate::operations::cipher::Length;
use crate::operations::engine::Engine;
use crate::operations::messages::Messages;
use crate::operations::saved::STATE_ID_LEN;
use crate::operations::{Operation, Purpose, wrong_function};
use crate::output::{BufferLen, Output};
use crate::random::fill_random;

mod iv_policy;

impl Module {
    /// `C_EncryptInit`, `C_SignInit` and so on. `key` is ignored for a digest.
    ///
    /// For an AES-GCM encryption, use [`Module::begin_encryption`], which returns the IV.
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

    /// `C_SessionCancel`: cancels the operations in `flags`, such as `CKF_ENCRYPT`. An `…Init`
    /// function without a mechanism does the same for its own operation.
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

    /// `C_Encrypt`, `C_Decrypt`, `C_Digest` and `C_Sign`: a single-part operation.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`, and the engine's refusals. Every error ends the operation.
    pub fn process(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        self.complete(session, purpose, Some(data), buffer_len)
    }

    /// `C_EncryptUpdate`, `C_DecryptUpdate`, `C_DigestUpdate`, `C_SignUpdate` and `C_VerifyUpdate`.
    /// The last three return nothing.
    ///
    /// # Errors
    ///
    /// The same as for [`Module::process`].
    pub fn update(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        part: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        // Only ciphers produce output for a part, so only they support length queries.
        let is_cipher = matches!(purpose, Purpose::Encrypt | Purpose::Decrypt);
        let checked_out = self.with(|library| {
            let session = library.session(session)?;
            let length = session.active.find(purpose)?.update_len(part);
            if is_cipher && buffer_len.is_none_or(|buffer_len| buffer_len < length) {
                return Ok(Err(length));
            }
            Ok(Ok((session.slot, session.active.check_out(purpose)?)))
        })?;
        let (slot, (mut operation, ticket)) = match checked_out {
            Ok(checked_out) => checked_out,
            Err(length) => return Ok(Output::Needs(length)),
        };
        let output = operation.add(&SlotEngines { module: self, slot }, part);
        self.check_in(session, purpose, ticket, output.is_ok().then_some(operation));
        output.map(Output::Bytes)
    }

    /// `C_EncryptFinal`, `C_DecryptFinal`, `C_DigestFinal` and `C_SignFinal`.
    ///
    /// # Errors
    ///
    /// The same as for [`Module::process`].
    pub fn finish(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        buffer_len: BufferLen,
    ) -> Result<Output> {
        self.complete(session, purpose, None, buffer_len)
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
        let acquired = self.with(|library| {
            let session = library.session(session)?;
            session.active.find(Purpose::Verify)?;
            Ok((session.slot, session.active.end(Purpose::Verify)))
        })?;
        match acquired {
            (slot, Some(Operation::Verify(verifying))) => {
                verifying.verify(&SlotEngines { module: self, slot }, data, signature)
            }
            _ => Err(Fault::arguments("the active operation is not a verification")),
        }
    }

    /// `C_EncryptMessage` and `C_DecryptMessage`. Encryption fills in `parameter`.
    ///
    /// # Errors
    ///
    /// The same as for [`Module::process`], but an error does not end the operation.
    pub fn process_message(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        parameter: &mut MessageParameter,
        aad: &[u8],
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        let (engine, messages) = self.messages(session, purpose)?;
        if purpose != Purpose::MessageEncrypt {
            messages.decrypt(&engine, parameter, aad, data, buffer_len)
        } else if parameter.generator == CKG_NO_GENERATE {
            iv_policy::check_caller_iv(self.gcm_iv(session)?, &parameter.iv)?;
            messages.encrypt_with_given_iv(&engine, parameter, aad, data, buffer_len)
        } else {
            messages.encrypt(&engine, parameter, aad, data, buffer_len)
        }
    }

    /// `C_SignMessage`.
    ///
    /// # Errors
    ///
    /// The same as for [`Module::process`], but an error does not end the operation.
    pub fn sign_message(
        &self,
        session: CK_SESSION_HANDLE,
        data: &[u8],
        buffer_len: BufferLen,
    ) -> Result<Output> {
        let (engine, messages) = self.messages(session, Purpose::MessageSign)?;
        messages.sign(&engine, data, buffer_len)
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

    /// `C_GetOperationState`. The result is valid only in this process.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`, `CKR_STATE_UNSAVEABLE`.
    pub fn operation_state(
        &self,
        session: CK_SESSION_HANDLE,
        buffer_len: BufferLen,
    ) -> Result<Output> {
        self.with(|library| {
            let operations = library.session(session)?.active.copies()?;
            if buffer_len.is_none_or(|buffer_len| buffer_len < STATE_ID_LEN) {
                return Ok(Output::Needs(STATE_ID_LEN));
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

    /// `C_GenerateRandom`: fetches random bytes from an engine. Before a login, uses this process's
    /// generator.
    ///
    /// # Errors
    ///
    /// `CKR_DEVICE_ERROR`.
    pub fn random(&self, session: CK_SESSION_HANDLE, length: usize) -> Result<WipedVec> {
        let slot = self.session_slot(session)?;
        if !self.with(|library| Ok(library.slot(slot)?.login.is_logged_in()))? {
            let mut bytes = WipedVec::from(vec![0; length]);
            return fill_random(&mut bytes).map(|()| bytes);
        }
        let mut bytes = WipedVec::from(Vec::with_capacity(length));
        let full_requests = length / usize::from(MAX_RANDOM);
        if full_requests > 1 {
            let append = |reply: RandomBytes| bytes.extend_from_slice(&WipedVec::from(reply.bytes));
            self.call_repeatedly(slot, &Random { length: MAX_RANDOM }, full_requests, append)?;
        }
        while bytes.len() < length {
            let missing = u16::try_from(length - bytes.len()).unwrap_or(MAX_RANDOM);
            let request = Random { length: missing.min(MAX_RANDOM) };
            bytes.extend_from_slice(&WipedVec::from(self.call(slot, &request)?.bytes));
        }
        Ok(bytes)
    }

    /// Finishes an operation, with the `single_part` input if there is one.
    fn complete(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        single_part: Option<&[u8]>,
        buffer_len: BufferLen,
    ) -> Result<Output> {
        let acquired = self.with(|library| {
            let session = library.session(session)?;
            let length = session.active.find(purpose)?.length(single_part).inspect_err(|_| {
                session.active.end(purpose);
            })?;
            let (max_len, is_exact) = match length {
                Length::Exactly(length) => (length, true),
                Length::AtMost(length) => (length, false),
            };
            match buffer_len {
                Some(buffer_len) if buffer_len >= max_len => {
                    let operation = session.active.end(purpose);
                    Ok(operation.map(|operation| (session.slot, operation, None)).ok_or(max_len))
                }
                Some(_) if !is_exact => {
                    let (operation, ticket) = session.active.check_out(purpose)?;
                    Ok(Ok((session.slot, operation, Some(ticket))))
                }
                _ => Ok(Err(max_len)),
            }
        })?;
        let (slot, operation, ticket) = match acquired {
            Ok(acquired) => acquired,
            Err(length) => return Ok(Output::Needs(length)),
        };
        let output = operation.complete(&SlotEngines { module: self, slot }, single_part);
        let mut output = match (output, ticket) {
            (output, None) => output?,
            (Ok(output), Some(ticket)) if Some(output.bytes.len()) > buffer_len => {
                let length = output.bytes.len();
                let single_part = single_part.map(<[u8]>::to_vec);
                let pending = Operation::Decrypted { single_part, result: output.bytes };
                self.check_in(session, purpose, ticket, Some(pending));
                return Ok(Output::Needs(length));
            }
            (output, Some(ticket)) => {
                self.check_in(session, purpose, ticket, None);
                output?
            }
        };
        Ok(Output::Bytes(core::mem::take(&mut output.bytes)))
    }

    /// Returns the key of an operation.
    fn key(&self, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Result<Object> {
        self.object_for_use(session, key).map_err(|fault| match fault.code {
            CKR_OBJECT_HANDLE_INVALID => Fault { code: CKR_KEY_HANDLE_INVALID, ..fault },
            _ => fault,
        })
    }

    /// Returns the engines and the state of an active message operation.
    fn messages(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
    ) -> Result<(SlotEngines<'_>, Messages)> {
        self.with(|library| {
            let session = library.session(session)?;
            match session.active.find(purpose)? {
                Operation::Messages(messages) => {
                    Ok((SlotEngines { module: self, slot: session.slot }, messages.clone()))
                }
                _ => Err(wrong_function()),
            }
        })
    }

    /// Checks an operation back in, or ends it if `operation` is `None`.
    fn check_in(
        &self,
        session: CK_SESSION_HANDLE,
        purpose: Purpose,
        ticket: Ticket,
        operation: Option<Operation>,
    ) {
        // If the session was closed meanwhile, the operation is dropped.
        let _ = self.with(|library| {
            library.session(session)?.active.check_in(purpose, ticket, operation);
            Ok(())
        });
    }
}

/// The engines of a slot, called as its logged-in user.
struct SlotEngines<'a> {
    module: &'a Module,
    slot: CK_SLOT_ID,
}

impl Engine for SlotEngines<'_> {
    fn call<T: keycore_wire::Operation>(&self, request: &T) -> Result<T::Reply> {
        self.module.call(self.slot, request)
    }

    fn call_with_message<T: keycore_wire::Operation>(
        &self,
        message: &[u8],
        request: &T,
    ) -> Result<T::Reply> {
        self.module.call_with_message(self.slot, message, request)
    }
}
