//! Message-based operations. Multi-part messages are not supported.

use cryptoki_sys::{CK_FLAGS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE};
use hsm_pkcs11_core::{Fault, Purpose, Result};

use super::begin;
use crate::MODULE;
use crate::arguments::{Buffer, Bytes, MechanismArgument, MessageArgument};
use crate::export::exported;

exported! {
    /// Begins to encrypt messages.
    fn C_MessageEncryptInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
    ) {
        begin(session, Purpose::MessageEncrypt, &mechanism, Some(key))
    }

    /// Encrypts a message, and writes the IV and the tag to the parameter.
    fn C_EncryptMessage(
        session: CK_SESSION_HANDLE,
        parameter[parameter_length]: MessageArgument,
        aad[aad_length]: Bytes,
        data[length]: Bytes,
        result[buffer_len]: Buffer<u8>,
    ) {
        let mut updated = parameter.read()?;
        let is_done = result.fill(|buffer_len| {
            let aad = aad.read()?;
            let data = data.read()?;
            let purpose = Purpose::MessageEncrypt;
            MODULE.process_message(session, purpose, &mut updated, aad, data, buffer_len)
        })?;
        if is_done { parameter.write(&updated) } else { Ok(()) }
    }

    /// Not supported.
    fn C_EncryptMessageBegin(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
        _additional[aad_length]: Bytes,
    ) {
        multi_part_unsupported()
    }

    /// Not supported.
    fn C_EncryptMessageNext(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
        _part[length]: Bytes,
        _result[buffer_len]: Buffer<u8>,
        _flags: CK_FLAGS,
    ) {
        multi_part_unsupported()
    }

    /// Ends the encryption of messages.
    fn C_MessageEncryptFinal(session: CK_SESSION_HANDLE) {
        MODULE.cancel(session, Purpose::MessageEncrypt.flag())
    }

    /// Begins to decrypt messages.
    fn C_MessageDecryptInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
    ) {
        begin(session, Purpose::MessageDecrypt, &mechanism, Some(key))
    }

    /// Decrypts a message.
    fn C_DecryptMessage(
        session: CK_SESSION_HANDLE,
        parameter[parameter_length]: MessageArgument,
        aad[aad_length]: Bytes,
        data[length]: Bytes,
        result[buffer_len]: Buffer<u8>,
    ) {
        let mut parsed = parameter.read()?;
        result.fill(|buffer_len| {
            let aad = aad.read()?;
            let data = data.read()?;
            let purpose = Purpose::MessageDecrypt;
            MODULE.process_message(session, purpose, &mut parsed, aad, data, buffer_len)
        })
    }

    /// Not supported.
    fn C_DecryptMessageBegin(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
        _additional[aad_length]: Bytes,
    ) {
        multi_part_unsupported()
    }

    /// Not supported.
    fn C_DecryptMessageNext(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
        _part[length]: Bytes,
        _result[buffer_len]: Buffer<u8>,
        _flags: CK_FLAGS,
    ) {
        multi_part_unsupported()
    }

    /// Ends the decryption of messages.
    fn C_MessageDecryptFinal(session: CK_SESSION_HANDLE) {
        MODULE.cancel(session, Purpose::MessageDecrypt.flag())
    }

    /// Begins to sign messages.
    fn C_MessageSignInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
    ) {
        begin(session, Purpose::MessageSign, &mechanism, Some(key))
    }

    /// Signs a message.
    fn C_SignMessage(
        session: CK_SESSION_HANDLE,
        parameter[parameter_length]: MessageArgument,
        data[length]: Bytes,
        signature[buffer_len]: Buffer<u8>,
    ) {
        parameter.must_be_empty()?;
        signature.fill(|buffer_len| MODULE.sign_message(session, data.read()?, buffer_len))
    }

    /// Not supported.
    fn C_SignMessageBegin(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
    ) {
        multi_part_unsupported()
    }

    /// Not supported.
    fn C_SignMessageNext(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
        _part[length]: Bytes,
        _signature[buffer_len]: Buffer<u8>,
    ) {
        multi_part_unsupported()
    }

    /// Ends the signing of messages.
    fn C_MessageSignFinal(session: CK_SESSION_HANDLE) {
        MODULE.cancel(session, Purpose::MessageSign.flag())
    }

    /// Begins to verify messages.
    fn C_MessageVerifyInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
    ) {
        begin(session, Purpose::MessageVerify, &mechanism, Some(key))
    }

    /// Verifies a message.
    fn C_VerifyMessage(
        session: CK_SESSION_HANDLE,
        parameter[parameter_length]: MessageArgument,
        data[length]: Bytes,
        signature[size]: Bytes,
    ) {
        parameter.must_be_empty()?;
        MODULE.verify_message(session, data.read()?, signature.read()?)
    }

    /// Not supported.
    fn C_VerifyMessageBegin(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
    ) {
        multi_part_unsupported()
    }

    /// Not supported.
    fn C_VerifyMessageNext(
        _session: CK_SESSION_HANDLE,
        _parameter[parameter_length]: MessageArgument,
        _part[length]: Bytes,
        _signature[size]: Bytes,
    ) {
        multi_part_unsupported()
    }

    /// Ends the verification of messages.
    fn C_MessageVerifyFinal(session: CK_SESSION_HANDLE) {
        MODULE.cancel(session, Purpose::MessageVerify.flag())
    }
}

fn multi_part_unsupported() -> Result<()> {
    Err(Fault::unsupported("a multi-part message"))
}
