//! Checks whether a file's access control list (ACL) grants access to a group that includes most
//! accounts (a "broad" group).

use core::ffi::c_void;
use core::ptr::null_mut;
use std::fs::File;
use std::io;
use std::os::windows::io::AsRawHandle;

use windows_sys::Win32::Foundation::{
    ERROR_SUCCESS, GENERIC_ALL, GENERIC_READ, GENERIC_WRITE, LocalFree,
};
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, GetSecurityInfo, SE_FILE_OBJECT,
};
use windows_sys::Win32::Security::{
    ACCESS_ALLOWED_ACE, ACE_HEADER, ACL, DACL_SECURITY_INFORMATION, GetAce, INHERIT_ONLY_ACE,
};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_APPEND_DATA, FILE_READ_DATA, FILE_WRITE_DATA, WRITE_DAC, WRITE_OWNER,
};
use windows_sys::Win32::System::SystemServices::{
    ACCESS_ALLOWED_ACE_TYPE, ACCESS_ALLOWED_CALLBACK_ACE_TYPE,
};

use crate::wide;

/// Built-in groups to which Windows adds accounts automatically, by well-known SID.
const BROAD_GROUPS: [(&str, &str); 17] = [
    ("S-1-1-0", "Everyone"),
    ("S-1-2-0", "LOCAL"),
    ("S-1-2-1", "CONSOLE LOGON"),
    ("S-1-5-2", "NETWORK"),
    ("S-1-5-3", "BATCH"),
    ("S-1-5-4", "INTERACTIVE"),
    ("S-1-5-6", "SERVICE"),
    ("S-1-5-7", "ANONYMOUS LOGON"),
    ("S-1-5-11", "Authenticated Users"),
    ("S-1-5-13", "TERMINAL SERVER USER"),
    ("S-1-5-14", "REMOTE INTERACTIVE LOGON"),
    ("S-1-5-15", "This Organization"),
    ("S-1-5-32-545", "Users"),
    ("S-1-5-32-546", "Guests"),
    ("S-1-5-80-0", "ALL SERVICES"),
    ("S-1-5-113", "Local account"),
    ("S-1-18-1", "Authentication authority asserted identity"),
];

/// The corresponding domain groups, by SID suffix.
const BROAD_DOMAIN_GROUPS: [(&str, &str); 3] =
    [("-513", "Domain Users"), ("-514", "Domain Guests"), ("-515", "Domain Computers")];

/// An access right to a file.
#[derive(Debug, Clone, Copy)]
pub enum Right {
    /// Read its content.
    Read,
    /// Change its content.
    Write,
}

impl Right {
    /// Returns the access mask bits that grant this right, or let their holder acquire it.
    fn mask(self) -> u32 {
        let direct = match self {
            Self::Read => GENERIC_READ | FILE_READ_DATA,
            Self::Write => GENERIC_WRITE | FILE_WRITE_DATA | FILE_APPEND_DATA,
        };
        direct | GENERIC_ALL | WRITE_DAC | WRITE_OWNER
    }
}

/// Returns a group such as Everyone or Users to which the file grants `right`. Deny entries and
/// conditions are ignored, so an ambiguous ACL counts as granting it.
///
/// # Errors
///
/// Fails if the ACL can't be read.
pub fn broad_group_with(right: Right, file: &File) -> io::Result<Option<&'static str>> {
    let mut list: *mut ACL = null_mut();
    let mut descriptor = null_mut();
    // SAFETY: the handle is open, and the outputs that are not requested may be null.
    let status = unsafe {
        GetSecurityInfo(
            file.as_raw_handle(),
            SE_FILE_OBJECT,
            DACL_SECURITY_INFORMATION,
            null_mut(),
            null_mut(),
            &raw mut list,
            null_mut(),
            &raw mut descriptor,
        )
    };
    if status != ERROR_SUCCESS {
        return Err(io::Error::from_raw_os_error(status.cast_signed()));
    }
    let _descriptor = LocalMemory(descriptor);
    // A file without an ACL, as on FAT, grants everything to everyone.
    if list.is_null() {
        return Ok(Some("Everyone"));
    }
    // SAFETY: the ACL is part of the descriptor, which is freed only on return.
    for index in 0..unsafe { (*list).AceCount } {
        // SAFETY: as above.
        let grantee = unsafe { grantee_sid(right, list, index) }?;
        if let Some(group) = grantee.as_deref().and_then(broad_group) {
            return Ok(Some(group));
        }
    }
    Ok(None)
}

/// Returns the SID of an ACL entry if the entry grants `right`.
///
/// # Safety
///
/// `list` is a valid access control list.
unsafe fn grantee_sid(right: Right, list: *const ACL, index: u16) -> io::Result<Option<String>> {
    let mut entry = null_mut();
    // SAFETY: the list is valid, and GetAce checks the index.
    if unsafe { GetAce(list, index.into(), &raw mut entry) } == 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: every entry begins with a header.
    let header = unsafe { entry.cast::<ACE_HEADER>().read() };
    let grants = matches!(
        u32::from(header.AceType),
        ACCESS_ALLOWED_ACE_TYPE | ACCESS_ALLOWED_CALLBACK_ACE_TYPE
    );
    if !grants || u32::from(header.AceFlags) & INHERIT_ONLY_ACE != 0 {
        return Ok(None);
    }
    let entry = entry.cast::<ACCESS_ALLOWED_ACE>();
    // SAFETY: entries of both types have a mask and then a SID.
    let (mask, sid) = unsafe { ((*entry).Mask, &raw mut (*entry).SidStart) };
    if mask & right.mask() == 0 {
        return Ok(None);
    }
    let mut text = null_mut();
    // SAFETY: the SID is part of the entry.
    if unsafe { ConvertSidToStringSidW(sid.cast(), &raw mut text) } == 0 {
        return Err(io::Error::last_os_error());
    }
    let _text = LocalMemory(text.cast());
    // SAFETY: the call has succeeded, so this is a zero-terminated string.
    Ok(Some(unsafe { wide::read(text) }))
}

fn broad_group(sid: &str) -> Option<&'static str> {
    let domain_group = || {
        let rest = sid.strip_prefix("S-1-5-21-")?;
        BROAD_DOMAIN_GROUPS.iter().find(|(suffix, _)| rest.ends_with(suffix))
    };
    BROAD_GROUPS
        .iter()
        .find(|(known, _)| *known == sid)
        .or_else(domain_group)
        .map(|(_, name)| *name)
}

/// Frees memory that Windows has allocated with `LocalAlloc`.
struct LocalMemory(*mut c_void);

impl Drop for LocalMemory {
    fn drop(&mut self) {
        // SAFETY: nothing else frees it.
        unsafe { LocalFree(self.0) };
    }
}
