//! Thread priorities. Raising a priority requires a privilege, so a thread lowers its own only if
//! it never needs it back.

/// Against one busy thread of normal priority, this leaves a tenth of a CPU. A value of 15 does not
/// speed up handshakes during a flood of RSA-4096 requests.
pub(crate) const NICE: i32 = 10;

/// Lowers the priority of the calling thread, and of threads that it starts, by [`NICE`].
///
/// This applies within one scheduling group (sched(7), "The autogroup feature"). Each systemd
/// service and each container is its own group, so there an engine yields only to other engines,
/// not to a proxy.
pub(crate) fn lower() {
    if let Err(error) = rustix::process::nice(NICE) {
        tracing::warn!("can't lower a thread's priority: {error}");
    }
}
