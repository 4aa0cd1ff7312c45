//! The arguments of exported functions, and what they lead to.
//!
//! A caller may pass NULL, an address that is not aligned, or a length that was a negative number.
//! These are read as they are, or refused. An address that leads nowhere ends the process, as with
//! every library of C.
//!
//! No pointer outlives the call that received it: the caller may free every argument afterwards.
//!
//! Input and output of a function may be the same memory. So a function writes only after it has
//! used its input.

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
use hsm_pkcs11_core::{Fault, Output, Result, Room};
use zeroize::Zeroizing;

pub(crate) use attributes::Attributes;
pub(crate) use initialization::Initialization;
pub(crate) use mechanism::MechanismArgument;
pub(crate) use message::MessageArgument;

/// Greatest length that can be true. A greater one was a negative number, or was never set.
const LONGEST: usize = 1 << 40;

/// An argument of an exported function: one argument of C, or a pointer and a length.
pub(crate) trait Argument {
    /// What C passes.
    type First;
    /// What C passes after it: the number of elements, or a pointer to it. `()` if there is none.
    type Second;

    /// Takes what C passes.
    ///
    /// # Safety
    ///
    /// A pointer is NULL, or leads to as many elements as the length says, for the time of the call.
    unsafe fn received(first: Self::First, second: Self::Second) -> Self;
}

macro_rules! values {
    ($($type:ty),*) => { $(
        impl Argument for $type {
            type First = Self;
            type Second = ();
            unsafe fn received(first: Self, (): ()) -> Self { first }
        }
    )* };
}
values!(CK_ULONG, CK_BBOOL, CK_NOTIFY);

/// A structure that the caller has filled in, or NULL.
pub(crate) struct In<T>(*const T);

impl<T> Argument for In<T> {
    type First = *mut T;
    type Second = ();

    unsafe fn received(first: *mut T, (): ()) -> Self {
        Self(first)
    }
}

impl<T: Copy> In<T> {
    /// The structure, or `None` for NULL.
    pub(crate) fn read(&self) -> Option<T> {
        // SAFETY: as `Argument::received`; it need not be aligned.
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

/// Text of 32 bytes that ends in spaces.
pub(crate) struct Label(In<[u8; 32]>);

impl Argument for Label {
    type First = *mut CK_UTF8CHAR;
    type Second = ();

    unsafe fn received(first: *mut CK_UTF8CHAR, (): ()) -> Self {
        Self(In(first.cast()))
    }
}

impl Label {
    pub(crate) fn read(&self) -> Result<String> {
        let bytes = self.0.read().ok_or_else(null)?;
        let text = core::str::from_utf8(&bytes).map_err(|_| not_text())?;
        Ok(text.trim_end().to_owned())
    }
}

/// Text that ends in a zero byte, or NULL.
pub(crate) struct Text(*const CK_UTF8CHAR);

impl Argument for Text {
    type First = *mut CK_UTF8CHAR;
    type Second = ();

    unsafe fn received(first: *mut CK_UTF8CHAR, (): ()) -> Self {
        Self(first)
    }
}

impl Text {
    pub(crate) fn read(&self) -> Option<&[u8]> {
        // SAFETY: as `Argument::received`; PKCS#11 says that the text ends in a zero byte.
        (!self.0.is_null()).then(|| unsafe { core::ffi::CStr::from_ptr(self.0.cast()) }.to_bytes())
    }
}

/// Where the caller wants one value.
pub(crate) struct Out<T>(*mut T);

impl<T> Argument for Out<T> {
    type First = *mut T;
    type Second = ();

    unsafe fn received(first: *mut T, (): ()) -> Self {
        Self(first)
    }
}

impl<T: Copy> Out<T> {
    /// Refuses NULL. For functions that change something before they write.
    pub(crate) fn check(&self) -> Result<()> {
        if self.0.is_null() { Err(null()) } else { Ok(()) }
    }

    /// Writes the value that `make` returns, which runs only if there is a place for it.
    pub(crate) fn fill(&self, make: impl FnOnce() -> Result<T>) -> Result<()> {
        self.check()?;
        let value = make()?;
        // SAFETY: as `Argument::received`; it need not be aligned.
        unsafe { self.0.write_unaligned(value) };
        Ok(())
    }
}

/// Bytes that the caller has.
pub(crate) struct Bytes(*const u8, CK_ULONG);

impl Argument for Bytes {
    type First = *mut u8;
    type Second = CK_ULONG;

    unsafe fn received(first: *mut u8, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl Bytes {
    /// The bytes; NULL is the same as none.
    pub(crate) fn read(&self) -> Result<&[u8]> {
        Ok(self.optional()?.unwrap_or_default())
    }

    /// The bytes, or `None` for NULL.
    pub(crate) fn optional(&self) -> Result<Option<&[u8]>> {
        let length = plausible(self.1)?;
        match (self.0.is_null(), length) {
            (true, 0) => Ok(None),
            (true, _) => Err(null()),
            // SAFETY: as `Argument::received`. Nothing is written while the function uses it.
            (false, _) => Ok(Some(unsafe { core::slice::from_raw_parts(self.0, length) })),
        }
    }
}

/// Room for elements, whose number the caller does not ask for here.
pub(crate) struct Space<T>(*mut T, CK_ULONG);

impl<T> Argument for Space<T> {
    type First = *mut T;
    type Second = CK_ULONG;

    unsafe fn received(first: *mut T, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl<T: Copy> Space<T> {
    /// How many elements fit.
    pub(crate) fn len(&self) -> Result<usize> {
        let length = plausible(self.1)?;
        if length > 0 && self.0.is_null() { Err(null()) } else { Ok(length) }
    }

    /// Writes elements, beginning after the first `at`.
    pub(crate) fn write(&self, at: usize, elements: &[T]) -> Result<()> {
        if at.checked_add(elements.len()).is_none_or(|end| self.len().is_ok_and(|len| end > len)) {
            return Err(overrun());
        }
        // SAFETY: the elements fit, as was just compared.
        unsafe { copy(elements, self.0.wrapping_add(at)) };
        Ok(())
    }
}

/// Room for elements. The caller learns how many there are, and first may ask how many will be.
pub(crate) struct Buffer<T>(*mut T, *mut CK_ULONG);

impl<T> Argument for Buffer<T> {
    type First = *mut T;
    type Second = *mut CK_ULONG;

    unsafe fn received(first: *mut T, second: *mut CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl<T: Copy> Buffer<T> {
    /// Writes elements that can be counted at no cost.
    pub(crate) fn list(&self, elements: &[T]) -> Result<()> {
        match self.room()? {
            Some(room) if room >= elements.len() => {
                // SAFETY: the elements fit, as was just compared.
                unsafe { copy(elements, self.0) };
                self.say(elements.len());
                Ok(())
            }
            _ => self.needs(elements.len()),
        }
    }

    fn room(&self) -> Result<Room> {
        if self.1.is_null() {
            return Err(null());
        }
        if self.0.is_null() {
            return Ok(None);
        }
        // SAFETY: as `Argument::received`.
        let room = unsafe { self.1.read_unaligned() };
        Ok(Some(usize::try_from(room).unwrap_or(usize::MAX)))
    }

    /// Says how much room is needed. This is an error only if the caller has offered too little.
    fn needs(&self, length: usize) -> Result<()> {
        self.say(length);
        if self.0.is_null() {
            return Ok(());
        }
        let reason = format!("the caller's buffer is too small for {length} elements");
        Err(Fault::new(CKR_BUFFER_TOO_SMALL, reason))
    }

    fn say(&self, length: usize) {
        // SAFETY: as `Argument::received`; `room` has refused NULL.
        unsafe { self.1.write_unaligned(length as CK_ULONG) };
    }
}

impl Buffer<u8> {
    /// Writes the bytes that `make` returns. Returns whether the caller has them now, and not only
    /// their length.
    pub(crate) fn fill(&self, make: impl FnOnce(Room) -> Result<Output>) -> Result<bool> {
        let room = self.room()?;
        match make(room)? {
            Output::Needs(length) => self.needs(length).map(|()| false),
            Output::Bytes(bytes) if bytes.len() <= room.unwrap_or(0) => {
                // They may be a plaintext.
                let bytes = Zeroizing::new(bytes);
                // SAFETY: the bytes fit, as was just compared.
                unsafe { copy(&bytes, self.0) };
                self.say(bytes.len());
                Ok(true)
            }
            Output::Bytes(_) => Err(overrun()),
        }
    }
}

/// Copies elements to a place that need not be aligned.
///
/// # Safety
///
/// There is room for them.
unsafe fn copy<T: Copy>(elements: &[T], to: *mut T) {
    if !elements.is_empty() {
        let from = elements.as_ptr().cast::<u8>();
        // SAFETY: there is room, and what this library has made is not in the caller's memory.
        unsafe { from.copy_to_nonoverlapping(to.cast(), size_of_val(elements)) };
    }
}

/// Refuses lengths that can't be true.
fn plausible(length: CK_ULONG) -> Result<usize> {
    usize::try_from(length)
        .ok()
        .filter(|length| *length <= LONGEST)
        .ok_or_else(|| Fault::arguments("a length is absurd"))
}

fn null() -> Fault {
    Fault::arguments("a pointer is NULL")
}

fn not_text() -> Fault {
    Fault::arguments("a string is not valid UTF-8")
}

fn overrun() -> Fault {
    Fault::new(CKR_GENERAL_ERROR, "a result is longer than the caller's buffer")
}
