//! A direct call of `C_Sign`. cryptoki only offers it together with `C_SignInit`, which leaves no
//! room for the login that some keys need between the two.

#![expect(unsafe_code, reason = "calls a C library")]

use std::path::Path;
use std::ptr;

use cryptoki::context::Function;
use cryptoki::error::{Error, Rv};
use cryptoki::session::Session;
use cryptoki_sys::{CK_C_Sign, CK_FUNCTION_LIST, CK_ULONG, CKR_OK};

/// Enough for RSA-8192.
const MAX_SIGNATURE: usize = 1024;

/// A second reference to a library that cryptoki has loaded and initialized.
pub(super) struct RawLibrary {
    sign: CK_C_Sign,
    /// Keeps `sign` valid.
    _library: cryptoki_sys::Pkcs11,
}

impl RawLibrary {
    /// Returns `None` if the library creates an instance for each caller, as p11-kit's do. It would
    /// not know cryptoki's sessions.
    pub(super) fn new(path: &Path) -> Option<Self> {
        // SAFETY: the library is already loaded, so none of its code runs.
        let library = unsafe { cryptoki_sys::Pkcs11::new(path) }.ok()?;
        let get_function_list = *library.C_GetFunctionList.as_ref().ok()?;
        let [first, second] = [(); 2].map(|()| {
            let mut list: *mut CK_FUNCTION_LIST = ptr::null_mut();
            // SAFETY: the function has the standard's signature, and `list` is writable.
            let code = unsafe { get_function_list(&raw mut list) };
            if code == CKR_OK { list } else { ptr::null_mut() }
        });
        if first.is_null() || first != second {
            return None;
        }
        // SAFETY: the library returned this list, which is valid while it is loaded.
        Some(Self { sign: unsafe { (*first).C_Sign }, _library: library })
    }

    /// Completes the signature that `session` has started.
    pub(super) fn sign(&self, session: &Session, data: &[u8]) -> Result<Vec<u8>, Error> {
        let sign = self.sign.ok_or(Error::NullFunctionPointer)?;
        let mut signature = vec![0; MAX_SIGNATURE];
        let mut length = CK_ULONG::try_from(signature.len())?;
        let data_len = CK_ULONG::try_from(data.len())?;
        // SAFETY: both buffers have the stated lengths, and `C_Sign` only reads the data.
        let code = unsafe {
            let data = data.as_ptr().cast_mut();
            sign(session.handle(), data, data_len, signature.as_mut_ptr(), &raw mut length)
        };
        Rv::from(code).into_result(Function::Sign)?;
        signature.truncate(length.try_into()?);
        Ok(signature)
    }
}
