//! Passwords in Credential Manager.

use core::ptr::null_mut;
use std::io;

use windows_sys::Win32::Foundation::{ERROR_NO_SUCH_LOGON_SESSION, ERROR_NOT_FOUND};
use windows_sys::Win32::Security::Credentials::{CRED_TYPE_GENERIC, CredFree, CredReadW};
use zeroize::{Zeroize, Zeroizing};

use crate::wide::{self, wide};

/// A generic credential.
pub struct Credential {
    /// The user name.
    pub user: String,
    /// The password as stored. cmdkey and the Control Panel write UTF-16, and other tools UTF-8.
    pub password: Zeroizing<Vec<u8>>,
}

/// Reads a generic credential of this thread's account. Returns `None` if it does not exist.
///
/// # Errors
///
/// Fails if `CredReadW` does.
pub fn credential(target: &str) -> io::Result<Option<Credential>> {
    let mut found = null_mut();
    // SAFETY: the name is zero-terminated.
    if unsafe { CredReadW(wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &raw mut found) } == 0 {
        let error = io::Error::last_os_error();
        return match error.raw_os_error().map(i32::cast_unsigned) {
            // Network logons have no credential store.
            Some(ERROR_NOT_FOUND | ERROR_NO_SUCH_LOGON_SESSION) => Ok(None),
            _ => Err(error),
        };
    }
    // SAFETY: the call has succeeded, so `found` is a valid credential with a blob of the stated
    // length. This function owns it until `CredFree`.
    unsafe {
        let stored = &*found;
        let blob: &mut [u8] = match stored.CredentialBlobSize {
            0 => &mut [],
            length => core::slice::from_raw_parts_mut(stored.CredentialBlob, length as usize),
        };
        let copy = Credential { user: wide::read(stored.UserName), password: blob.to_vec().into() };
        blob.zeroize();
        CredFree(found.cast());
        Ok(Some(copy))
    }
}
