//! Passwords in Credential Manager.

use core::ptr::null_mut;
use std::io;

use windows_sys::Win32::Foundation::{ERROR_NO_SUCH_LOGON_SESSION, ERROR_NOT_FOUND};
use windows_sys::Win32::Security::Credentials::{CRED_TYPE_GENERIC, CredFree, CredReadW};
use zeroize::{Zeroize, Zeroizing};

use crate::wide::{self, wide};

/// A generic credential.
pub struct Credential {
    /// The name of its user.
    pub user: String,
    /// Its password as it was stored. cmdkey and the Control Panel write UTF-16, other tools UTF-8.
    pub password: Zeroizing<Vec<u8>>,
}

/// Reads a generic credential of the account that this thread runs as; `None` if it has none of
/// this name.
///
/// # Errors
///
/// Those of `CredReadW`.
pub fn credential(target: &str) -> io::Result<Option<Credential>> {
    let mut found = null_mut();
    // SAFETY: the name ends with a zero.
    if unsafe { CredReadW(wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &raw mut found) } == 0 {
        let error = io::Error::last_os_error();
        return match error.raw_os_error().map(i32::cast_unsigned) {
            // Logons over the network have no credentials at all.
            Some(ERROR_NOT_FOUND | ERROR_NO_SUCH_LOGON_SESSION) => Ok(None),
            _ => Err(error),
        };
    }
    // SAFETY: the call has succeeded, so this is a credential with a blob of the length that it
    // says. All of it is this function's until it is freed.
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
