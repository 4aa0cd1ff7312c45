//! The one wrapper around all functions: C comes in, a code goes out.

use std::panic::{AssertUnwindSafe, catch_unwind};

use cryptoki_sys::{CK_RV, CKR_GENERAL_ERROR, CKR_OK};
use hsm_pkcs11_core::{Fault, Result};

use crate::MODULE;

/// Exports functions of PKCS#11.
///
/// `data[length]: Bytes` are two arguments of C, a pointer and the number of elements that it leads
/// to. The type says what the function may do with them. [`crate::interfaces`] compares the
/// arguments with those of PKCS#11's header.
macro_rules! exported {
    ($(
        $(#[$attribute:meta])*
        fn $name:ident($( $argument:ident $([$length:ident])? : $type:ty ),* $(,)?) $body:block
    )*) => { $(
        $(#[$attribute])*
        #[unsafe(no_mangle)]
        #[allow(unsafe_code, non_snake_case, unused_parens, clippy::too_many_arguments)]
        pub(crate) unsafe extern "C" fn $name($(
            $argument: <$type as $crate::arguments::Argument>::First,
            $( $length: <$type as $crate::arguments::Argument>::Second, )?
        )*) -> cryptoki_sys::CK_RV {
            // SAFETY: the caller keeps to PKCS#11, which says of each argument what its type here
            // says.
            $( let $argument = unsafe {
                <$type as $crate::arguments::Argument>::received($argument, ($($length)?))
            }; )*
            $crate::export::answer(stringify!($name), move || $body)
        }
    )* };
}
pub(crate) use exported;

/// Functions that are called before `C_Initialize`. All others fail with
/// `CKR_CRYPTOKI_NOT_INITIALIZED` then, whatever else is wrong.
const WITHOUT_INITIALIZATION: [&str; 4] =
    ["C_Initialize", "C_GetFunctionList", "C_GetInterfaceList", "C_GetInterface"];

/// Runs a function. Returns its code, and tells the log why it failed.
///
/// A panic must not reach the host, which it would end.
pub(crate) fn answer<T>(function: &'static str, run: impl FnOnce() -> Result<T>) -> CK_RV {
    let fault = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(_)) => return CKR_OK,
        Ok(Err(fault)) => fault,
        Err(_) => Fault::new(CKR_GENERAL_ERROR, "internal error in this library: please report it"),
    };
    let explain = || {
        let fault = match MODULE.slots() {
            Err(uninitialized) if !WITHOUT_INITIALIZATION.contains(&function) => uninitialized,
            _ => fault,
        };
        MODULE.log(function, &fault);
        fault.code
    };
    catch_unwind(AssertUnwindSafe(explain)).unwrap_or(CKR_GENERAL_ERROR)
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{CKR_ARGUMENTS_BAD, CKR_CRYPTOKI_NOT_INITIALIZED};

    use super::*;

    #[test]
    fn a_panic_becomes_a_code() {
        let panics = || -> Result<()> { panic!("expected") };
        assert_eq!(answer("C_Initialize", panics), CKR_GENERAL_ERROR);
        assert_eq!(answer("C_Initialize", || Ok(())), CKR_OK);
    }

    #[test]
    fn other_faults_count_only_after_the_initialization() {
        let fails = || -> Result<()> { Err(Fault::arguments("expected")) };
        assert_eq!(answer("C_GetInterface", fails), CKR_ARGUMENTS_BAD);
        assert_eq!(answer("C_Sign", fails), CKR_CRYPTOKI_NOT_INITIALIZED);
    }
}
