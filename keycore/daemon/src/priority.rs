//! Thread priorities. Raising a priority requires a privilege, so a thread lowers its own only if
//! it never needs it back.

/// Lowers the priority of the calling thread, and of threads that it starts, by `nice`. Against one
/// busy thread of normal priority, it gets a tenth of a CPU with 10.
///
/// This applies within one scheduling group (sched(7), "The autogroup feature"). Each systemd
/// service and each container is its own group, so there an engine yields only to other engines,
/// not to a proxy.
pub(crate) fn lower(nice: i32) {
    if let Err(error) = rustix::process::nice(nice) {
        tracing::warn!("a thread can't give way to others: {error}");
    }
}
