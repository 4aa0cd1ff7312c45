//! Detects language bindings that can't return a generated AES-GCM IV to their program.
//!
//! They pass a private copy of the IV or an immutable value. Nothing in the call distinguishes them
//! from a C program that follows CloudHSM's convention, so the library looks at the shared objects
//! in the process.

#![allow(unsafe_code, reason = "calls dl_iterate_phdr")]

use core::ffi::{CStr, c_int, c_void};
use core::sync::atomic::{AtomicUsize, Ordering};

/// The name of each binding, and a substring of the path of its shared object.
const BINDINGS: [(&str, &str); 3] = [
    ("PyKCS11", "PyKCS11/_LowLevel."),
    ("python-pkcs11", "pkcs11/_pkcs11."),
    ("Java's SunPKCS11", "/libj2pkcs11."),
];

const UNKNOWN: usize = usize::MAX;

/// One plus an index into [`BINDINGS`], zero for none, or [`UNKNOWN`]. It is cached because the
/// search takes a lock of the loader, which a concurrent fork would leave locked in the child.
static FOUND: AtomicUsize = AtomicUsize::new(UNKNOWN);

/// Returns the name of a loaded binding that would lose a generated IV, if there is one.
pub(crate) fn binding_that_loses_iv() -> Option<&'static str> {
    let mut found = FOUND.load(Ordering::Relaxed);
    if found == UNKNOWN {
        // SAFETY: `visit` ignores the data pointer, and does not unwind.
        let result = unsafe { libc::dl_iterate_phdr(Some(visit), core::ptr::null_mut()) };
        found = usize::try_from(result).unwrap_or(0);
        FOUND.store(found, Ordering::Relaxed);
    }
    BINDINGS.get(found.checked_sub(1)?).map(|(name, _)| *name)
}

/// Clears the cache. A binding that is loaded later calls `C_Initialize`, which calls this.
pub(crate) fn clear_cache() {
    FOUND.store(UNKNOWN, Ordering::Relaxed);
}

/// Returns the value for [`FOUND`]. A value other than zero stops the search.
unsafe extern "C" fn visit(object: *mut libc::dl_phdr_info, _: usize, _: *mut c_void) -> c_int {
    // SAFETY: the loader passes a valid structure, whose name is NULL or a C string.
    let path = unsafe {
        let name = (*object).dlpi_name;
        if name.is_null() {
            return 0;
        }
        CStr::from_ptr(name).to_string_lossy()
    };
    (1..).zip(BINDINGS).find(|(_, (_, part))| path.contains(part)).map_or(0, |(number, _)| number)
}
