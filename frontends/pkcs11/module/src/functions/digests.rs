//! Digests and dual-function operations.

use cryptoki_sys::{CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKR_KEY_INDIGESTIBLE};
use hsm_pkcs11_core::{Fault, Output, Purpose, Result};

use super::{begin, cancel_on_bad_arguments, finish, process, update_without_output};
use crate::MODULE;
use crate::arguments::{Buffer, Bytes, MechanismArgument};
use crate::export::exported;

exported! {
    /// Begins a digest.
    fn C_DigestInit(session: CK_SESSION_HANDLE, mechanism: MechanismArgument) {
        begin(session, Purpose::Digest, &mechanism, None)
    }

    /// Hashes.
    fn C_Digest(session: CK_SESSION_HANDLE, data[length]: Bytes, digest[buffer_len]: Buffer<u8>) {
        process(session, Purpose::Digest, &data, &digest)
    }

    /// Hashes one part.
    fn C_DigestUpdate(session: CK_SESSION_HANDLE, part[length]: Bytes) {
        update_without_output(session, Purpose::Digest, &part)
    }

    /// Not supported: a key's value never leaves the engines.
    fn C_DigestKey(session: CK_SESSION_HANDLE, _key: CK_OBJECT_HANDLE) {
        MODULE.session_info(session)?;
        Err::<(), _>(Fault::new(CKR_KEY_INDIGESTIBLE, "a key's value never leaves the engines"))
    }

    /// Finishes a multi-part digest.
    fn C_DigestFinal(session: CK_SESSION_HANDLE, digest[buffer_len]: Buffer<u8>) {
        finish(session, Purpose::Digest, &digest)
    }

    /// Hashes one part, and encrypts it.
    fn C_DigestEncryptUpdate(
        session: CK_SESSION_HANDLE,
        part[length]: Bytes,
        result[buffer_len]: Buffer<u8>,
    ) {
        encrypt_and(session, Purpose::Digest, &part, &result)
    }

    /// Decrypts one part, and hashes it.
    fn C_DecryptDigestUpdate(
        session: CK_SESSION_HANDLE,
        part[length]: Bytes,
        result[buffer_len]: Buffer<u8>,
    ) {
        decrypt_and(session, Purpose::Digest, &part, &result)
    }

    /// Signs one part, and encrypts it.
    fn C_SignEncryptUpdate(
        session: CK_SESSION_HANDLE,
        part[length]: Bytes,
        result[buffer_len]: Buffer<u8>,
    ) {
        encrypt_and(session, Purpose::Sign, &part, &result)
    }

    /// Decrypts one part, and verifies it.
    fn C_DecryptVerifyUpdate(
        session: CK_SESSION_HANDLE,
        part[length]: Bytes,
        result[buffer_len]: Buffer<u8>,
    ) {
        decrypt_and(session, Purpose::Verify, &part, &result)
    }
}

/// Encrypts a part, and then adds it to the other operation. A length query skips that step,
/// because the caller passes the same part again.
fn encrypt_and(
    session: CK_SESSION_HANDLE,
    other: Purpose,
    part: &Bytes,
    result: &Buffer<u8>,
) -> Result<bool> {
    cancel_on_bad_arguments(session, Purpose::Encrypt, || {
        result.fill(|buffer_len| {
            let part = part.read()?;
            let output = MODULE.update(session, Purpose::Encrypt, part, buffer_len)?;
            if let Output::Bytes(_) = output {
                MODULE.update(session, other, part, Some(0))?;
            }
            Ok(output)
        })
    })
}

/// Decrypts a part, and adds the plaintext to the other operation.
fn decrypt_and(
    session: CK_SESSION_HANDLE,
    other: Purpose,
    part: &Bytes,
    result: &Buffer<u8>,
) -> Result<bool> {
    cancel_on_bad_arguments(session, Purpose::Decrypt, || {
        result.fill(|buffer_len| {
            let output = MODULE.update(session, Purpose::Decrypt, part.read()?, buffer_len)?;
            if let Output::Bytes(plain) = &output {
                MODULE.update(session, other, plain, Some(0))?;
            }
            Ok(output)
        })
    })
}
