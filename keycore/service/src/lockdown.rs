//! Protection for a process that holds secrets.
//!
//! The engine's replicas go further, and also lock their memory: see `keycore_secmem::lockdown`.

use std::io;

use libc::c_long;
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};

/// System calls that no sandboxed program needs, but injected code would. The seccomp filters of
/// the engine and of `hsm-store-link` kill a process that makes one.
pub const FORBIDDEN_SYSCALLS: &[c_long] = &[
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_listen,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    libc::SYS_memfd_create,
    libc::SYS_setuid,
    libc::SYS_setgid,
    libc::SYS_setresuid,
    libc::SYS_setresgid,
    libc::SYS_capset,
    libc::SYS_mount,
    libc::SYS_pivot_root,
    libc::SYS_chroot,
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_bpf,
    libc::SYS_io_uring_setup,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_keyctl,
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_kexec_load,
];

/// Disables core dumps, and denies other processes of the same user access to this process's
/// memory (`PR_SET_DUMPABLE` 0, `RLIMIT_CORE` 0).
///
/// Call it before reading a secret, and again after changing the user id, which resets
/// `PR_SET_DUMPABLE`.
///
/// # Errors
///
/// If the kernel refuses either measure. The other is still applied.
#[expect(clippy::disallowed_methods, reason = "the one place that sets the flag")]
pub fn protect_memory() -> io::Result<()> {
    let core_limit = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable).and(core_limit)?)
}
