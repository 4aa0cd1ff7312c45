//! Access to the caller's memory. A null pointer is either refused or means "none", and pointers
//! need not be aligned.

#![allow(unsafe_code, reason = "it reads and writes the callers' memory")]

use core::ffi::c_void;

use windows_sys::Win32::Foundation::NTE_BUFFER_TOO_SMALL;
use windows_sys::Win32::Security::Cryptography::{
    BCRYPT_OAEP_PADDING_INFO, BCRYPT_PAD_OAEP, BCRYPT_PAD_PKCS1, BCRYPT_PAD_PSS,
    BCRYPT_PKCS1_PADDING_INFO, BCRYPT_PSS_PADDING_INFO, NCRYPT_MAX_KEY_NAME_LENGTH,
    NCRYPT_MAX_PROPERTY_DATA,
};

use crate::algorithm::Algorithm;
use crate::error::{Error, Result};
use crate::operations::Padding;

/// Reads an optional string.
///
/// # Safety
///
/// `text` is null, or points to zero-terminated UTF-16.
pub(crate) unsafe fn optional_text(text: *const u16) -> Result<Option<String>> {
    const MAX_LEN: usize = NCRYPT_MAX_KEY_NAME_LENGTH as usize;
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: all code units up to the terminator are readable.
    let units = (0..=MAX_LEN).map(|index| unsafe { text.add(index).read_unaligned() });
    let units: Vec<_> = units.take_while(|unit| *unit != 0).collect();
    if units.len() > MAX_LEN {
        return Err(Error::parameter(format!("a name has at most {MAX_LEN} characters")));
    }
    String::from_utf16(&units).map(Some).map_err(|_| Error::parameter("a name is not valid UTF-16"))
}

/// Reads a required string.
///
/// # Safety
///
/// As for [`optional_text`].
pub(crate) unsafe fn text(text: *const u16) -> Result<String> {
    // SAFETY: guaranteed by this function's contract.
    unsafe { optional_text(text) }?.ok_or_else(|| Error::parameter("a name is missing"))
}

/// Borrows the caller's bytes. Don't use them after writing output, which may be the same buffer.
///
/// # Safety
///
/// `bytes` is null, or points to `length` bytes that don't change while they are borrowed.
pub(crate) unsafe fn bytes<'a>(bytes: *const u8, length: u32) -> Result<&'a [u8]> {
    match length {
        0 => Ok(&[]),
        _ if bytes.is_null() => Err(Error::parameter("the input is missing")),
        1..=NCRYPT_MAX_PROPERTY_DATA => {
            // SAFETY: guaranteed by this function's contract.
            Ok(unsafe { core::slice::from_raw_parts(bytes, length as usize) })
        }
        _ => Err(Error::parameter("the input exceeds 1 MiB")),
    }
}

/// Reads the padding that the flags select. For ECDSA, `info` is ignored.
///
/// # Safety
///
/// `info` is null, or points to the structure of that padding.
pub(crate) unsafe fn padding(
    algorithm: Algorithm,
    info: *const c_void,
    flags: u32,
) -> Result<Padding> {
    if let Algorithm::Ecdsa(_) = algorithm {
        return Ok(Padding::None);
    }
    // SAFETY: the flag determines the structure, whose pointers are null or valid.
    unsafe {
        match flags & (BCRYPT_PAD_PKCS1 | BCRYPT_PAD_PSS | BCRYPT_PAD_OAEP) {
            0 => Ok(Padding::None),
            BCRYPT_PAD_PKCS1 if info.is_null() => Ok(Padding::Pkcs1 { hash: None }),
            _ if info.is_null() => Err(Error::parameter("the padding info structure is missing")),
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
            _ => Err(Error::parameter("the flags specify more than one padding mode")),
        }
    }
}

/// Like [`padding`], but for encryption. PKCS #1 has no structure here, so `info` may be invalid.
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
    // SAFETY: guaranteed by this function's contract.
    unsafe { padding(algorithm, info, flags) }
}

/// A non-null pointer to an output variable of the caller.
pub(crate) struct OutPtr<T>(*mut T);

impl<T: Copy> OutPtr<T> {
    /// # Safety
    ///
    /// `pointer` is null, or is valid for reads and writes until the exported function returns.
    pub(crate) unsafe fn new(pointer: *mut T) -> Result<Self> {
        if pointer.is_null() {
            return Err(Error::parameter("the output pointer is NULL"));
        }
        Ok(Self(pointer))
    }

    /// Reads the variable, which the caller must have initialized.
    pub(crate) fn get(&self) -> T {
        // SAFETY: guaranteed by the caller of `new`.
        unsafe { self.0.read_unaligned() }
    }

    pub(crate) fn set(&self, value: T) {
        // SAFETY: guaranteed by the caller of `new`.
        unsafe { self.0.write_unaligned(value) }
    }
}

/// An output buffer. A null buffer is a length query.
pub(crate) struct Output {
    buffer: *mut u8,
    buffer_len: u32,
    length: OutPtr<u32>,
}

impl Output {
    /// # Safety
    ///
    /// `buffer` is null, or has `buffer_len` writable bytes. `length` is as for [`OutPtr::new`].
    pub(crate) unsafe fn new(buffer: *mut u8, buffer_len: u32, length: *mut u32) -> Result<Self> {
        // SAFETY: guaranteed by this function's contract.
        Ok(Self { buffer, buffer_len, length: unsafe { OutPtr::new(length) }? })
    }

    /// Reports the length of the result. Returns whether the caller also wants the result.
    pub(crate) fn report_len(&self, length: u32) -> Result<bool> {
        self.length.set(length);
        if !self.buffer.is_null() && self.buffer_len < length {
            return Err(Error::expected(NTE_BUFFER_TOO_SMALL, "the buffer is too small"));
        }
        Ok(!self.buffer.is_null())
    }

    pub(crate) fn write(&self, result: &[u8]) -> Result<()> {
        if self.report_len(u32::try_from(result.len()).unwrap_or(u32::MAX))? {
            // SAFETY: the buffer is large enough, and does not overlap this library's result.
            unsafe { self.buffer.copy_from_nonoverlapping(result.as_ptr(), result.len()) };
        }
        Ok(())
    }
}
