//! The PKCS#11 functions by subject, and the helpers that they share.

pub(crate) mod ciphers;
pub(crate) mod digests;
pub(crate) mod keys;
pub(crate) mod library;
pub(crate) mod messages;
pub(crate) mod objects;
pub(crate) mod random;
pub(crate) mod sessions;
pub(crate) mod signatures;
pub(crate) mod slots;

use cryptoki_sys::{CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKR_ARGUMENTS_BAD};
use hsm_pkcs11_core::{Purpose, Result};

use crate::MODULE;
use crate::arguments::{Buffer, Bytes, MechanismArgument};

/// Begins an operation, or cancels it if the mechanism is NULL.
fn begin(
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    mechanism: &MechanismArgument,
    key: Option<CK_OBJECT_HANDLE>,
) -> Result<()> {
    match mechanism.optional() {
        Some(mechanism) => MODULE.begin(session, purpose, &mechanism, key),
        None => MODULE.cancel(session, purpose.flag()),
    }
}

/// Runs a single-part operation. Returns whether it wrote the result, and not only its length.
fn process(
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    data: &Bytes,
    result: &Buffer<u8>,
) -> Result<bool> {
    cancel_on_bad_arguments(session, purpose, || {
        result.fill(|buffer_len| MODULE.process(session, purpose, data.read()?, buffer_len))
    })
}

/// Processes one part that produces output.
fn update(
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    part: &Bytes,
    result: &Buffer<u8>,
) -> Result<bool> {
    cancel_on_bad_arguments(session, purpose, || {
        result.fill(|buffer_len| MODULE.update(session, purpose, part.read()?, buffer_len))
    })
}

/// Processes one part that produces no output.
fn update_without_output(session: CK_SESSION_HANDLE, purpose: Purpose, part: &Bytes) -> Result<()> {
    cancel_on_bad_arguments(session, purpose, || {
        MODULE.update(session, purpose, part.read()?, Some(0)).map(drop)
    })
}

/// Finishes a multi-part operation.
fn finish(session: CK_SESSION_HANDLE, purpose: Purpose, result: &Buffer<u8>) -> Result<bool> {
    cancel_on_bad_arguments(session, purpose, || {
        result.fill(|buffer_len| MODULE.finish(session, purpose, buffer_len))
    })
}

/// Cancels the operation if `run` reports invalid arguments. Other errors already end it.
fn cancel_on_bad_arguments<T>(
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    run: impl FnOnce() -> Result<T>,
) -> Result<T> {
    run().inspect_err(|fault| {
        if fault.code == CKR_ARGUMENTS_BAD {
            // Keep the original error if cancelling fails.
            let _ = MODULE.cancel(session, purpose.flag());
        }
    })
}
