//! The wrapper around every exported function, which converts arguments, errors and panics.

use std::panic::{AssertUnwindSafe, catch_unwind};

use cryptoki_sys::{CK_RV, CKR_GENERAL_ERROR, CKR_OK};
use hsm_pkcs11_core::{Fault, Result};

use crate::MODULE;

/// Exports PKCS#11 functions.
///
/// `data[length]: Bytes` declares two C arguments: a pointer and an element count. The type
/// determines what the function may do with them. [`crate::interfaces`] checks the signatures
/// against the PKCS#11 header.
macro_rules! exported {
    ($(
        $(#[$attribute:meta])*
        fn $name:ident($( $argument:ident $([$length:ident])? : $type:ty ),* $(,)?) $body:block
    )*) => { $(
        $(#[$attribute])*
        #[unsafe(no_mangle)]
        #[allow(unsafe_code, non_snake_case, unused_parens, clippy::too_many_arguments)]
        pub(crate) unsafe extern "C" fn $name($(
            $argument: <$type as $crate::arguments::Argument>::Raw,
            $( $length: <$type as $crate::arguments::Argument>::RawLength, )?
        )*) -> cryptoki_sys::CK_RV {
            // SAFETY: the caller follows PKCS#11, which guarantees for each argument what its type
            // here requires.
            $( let $argument = unsafe {
                <$type as $crate::arguments::Argument>::from_raw($argument, ($($length)?))
            }; )*
            $crate::export::guard(stringify!($name), move || $body)
        }
    )* };
}
pub(crate) use exported;

/// The functions that may be called before `C_Initialize`. All others then fail with
/// `CKR_CRYPTOKI_NOT_INITIALIZED`, which takes precedence over other errors.
const ALLOWED_BEFORE_INITIALIZE: [&str; 4] =
    ["C_Initialize", "C_GetFunctionList", "C_GetInterfaceList", "C_GetInterface"];

/// Runs a function, logs its error, and returns its code.
///
/// Catches panics, which would abort the host process.
pub(crate) fn guard<T>(function: &'static str, run: impl FnOnce() -> Result<T>) -> CK_RV {
    let fault = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(_)) => return CKR_OK,
        Ok(Err(fault)) => fault,
        Err(_) => Fault::new(CKR_GENERAL_ERROR, "internal error in this library: please report it"),
    };
    let report = || {
        let fault = match MODULE.slots() {
            Err(uninitialized) if !ALLOWED_BEFORE_INITIALIZE.contains(&function) => uninitialized,
            _ => fault,
        };
        MODULE.log(function, &fault);
        fault.code
    };
    catch_unwind(AssertUnwindSafe(report)).unwrap_or(CKR_GENERAL_ERROR)
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{CKR_ARGUMENTS_BAD, CKR_CRYPTOKI_NOT_INITIALIZED};

    use super::*;

    #[test]
    fn panic_becomes_a_return_code() {
        let panics = || -> Result<()> { panic!("expected") };
        assert_eq!(guard("C_Initialize", panics), CKR_GENERAL_ERROR);
        assert_eq!(guard("C_Initialize", || Ok(())), CKR_OK);
    }

    #[test]
    fn not_initialized_takes_precedence_over_other_errors() {
        let fails = || -> Result<()> { Err(Fault::arguments("expected")) };
        assert_eq!(guard("C_GetInterface", fails), CKR_ARGUMENTS_BAD);
        assert_eq!(guard("C_Sign", fails), CKR_CRYPTOKI_NOT_INITIALIZED);
    }
}
