//! Settings of the machine, which only administrators can change.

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

/// Longest text, in units of UTF-16 with the zero: that of a path.
const LONGEST: usize = 32_768;

/// Reads a text below `HKEY_LOCAL_MACHINE`. Programs of 32 and of 64 bits get the same one. A
/// text with variables in it is refused.
///
/// # Errors
///
/// `NotFound`, and others of the registry.
pub fn machine_setting(key: &str, name: &str) -> io::Result<OsString> {
    let checked = |status: u32| match status {
        ERROR_SUCCESS => Ok(()),
        _ => Err(io::Error::from_raw_os_error(status.cast_signed())),
    };
    let (mut open, access) = (null_mut(), KEY_QUERY_VALUE | KEY_WOW64_64KEY);
    // SAFETY: the name ends with a zero.
    checked(unsafe {
        RegOpenKeyExW(HKEY_LOCAL_MACHINE, wide(key).as_ptr(), 0, access, &raw mut open)
    })?;
    let mut text = vec![0_u16; LONGEST];
    let mut bytes = 2 * LONGEST as u32;
    // SAFETY: the key is open until it is closed here, and `text` has room for `bytes`.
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
