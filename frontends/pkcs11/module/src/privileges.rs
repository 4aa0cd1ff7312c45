//! Detects whether this process is more privileged than its caller.

#![allow(unsafe_code, reason = "calls getauxval")]

/// Whether the process gained privileges at exec, through set-uid or file capabilities. If so, its
/// environment is untrusted; see secure_getenv(3).
pub(crate) fn is_elevated() -> bool {
    // SAFETY: getauxval has no preconditions.
    unsafe { libc::getauxval(libc::AT_SECURE) != 0 }
}
