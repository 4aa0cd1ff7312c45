//! Reads machine-wide registry settings, which only administrators can change.

use core::ptr::null_mut;
use std::ffi::OsString;
use std::io;
use std::os::windows::ffi::OsStringExt;

use windows_sys::Win32::Foundation::ERROR_SUCCESS;
use windows_sys::Win32::System::Registry::{
    HKEY_LOCAL_MACHINE, KEY_QUERY_VALUE, KEY_WOW64_64KEY, RRF_NOEXPAND, RRF_RT_REG_SZ, RegCloseKey,
    RegGetValueW, RegOpenKeyExW,
};

use crate::wide::wide;

/// Maximum string length in UTF-16 code units, including the terminator. It fits any path.
const MAX_LEN: usize = 32_768;

/// Reads a string value below `HKEY_LOCAL_MACHINE`. 32-bit and 64-bit programs read the same value.
/// A `REG_EXPAND_SZ` value is refused.
///
/// # Errors
///
/// `NotFound`, and other registry errors.
pub fn machine_setting(key: &str, name: &str) -> io::Result<OsString> {
    let checked = |status: u32| match status {
        ERROR_SUCCESS => Ok(()),
        _ => Err(io::Error::from_raw_os_error(status.cast_signed())),
    };
    let mut open = null_mut();
    let access = KEY_QUERY_VALUE | KEY_WOW64_64KEY;
    // SAFETY: the name is zero-terminated.
    checked(unsafe {
        RegOpenKeyExW(HKEY_LOCAL_MACHINE, wide(key).as_ptr(), 0, access, &raw mut open)
    })?;
    let mut text = vec![0_u16; MAX_LEN];
    let mut bytes = 2 * MAX_LEN as u32;
    // SAFETY: the key is open until it is closed here, and `text` is `bytes` bytes long.
    checked(unsafe {
        let status = RegGetValueW(
            open,
            null_mut(),
            wide(name).as_ptr(),
            RRF_RT_REG_SZ | RRF_NOEXPAND,
            null_mut(),
            text.as_mut_ptr().cast(),
            &raw mut bytes,
        );
        RegCloseKey(open);
        status
    })?;
    Ok(OsString::from_wide(text.split(|unit| *unit == 0).next().unwrap_or_default()))
}
