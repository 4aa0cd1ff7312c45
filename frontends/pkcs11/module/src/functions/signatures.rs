//! Signatures and MACs.

use cryptoki_sys::{CK_OBJECT_HANDLE, CK_SESSION_HANDLE};
use hsm_pkcs11_core::{Fault, Purpose, Result};

use super::{begin, cancel_on_bad_arguments, finish, process, update_without_output};
use crate::MODULE;
use crate::arguments::{Buffer, Bytes, MechanismArgument};
use crate::export::exported;

exported! {
    /// Begins a signature.
    fn C_SignInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
    ) {
        begin(session, Purpose::Sign, &mechanism, Some(key))
    }

    /// Signs.
    fn C_Sign(session: CK_SESSION_HANDLE, data[length]: Bytes, signature[buffer_len]: Buffer<u8>) {
        process(session, Purpose::Sign, &data, &signature)
    }

    /// Adds one part of the data to sign.
    fn C_SignUpdate(session: CK_SESSION_HANDLE, part[length]: Bytes) {
        update_without_output(session, Purpose::Sign, &part)
    }

    /// Finishes a multi-part signature.
    fn C_SignFinal(session: CK_SESSION_HANDLE, signature[buffer_len]: Buffer<u8>) {
        finish(session, Purpose::Sign, &signature)
    }

    /// Begins to verify a signature.
    fn C_VerifyInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
    ) {
        begin(session, Purpose::Verify, &mechanism, Some(key))
    }

    /// Verifies a signature.
    fn C_Verify(session: CK_SESSION_HANDLE, data[length]: Bytes, signature[size]: Bytes) {
        cancel_on_bad_arguments(session, Purpose::Verify, || {
            MODULE.verify(session, Some(data.read()?), signature.read()?)
        })
    }

    /// Adds one part of the signed data.
    fn C_VerifyUpdate(session: CK_SESSION_HANDLE, part[length]: Bytes) {
        update_without_output(session, Purpose::Verify, &part)
    }

    /// Finishes a multi-part verification.
    fn C_VerifyFinal(session: CK_SESSION_HANDLE, signature[size]: Bytes) {
        cancel_on_bad_arguments(session, Purpose::Verify, || {
            MODULE.verify(session, None, signature.read()?)
        })
    }

    /// Begins a verification whose signature is passed before the data.
    fn C_VerifySignatureInit(
        session: CK_SESSION_HANDLE,
        mechanism: MechanismArgument,
        key: CK_OBJECT_HANDLE,
        signature[size]: Bytes,
    ) {
        let signature = signature.read()?;
        begin(session, Purpose::Verify, &mechanism, Some(key))?;
        MODULE.with_session_data(session, |session| session.signature = signature.to_vec())
    }

    /// Verifies the signature from `C_VerifySignatureInit`.
    fn C_VerifySignature(session: CK_SESSION_HANDLE, data[length]: Bytes) {
        cancel_on_bad_arguments(session, Purpose::Verify, || {
            let data = data.read()?;
            MODULE.verify(session, Some(data), &take_signature(session)?)
        })
    }

    /// Adds one part of the signed data.
    fn C_VerifySignatureUpdate(session: CK_SESSION_HANDLE, part[length]: Bytes) {
        update_without_output(session, Purpose::Verify, &part)
    }

    /// Finishes a multi-part verification of the signature from `C_VerifySignatureInit`.
    fn C_VerifySignatureFinal(session: CK_SESSION_HANDLE) {
        MODULE.verify(session, None, &take_signature(session)?)
    }

    /// Not supported: no mechanism recovers data from a signature.
    fn C_SignRecoverInit(
        _session: CK_SESSION_HANDLE,
        _mechanism: MechanismArgument,
        _key: CK_OBJECT_HANDLE,
    ) {
        recovery_unsupported()
    }

    /// Not supported: no mechanism recovers data from a signature.
    fn C_SignRecover(
        _session: CK_SESSION_HANDLE,
        _data[length]: Bytes,
        _signature[buffer_len]: Buffer<u8>,
    ) {
        recovery_unsupported()
    }

    /// Not supported: no mechanism recovers data from a signature.
    fn C_VerifyRecoverInit(
        _session: CK_SESSION_HANDLE,
        _mechanism: MechanismArgument,
        _key: CK_OBJECT_HANDLE,
    ) {
        recovery_unsupported()
    }

    /// Not supported: no mechanism recovers data from a signature.
    fn C_VerifyRecover(
        _session: CK_SESSION_HANDLE,
        _signature[size]: Bytes,
        _data[buffer_len]: Buffer<u8>,
    ) {
        recovery_unsupported()
    }
}

fn take_signature(session: CK_SESSION_HANDLE) -> Result<Vec<u8>> {
    MODULE.with_session_data(session, |session| core::mem::take(&mut session.signature))
}

fn recovery_unsupported() -> Result<()> {
    Err(Fault::unsupported("a signature with message recovery"))
}
