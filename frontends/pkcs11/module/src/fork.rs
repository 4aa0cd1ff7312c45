//! Fork handlers, which keep the library's state consistent in child processes.

#![allow(unsafe_code, reason = "calls pthread_atfork and close")]

use std::sync::atomic::{AtomicBool, Ordering};

use cryptoki_sys::CKR_HOST_MEMORY;
use hsm_pkcs11_core::{Fault, Result};

use crate::MODULE;

/// Registers the fork handlers, once per process.
pub(crate) fn register_handlers() -> Result<()> {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if IS_REGISTERED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    // SAFETY: the handlers stay valid, because the library is never unloaded. In the child they
    // only close descriptors and release a lock that the same thread acquired.
    let status = unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) };
    if status != 0 {
        IS_REGISTERED.store(false, Ordering::Relaxed);
        return Err(Fault::new(CKR_HOST_MEMORY, "out of memory while registering fork handlers"));
    }
    Ok(())
}

extern "C" fn prepare() {
    MODULE.before_fork();
}

extern "C" fn in_parent() {
    MODULE.after_fork(false);
}

extern "C" fn in_child() {
    for descriptor in MODULE.take_inherited_descriptors() {
        // SAFETY: nothing in this process will use or close the descriptor. Its owner is on the
        // stack of another thread of the parent, or is never dropped.
        unsafe { libc::close(descriptor) };
    }
    MODULE.after_fork(true);
}
