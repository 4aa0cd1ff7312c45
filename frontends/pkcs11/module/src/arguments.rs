//! Typed wrappers for the arguments of exported functions.
//!
//! A caller may pass NULL, an unaligned address, or a negative number as a length. Each is either
//! handled or refused. A dangling pointer crashes the process, as with any C library.
//!
//! No pointer outlives the call that received it: the caller may free every argument afterwards.
//!
//! A function's input and output may overlap, so it writes only after it has used its input.

#![allow(unsafe_code, reason = "reads and writes the callers' memory")]

mod attributes;
#[cfg(test)]
mod caller;
mod initialization;
mod mechanism;
mod message;

use cryptoki_sys::{
    CK_BBOOL, CK_NOTIFY, CK_ULONG, CK_UTF8CHAR, CKR_BUFFER_TOO_SMALL, CKR_GENERAL_ERROR,
};
use hsm_pkcs11_core::{BufferLen, Fault, Output, Result, WipedVec};

pub(crate) use attributes::Attributes;
pub(crate) use initialization::Initialization;
pub(crate) use mechanism::MechanismArgument;
pub(crate) use message::MessageArgument;

/// Maximum plausible length. A larger one is a negative number, or uninitialized.
const MAX_LEN: usize = 1 << 40;

/// An argument of an exported function: either one C argument, or a pointer and a length.
pub(crate) trait Argument {
    /// The type of the first C argument.
    type Raw;
    /// The type of the second: an element count, a pointer to one, or `()` if there is none.
    type RawLength;

    /// Wraps the C arguments.
    ///
    /// # Safety
    ///
    /// A pointer is NULL, or points to the stated number of elements for the duration of the call.
    unsafe fn from_raw(first: Self::Raw, second: Self::RawLength) -> Self;
}

macro_rules! values {
    ($($type:ty),*) => { $(
        impl Argument for $type {
            type Raw = Self;
            type RawLength = ();
            unsafe fn from_raw(first: Self, (): ()) -> Self { first }
        }
    )* };
}
values!(CK_ULONG, CK_BBOOL, CK_NOTIFY);

/// An optional input structure.
pub(crate) struct In<T>(*const T);

impl<T> Argument for In<T> {
    type Raw = *mut T;
    type RawLength = ();

    unsafe fn from_raw(first: *mut T, (): ()) -> Self {
        Self(first)
    }
}

impl<T: Copy> In<T> {
    /// The structure, or `None` for NULL.
    pub(crate) fn read(&self) -> Option<T> {
        // SAFETY: guaranteed by the caller of `from_raw`. The access is unaligned.
        (!self.0.is_null()).then(|| unsafe { self.0.read_unaligned() })
    }
}

impl<T> In<T> {
    /// Refuses a pointer that PKCS#11 reserves for later versions.
    pub(crate) fn must_be_null(&self) -> Result<()> {
        if self.0.is_null() {
            Ok(())
        } else {
            Err(Fault::arguments("a reserved pointer isn't NULL"))
        }
    }
}

/// A 32-byte label, padded with spaces.
pub(crate) struct Label(In<[u8; 32]>);

impl Argument for Label {
    type Raw = *mut CK_UTF8CHAR;
    type RawLength = ();

    unsafe fn from_raw(first: *mut CK_UTF8CHAR, (): ()) -> Self {
        Self(In(first.cast()))
    }
}

impl Label {
    pub(crate) fn read(&self) -> Result<String> {
        let bytes = self.0.read().ok_or_else(null)?;
        let text = core::str::from_utf8(&bytes).map_err(|_| invalid_utf8())?;
        Ok(text.trim_end().to_owned())
    }
}

/// An optional C string.
pub(crate) struct Text(*const CK_UTF8CHAR);

impl Argument for Text {
    type Raw = *mut CK_UTF8CHAR;
    type RawLength = ();

    unsafe fn from_raw(first: *mut CK_UTF8CHAR, (): ()) -> Self {
        Self(first)
    }
}

impl Text {
    pub(crate) fn read(&self) -> Option<&[u8]> {
        // SAFETY: guaranteed by the caller of `from_raw`. PKCS#11 requires a terminating zero.
        (!self.0.is_null()).then(|| unsafe { core::ffi::CStr::from_ptr(self.0.cast()) }.to_bytes())
    }
}

/// An output pointer for one value.
pub(crate) struct Out<T>(*mut T);

impl<T> Argument for Out<T> {
    type Raw = *mut T;
    type RawLength = ();

    unsafe fn from_raw(first: *mut T, (): ()) -> Self {
        Self(first)
    }
}

impl<T: Copy> Out<T> {
    /// Refuses NULL. Call this before any side effect.
    pub(crate) fn check(&self) -> Result<()> {
        if self.0.is_null() { Err(null()) } else { Ok(()) }
    }

    /// Writes the value that `produce` returns. Does not call `produce` if the pointer is NULL.
    pub(crate) fn fill(&self, produce: impl FnOnce() -> Result<T>) -> Result<()> {
        self.check()?;
        let value = produce()?;
        // SAFETY: guaranteed by the caller of `from_raw`. The access is unaligned.
        unsafe { self.0.write_unaligned(value) };
        Ok(())
    }
}

/// An input byte slice.
pub(crate) struct Bytes(*const u8, CK_ULONG);

impl Argument for Bytes {
    type Raw = *mut u8;
    type RawLength = CK_ULONG;

    unsafe fn from_raw(first: *mut u8, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl Bytes {
    /// Returns the bytes, treating NULL as empty.
    pub(crate) fn read(&self) -> Result<&[u8]> {
        Ok(self.optional()?.unwrap_or_default())
    }

    /// The bytes, or `None` for NULL.
    pub(crate) fn optional(&self) -> Result<Option<&[u8]>> {
        let length = checked_len(self.1)?;
        match (self.0.is_null(), length) {
            (true, 0) => Ok(None),
            (true, _) => Err(null()),
            // SAFETY: guaranteed by the caller of `from_raw`. Nothing is written during the borrow.
            (false, _) => Ok(Some(unsafe { core::slice::from_raw_parts(self.0, length) })),
        }
    }
}

/// An output array of fixed length, which does not support length queries.
pub(crate) struct OutSlice<T>(*mut T, CK_ULONG);

impl<T> Argument for OutSlice<T> {
    type Raw = *mut T;
    type RawLength = CK_ULONG;

    unsafe fn from_raw(first: *mut T, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl<T: Copy> OutSlice<T> {
    /// Returns the capacity in elements.
    pub(crate) fn len(&self) -> Result<usize> {
        let length = checked_len(self.1)?;
        if length > 0 && self.0.is_null() { Err(null()) } else { Ok(length) }
    }

    /// Returns the stated capacity of a NULL array.
    pub(crate) fn len_if_null(&self) -> Option<CK_ULONG> {
        self.0.is_null().then_some(self.1)
    }

    /// Writes `elements` starting at `offset`.
    pub(crate) fn write(&self, offset: usize, elements: &[T]) -> Result<()> {
        let len = self.len()?;
        if offset.checked_add(elements.len()).is_none_or(|end| end > len) {
            return Err(overrun());
        }
        // SAFETY: the elements fit, as checked above.
        unsafe { copy(elements, self.0.wrapping_add(offset)) };
        Ok(())
    }
}

/// An output buffer with an in/out length. A NULL buffer is a length query.
pub(crate) struct Buffer<T>(*mut T, *mut CK_ULONG);

impl<T> Argument for Buffer<T> {
    type Raw = *mut T;
    type RawLength = *mut CK_ULONG;

    unsafe fn from_raw(first: *mut T, second: *mut CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl<T: Copy> Buffer<T> {
    /// Writes `elements`, or only their number for a length query.
    pub(crate) fn write_list(&self, elements: &[T]) -> Result<()> {
        match self.buffer_len()? {
            Some(buffer_len) if buffer_len >= elements.len() => {
                // SAFETY: the elements fit, as checked above.
                unsafe { copy(elements, self.0) };
                self.write_len(elements.len());
                Ok(())
            }
            _ => self.report_required_len(elements.len()),
        }
    }

    fn buffer_len(&self) -> Result<BufferLen> {
        if self.1.is_null() {
            return Err(null());
        }
        if self.0.is_null() {
            return Ok(None);
        }
        // SAFETY: guaranteed by the caller of `from_raw`.
        let buffer_len = unsafe { self.1.read_unaligned() };
        Ok(Some(usize::try_from(buffer_len).unwrap_or(usize::MAX)))
    }

    /// Reports the required length. That is an error only if the caller has passed a buffer.
    fn report_required_len(&self, length: usize) -> Result<()> {
        self.write_len(length);
        if self.0.is_null() {
            return Ok(());
        }
        let reason = format!("the caller's buffer is too small for {length} elements");
        Err(Fault::new(CKR_BUFFER_TOO_SMALL, reason))
    }

    fn write_len(&self, length: usize) {
        // SAFETY: guaranteed by the caller of `from_raw`, and `buffer_len` has refused NULL.
        unsafe { self.1.write_unaligned(length as CK_ULONG) };
    }
}

impl Buffer<u8> {
    /// Writes the output of `produce`. Returns `false` if it wrote only the length.
    pub(crate) fn fill(&self, produce: impl FnOnce(BufferLen) -> Result<Output>) -> Result<bool> {
        let buffer_len = self.buffer_len()?;
        match produce(buffer_len)? {
            Output::Needs(length) => self.report_required_len(length).map(|()| false),
            Output::Bytes(bytes) if bytes.len() <= buffer_len.unwrap_or(0) => {
                // The bytes may be a plaintext.
                let bytes = WipedVec::from(bytes);
                // SAFETY: the bytes fit, as checked above.
                unsafe { copy(&bytes, self.0) };
                self.write_len(bytes.len());
                Ok(true)
            }
            Output::Bytes(_) => Err(overrun()),
        }
    }
}

/// Copies elements to a possibly unaligned address.
///
/// # Safety
///
/// `to` is valid for writing that many elements.
unsafe fn copy<T: Copy>(elements: &[T], to: *mut T) {
    if !elements.is_empty() {
        let from = elements.as_ptr().cast::<u8>();
        // SAFETY: the destination is large enough, and does not overlap this library's memory.
        unsafe { from.copy_to_nonoverlapping(to.cast(), size_of_val(elements)) };
    }
}

/// Refuses implausible lengths.
fn checked_len(length: CK_ULONG) -> Result<usize> {
    usize::try_from(length)
        .ok()
        .filter(|length| *length <= MAX_LEN)
        .ok_or_else(|| Fault::arguments("a length is implausibly large"))
}

fn null() -> Fault {
    Fault::arguments("a pointer is NULL")
}

fn invalid_utf8() -> Fault {
    Fault::arguments("a string is not valid UTF-8")
}

fn overrun() -> Fault {
    Fault::new(CKR_GENERAL_ERROR, "a result is longer than the caller's buffer")
}
