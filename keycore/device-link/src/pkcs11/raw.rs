//! The calls into a library for which cryptoki has no suitable safe function.

#![expect(unsafe_code, reason = "calls a C library")]

use std::ffi::CStr;
use std::path::Path;
use std::ptr::{self, NonNull};

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Function, Pkcs11};
use cryptoki::error::{Error, Rv};
use cryptoki::session::Session;
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki_sys::{
    CK_C_Sign, CK_FUNCTION_LIST, CK_TOKEN_INFO, CK_ULONG, CKF_CLOCK_ON_TOKEN, CKR_OK,
};

/// Enough for RSA-8192.
const MAX_SIGNATURE: usize = 1024;

/// A second reference to a library that cryptoki has loaded and initialized.
///
/// cryptoki only offers `C_Sign` together with `C_SignInit`, which leaves no room for the login
/// that some keys need between the two.
pub(super) struct RawLibrary {
    sign: CK_C_Sign,
    /// Keeps `sign` valid.
    _library: cryptoki_sys::Pkcs11,
}

impl RawLibrary {
    /// Returns `None` if the library creates an instance for each caller, as p11-kit's do. It would
    /// not know cryptoki's sessions.
    pub(super) fn new(path: &Path) -> Option<Self> {
        let (library, [first, second]) = function_lists(path)?;
        if first != second {
            return None;
        }
        // SAFETY: the library returned this list, which is valid while it is loaded.
        Some(Self { sign: unsafe { first.as_ref().C_Sign }, _library: library })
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

/// Calls `C_Initialize`, with `text` in the reserved field.
pub(super) fn initialize(
    context: &Pkcs11,
    flags: CInitializeFlags,
    text: Option<&CStr>,
) -> Result<(), Error> {
    let Some(text) = text else { return context.initialize(CInitializeArgs::new(flags)) };
    // Leaked, because the library may keep or change the text. A process loads one library.
    let text = NonNull::from(text.to_bytes_with_nul().to_vec().leak());
    // SAFETY: libraries that use this field expect a C string, and the others refuse any pointer.
    let arguments = unsafe { CInitializeArgs::new_with_reserved(flags, text.cast()) };
    context.initialize(arguments)
}

/// Calls `C_GetTokenInfo`, and ignores the token's clock. cryptoki fails the whole call if the time
/// is blank or has another format, as in openCryptoki 3.8.
pub(super) fn token_info(context: &Pkcs11, path: &Path, slot: Slot) -> Result<TokenInfo, Error> {
    match context.get_token_info(slot) {
        Err(Error::ParseInt(_) | Error::Utf8(_)) => {}
        other => return other,
    }
    let (_library, [first, second]) = function_lists(path).ok_or(Error::NullFunctionPointer)?;
    // SAFETY: the library returned this list, which is valid while it is loaded.
    let list = unsafe { first.read() };
    let (Some(initialize), Some(get_token_info), Some(finalize)) =
        (list.C_Initialize, list.C_GetTokenInfo, list.C_Finalize)
    else {
        return Err(Error::NullFunctionPointer);
    };
    let is_new_instance = first != second;
    let mut info = CK_TOKEN_INFO::default();
    // SAFETY: the functions have the standard's signatures, and `info` is writable. Only an
    // instance that cryptoki does not use is initialized and finalized.
    let code = unsafe {
        if is_new_instance {
            Rv::from(initialize(ptr::null_mut())).into_result(Function::Initialize)?;
        }
        let code = get_token_info(slot.into(), &raw mut info);
        if is_new_instance {
            finalize(ptr::null_mut());
        }
        code
    };
    Rv::from(code).into_result(Function::GetTokenInfo)?;
    info.flags &= !CKF_CLOCK_ON_TOKEN;
    info.try_into()
}

/// Asks a loaded library for its functions twice. The lists differ if each is a new instance.
fn function_lists(path: &Path) -> Option<(cryptoki_sys::Pkcs11, [NonNull<CK_FUNCTION_LIST>; 2])> {
    // SAFETY: the library is already loaded, so none of its code runs.
    let library = unsafe { cryptoki_sys::Pkcs11::new(path) }.ok()?;
    let get_function_list = *library.C_GetFunctionList.as_ref().ok()?;
    let get = || {
        let mut list = ptr::null_mut();
        // SAFETY: the function has the standard's signature, and `list` is writable.
        let code = unsafe { get_function_list(&raw mut list) };
        NonNull::new(list).filter(|_| code == CKR_OK)
    };
    Some((library, [get()?, get()?]))
}
