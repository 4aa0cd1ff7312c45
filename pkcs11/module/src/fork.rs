//! Keeps the tables whole in forked processes.

#![allow(unsafe_code, reason = "the C library calls functions around a fork")]

use std::sync::atomic::{AtomicBool, Ordering};

use cryptoki_sys::CKR_HOST_MEMORY;
use hsm_pkcs11_core::{Fault, Result};

use crate::MODULE;

/// Makes every later fork of this process wait until the tables are whole.
pub(crate) fn guard() -> Result<()> {
    static IS_GUARDED: AtomicBool = AtomicBool::new(false);
    if IS_GUARDED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    // SAFETY: the functions stay where they are, because the library is never unloaded. In the
    // child they only release a lock that the same thread has taken.
    let refused = unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
    if refused != 0 {
        IS_GUARDED.store(false, Ordering::Relaxed);
        return Err(Fault::new(CKR_HOST_MEMORY, "out of memory while registering fork handlers"));
    }
    Ok(())
}

extern "C" fn before() {
    MODULE.before_fork();
}

extern "C" fn in_parent() {
    MODULE.after_fork(false);
}

extern "C" fn in_child() {
    for descriptor in MODULE.take_inherited_descriptors() {
        // SAFETY: nothing in this process owns it. What did is on the stacks of the parent's other
        // threads, or is never dropped.
        unsafe { libc::close(descriptor) };
    }
    MODULE.after_fork(true);
}
