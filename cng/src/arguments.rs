//! What the pointers of callers lead to. Null is always refused or means "none", and nothing needs
//! to be aligned.

#![allow(unsafe_code, reason = "it reads and writes the callers' memory")]

use core::ffi::c_void;

use windows_sys::Win32::Foundation::NTE_BUFFER_TOO_SMALL;
use windows_sys::Win32::Security::Cryptography::{
    BCRYPT_OAEP_PADDING_INFO, BCRYPT_PAD_OAEP, BCRYPT_PAD_PKCS1, BCRYPT_PAD_PSS,
    BCRYPT_PKCS1_PADDING_INFO, BCRYPT_PSS_PADDING_INFO, NCRYPT_MAX_KEY_NAME_LENGTH,
    NCRYPT_MAX_PROPERTY_DATA,
};

use crate::algorithm::Algorithm;
use crate::failure::{Failure, Result};
use crate::operations::Padding;

/// Reads a name that may be missing.
///
/// # Safety
///
/// `text` is null, or leads to UTF-16 that ends with a zero.
pub(crate) unsafe fn optional_text(text: *const u16) -> Result<Option<String>> {
    const LONGEST: usize = NCRYPT_MAX_KEY_NAME_LENGTH as usize;
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: all units up to the zero can be read.
    let units = (0..=LONGEST).map(|at| unsafe { text.add(at).read_unaligned() });
    let units: Vec<_> = units.take_while(|unit| *unit != 0).collect();
    if units.len() > LONGEST {
        return Err(Failure::parameter(format!("a name has at most {LONGEST} characters")));
    }
    String::from_utf16(&units)
        .map(Some)
        .map_err(|_| Failure::parameter("a name is not valid UTF-16"))
}

/// Reads a name.
///
/// # Safety
///
/// As for [`optional_text`].
pub(crate) unsafe fn text(text: *const u16) -> Result<String> {
    // SAFETY: the caller says so.
    unsafe { optional_text(text) }?.ok_or_else(|| Failure::parameter("a name is missing"))
}

/// The caller's bytes. They must not be used once output is written: that may be the same buffer.
///
/// # Safety
///
/// `bytes` is null, or leads to `length` bytes that stay as they are.
pub(crate) unsafe fn bytes<'a>(bytes: *const u8, length: u32) -> Result<&'a [u8]> {
    match length {
        0 => Ok(&[]),
        _ if bytes.is_null() => Err(Failure::parameter("the input is missing")),
        1..=NCRYPT_MAX_PROPERTY_DATA => {
            // SAFETY: the caller says so.
            Ok(unsafe { core::slice::from_raw_parts(bytes, length as usize) })
        }
        _ => Err(Failure::parameter("the input exceeds 1 MiB")),
    }
}

/// Reads the padding that the flags name. For ECDSA nothing is read, whatever programs pass.
///
/// # Safety
///
/// `info` is null, or leads to the structure of that padding.
pub(crate) unsafe fn padding(
    algorithm: Algorithm,
    info: *const c_void,
    flags: u32,
) -> Result<Padding> {
    if let Algorithm::Ecdsa(_) = algorithm {
        return Ok(Padding::None);
    }
    // SAFETY: the flag says which structure it is, and its pointers are null or valid.
    unsafe {
        match flags & (BCRYPT_PAD_PKCS1 | BCRYPT_PAD_PSS | BCRYPT_PAD_OAEP) {
            0 => Ok(Padding::None),
            BCRYPT_PAD_PKCS1 if info.is_null() => Ok(Padding::Pkcs1 { hash: None }),
            _ if info.is_null() => Err(Failure::parameter("the padding info structure is missing")),
            BCRYPT_PAD_PKCS1 => {
                let info = info.cast::<BCRYPT_PKCS1_PADDING_INFO>().read_unaligned();
                Ok(Padding::Pkcs1 { hash: optional_text(info.pszAlgId)? })
            }
            BCRYPT_PAD_PSS => {
                let info = info.cast::<BCRYPT_PSS_PADDING_INFO>().read_unaligned();
                Ok(Padding::Pss { hash: text(info.pszAlgId)?, salt: info.cbSalt })
            }
            BCRYPT_PAD_OAEP => {
                let info = info.cast::<BCRYPT_OAEP_PADDING_INFO>().read_unaligned();
                let label = bytes(info.pbLabel, info.cbLabel)?.to_vec();
                Ok(Padding::Oaep { hash: text(info.pszAlgId)?, label })
            }
            _ => Err(Failure::parameter("the flags specify more than one padding mode")),
        }
    }
}

/// The same for encryption. There PKCS #1 has no structure, so the pointer may be anything.
///
/// # Safety
///
/// As for [`padding`].
pub(crate) unsafe fn cipher_padding(
    algorithm: Algorithm,
    info: *const c_void,
    flags: u32,
) -> Result<Padding> {
    let info = if flags & BCRYPT_PAD_PKCS1 == 0 { info } else { core::ptr::null() };
    // SAFETY: the caller says so.
    unsafe { padding(algorithm, info, flags) }
}

/// A variable of the caller.
pub(crate) struct Place<T>(*mut T);

impl<T: Copy> Place<T> {
    /// # Safety
    ///
    /// `place` is null, or can be read and written until the function returns.
    pub(crate) unsafe fn at(place: *mut T) -> Result<Self> {
        if place.is_null() {
            return Err(Failure::parameter("the output pointer is NULL"));
        }
        Ok(Self(place))
    }

    /// Only for a variable that the caller has given a value.
    pub(crate) fn get(&self) -> T {
        // SAFETY: see `at`.
        unsafe { self.0.read_unaligned() }
    }

    pub(crate) fn set(&self, value: T) {
        // SAFETY: see `at`.
        unsafe { self.0.write_unaligned(value) }
    }
}

/// A buffer for a result. Without one, the caller asks for the length.
pub(crate) struct Output {
    buffer: *mut u8,
    room: u32,
    length: Place<u32>,
}

impl Output {
    /// # Safety
    ///
    /// `buffer` is null, or has `room` bytes. `length` is as for [`Place::at`].
    pub(crate) unsafe fn at(buffer: *mut u8, room: u32, length: *mut u32) -> Result<Self> {
        // SAFETY: the caller says so.
        Ok(Self { buffer, room, length: unsafe { Place::at(length) }? })
    }

    /// Tells the caller the length of the result. Returns whether it wants the result itself.
    pub(crate) fn announce(&self, length: u32) -> Result<bool> {
        self.length.set(length);
        if !self.buffer.is_null() && self.room < length {
            return Err(Failure::expected(NTE_BUFFER_TOO_SMALL, "the buffer is too small"));
        }
        Ok(!self.buffer.is_null())
    }

    pub(crate) fn write(&self, result: &[u8]) -> Result<()> {
        if self.announce(u32::try_from(result.len()).unwrap_or(u32::MAX))? {
            // SAFETY: the buffer has room, and the result is this library's own memory.
            unsafe { self.buffer.copy_from_nonoverlapping(result.as_ptr(), result.len()) };
        }
        Ok(())
    }
}
