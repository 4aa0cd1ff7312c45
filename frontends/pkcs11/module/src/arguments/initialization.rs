//! The argument of `C_Initialize`.

use core::ffi::{CStr, c_void};
use std::io::Read;
use std::os::fd::AsRawFd;

use cryptoki_sys::{CK_C_INITIALIZE_ARGS, CKF_OS_LOCKING_OK, CKR_CANT_LOCK};
use hsm_pkcs11_core::{Fault, Result};

use super::{Argument, In, invalid_utf8};

/// Maximum length of the text in `pReserved`, in bytes.
const MAX_RESERVED_LEN: usize = 64 * 1024;

/// The arguments of `C_Initialize`, or NULL.
pub(crate) struct Initialization(In<CK_C_INITIALIZE_ARGS>);

impl Argument for Initialization {
    type Raw = *mut c_void;
    type RawLength = ();

    unsafe fn from_raw(first: *mut c_void, (): ()) -> Self {
        Self(In(first.cast()))
    }
}

impl Initialization {
    /// Checks the caller's locking requirements, and returns the text in `pReserved`.
    ///
    /// The library uses OS locks. It refuses a caller that supplies mutex callbacks without also
    /// allowing OS locks.
    pub(crate) fn read(&self) -> Result<Option<&str>> {
        let Some(arguments) = self.0.read() else { return Ok(None) };
        let functions = [
            arguments.CreateMutex.is_some(),
            arguments.DestroyMutex.is_some(),
            arguments.LockMutex.is_some(),
            arguments.UnlockMutex.is_some(),
        ];
        if functions.contains(&true) {
            if functions.contains(&false) {
                return Err(Fault::arguments("some mutex callbacks are missing"));
            }
            if arguments.flags & CKF_OS_LOCKING_OK == 0 {
                let reason = "the caller does not allow OS locking (CKF_OS_LOCKING_OK)";
                return Err(Fault::new(CKR_CANT_LOCK, reason));
            }
        }
        if arguments.pReserved.is_null() {
            return Ok(None);
        }
        if !is_c_string(arguments.pReserved.cast()) {
            return Err(Fault::arguments("pReserved is neither NULL nor a string"));
        }
        // SAFETY: the callers that set this field (OpenSSL's provider, NSS, p11-kit) pass C
        // strings, and the memory was found to be readable.
        let text = unsafe { CStr::from_ptr(arguments.pReserved.cast()) };
        text.to_str().map(Some).map_err(|_| invalid_utf8())
    }
}

/// Whether a zero byte follows `start` in readable memory. PKCS#11 reserves the field, so test
/// suites pass numbers in it. The kernel reads each byte, and reports a bad address as an error.
fn is_c_string(start: *const u8) -> bool {
    let Ok((mut reader, writer)) = std::io::pipe() else { return false };
    for offset in 0..MAX_RESERVED_LEN {
        let mut byte = [0];
        // SAFETY: the descriptor is open, and the kernel checks the address.
        let written =
            unsafe { libc::write(writer.as_raw_fd(), start.wrapping_add(offset).cast(), 1) };
        if written != 1 || reader.read_exact(&mut byte).is_err() {
            return false;
        }
        if byte == [0] {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{CK_RV, CKR_ARGUMENTS_BAD, CKR_OK};

    use super::*;

    unsafe extern "C" fn create_mutex(_: *mut *mut c_void) -> CK_RV {
        CKR_OK
    }

    unsafe extern "C" fn mutex_callback(_: *mut c_void) -> CK_RV {
        CKR_OK
    }

    const EMPTY_ARGS: CK_C_INITIALIZE_ARGS = CK_C_INITIALIZE_ARGS {
        CreateMutex: None,
        DestroyMutex: None,
        LockMutex: None,
        UnlockMutex: None,
        flags: 0,
        pReserved: core::ptr::null_mut(),
    };

    fn read(mut arguments: CK_C_INITIALIZE_ARGS) -> core::result::Result<Option<String>, CK_RV> {
        // SAFETY: the pointer refers to a local variable that outlives `argument`.
        let argument = unsafe { Initialization::from_raw((&raw mut arguments).cast(), ()) };
        argument.read().map(|text| text.map(str::to_owned)).map_err(|fault| fault.code)
    }

    #[test]
    fn mutex_callbacks_require_os_locking() {
        let functions = CK_C_INITIALIZE_ARGS {
            CreateMutex: Some(create_mutex),
            DestroyMutex: Some(mutex_callback),
            LockMutex: Some(mutex_callback),
            UnlockMutex: Some(mutex_callback),
            ..EMPTY_ARGS
        };
        assert_eq!(read(EMPTY_ARGS), Ok(None));
        assert_eq!(read(functions), Err(CKR_CANT_LOCK));
        assert_eq!(read(CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..functions }), Ok(None));
        assert_eq!(
            read(CK_C_INITIALIZE_ARGS { LockMutex: None, ..functions }),
            Err(CKR_ARGUMENTS_BAD)
        );
    }

    #[test]
    fn a_reserved_field_that_is_no_address_is_refused() {
        for address in [1, 0xdead, usize::MAX] {
            let reserved = core::ptr::without_provenance_mut(address);
            assert_eq!(
                read(CK_C_INITIALIZE_ARGS { pReserved: reserved, ..EMPTY_ARGS }),
                Err(CKR_ARGUMENTS_BAD)
            );
        }
    }

    #[test]
    fn the_reserved_field_must_be_utf8() {
        let with = |text: &CStr| CK_C_INITIALIZE_ARGS {
            pReserved: text.as_ptr().cast_mut().cast(),
            ..EMPTY_ARGS
        };
        assert_eq!(read(with(c"config=/etc/x")), Ok(Some("config=/etc/x".to_owned())));
        assert_eq!(read(with(c"\xff")), Err(CKR_ARGUMENTS_BAD));
    }
}
