//! The error type, with a status for the caller and a reason for the log, and the panic guard.

use std::borrow::Cow;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cryptoki_sys::{
    CKR_ACTION_PROHIBITED, CKR_ATTRIBUTE_VALUE_INVALID, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE,
    CKR_DEVICE_ERROR, CKR_DEVICE_MEMORY, CKR_ENCRYPTED_DATA_INVALID, CKR_ENCRYPTED_DATA_LEN_RANGE,
    CKR_GENERAL_ERROR, CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_HANDLE_INVALID, CKR_KEY_SIZE_RANGE,
    CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID,
    CKR_OBJECT_HANDLE_INVALID, CKR_PIN_INCORRECT, CKR_PIN_LOCKED, CKR_SIGNATURE_INVALID,
    CKR_SIGNATURE_LEN_RANGE, CKR_USER_NOT_LOGGED_IN,
};
use hsm_pkcs11_core::{Fault, Level};
use windows_sys::Win32::Foundation::{
    NTE_AUTHENTICATION_IGNORED, NTE_BAD_DATA, NTE_BAD_KEYSET, NTE_BAD_SIGNATURE,
    NTE_DEVICE_NOT_READY, NTE_FAIL, NTE_INCORRECT_PASSWORD, NTE_INVALID_PARAMETER,
    NTE_NOT_SUPPORTED, NTE_PERM, NTE_PROVIDER_DLL_FAIL, NTE_TOKEN_KEYSET_STORAGE_FULL, S_OK,
};
use windows_sys::core::HRESULT;

use crate::module::MODULE;

pub(crate) type Result<T> = core::result::Result<T, Error>;

/// The error of a provider function.
#[derive(Debug)]
pub struct Error {
    /// One of `NTE_…`.
    pub(crate) status: HRESULT,
    reason: Cow<'static, str>,
    level: Level,
}

impl Error {
    pub(crate) fn new(status: HRESULT, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { status, reason: reason.into(), level: Level::Warn }
    }

    /// Creates a routine error, such as the end of a list, which is logged at debug level.
    pub(crate) fn expected(status: HRESULT, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { level: Level::Debug, ..Self::new(status, reason) }
    }

    /// Creates an error that persists until an administrator fixes the configuration.
    pub(crate) fn config(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { level: Level::Error, ..Self::new(NTE_PROVIDER_DLL_FAIL, reason) }
    }

    pub(crate) fn parameter(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::new(NTE_INVALID_PARAMETER, reason)
    }

    pub(crate) fn unsupported(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::new(NTE_NOT_SUPPORTED, reason)
    }

    pub(crate) fn log(&self, context: &str) {
        MODULE
            .log_message(self.level, format!("{context}: {} ({:#010x})", self.reason, self.status));
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        let status = match fault.code {
            CKR_GENERAL_ERROR => NTE_PROVIDER_DLL_FAIL,
            CKR_DEVICE_ERROR => NTE_DEVICE_NOT_READY,
            CKR_DEVICE_MEMORY => NTE_TOKEN_KEYSET_STORAGE_FULL,
            CKR_PIN_INCORRECT => NTE_INCORRECT_PASSWORD,
            CKR_PIN_LOCKED => NTE_AUTHENTICATION_IGNORED,
            CKR_KEY_HANDLE_INVALID | CKR_OBJECT_HANDLE_INVALID => NTE_BAD_KEYSET,
            CKR_SIGNATURE_INVALID | CKR_SIGNATURE_LEN_RANGE => NTE_BAD_SIGNATURE,
            CKR_ACTION_PROHIBITED | CKR_KEY_FUNCTION_NOT_PERMITTED | CKR_USER_NOT_LOGGED_IN => {
                NTE_PERM
            }
            CKR_ATTRIBUTE_VALUE_INVALID
            | CKR_DATA_INVALID
            | CKR_DATA_LEN_RANGE
            | CKR_ENCRYPTED_DATA_INVALID
            | CKR_ENCRYPTED_DATA_LEN_RANGE => NTE_BAD_DATA,
            CKR_KEY_SIZE_RANGE
            | CKR_KEY_TYPE_INCONSISTENT
            | CKR_MECHANISM_INVALID
            | CKR_MECHANISM_PARAM_INVALID => NTE_NOT_SUPPORTED,
            _ => NTE_FAIL,
        };
        Self { status, level: fault.level(), reason: fault.reason }
    }
}

/// Runs a provider function, logs its error, and returns its status.
///
/// Catches panics, which would abort the host process. If that is LSASS, Windows reboots.
pub fn guard(function: &'static str, run: impl FnOnce() -> Result<()>) -> HRESULT {
    let error = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => return S_OK,
        Ok(Err(error)) => error,
        Err(panic) => {
            // Log only static messages: a formatted one may contain a secret.
            let message = panic.downcast_ref::<&str>().unwrap_or(&"a panic");
            let reason = format!("internal provider error, please report it: {message}");
            Error { level: Level::Error, ..Error::new(NTE_FAIL, reason) }
        }
    };
    // A panic while logging can't be reported anywhere.
    let _ = catch_unwind(AssertUnwindSafe(|| error.log(function)));
    error.status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_a_status() {
        assert_eq!(guard("SignHash", || panic!("expected")), NTE_FAIL);
        assert_eq!(guard("SignHash", || Ok(())), S_OK);
    }
}
