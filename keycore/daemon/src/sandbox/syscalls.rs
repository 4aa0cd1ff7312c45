//! Seccomp: the system calls that a replica may make.
//!
//! There are several filters, and the strictest action wins. A system call that the engine never
//! makes but an exploit would need kills the process: the kernel logs it (`audit: type=1326`), and
//! the supervisor starts a new process. Every other unlisted call fails with `EPERM`, so that a C
//! library that tries a newer call first falls back to the older one.

use std::collections::BTreeMap;

use keycore_service::lockdown::FORBIDDEN_SYSCALLS;
use libc::c_long;
use rustix::thread::SecureComputingMode;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, TargetArch,
};

use super::ConfineError;

/// The calls of a replica while it serves.
const ALLOWED_SYSCALLS: &[c_long] = &[
    // Connections. Not `socket`, `bind`, `listen` or `connect`: all listening sockets are open.
    libc::SYS_accept4,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_shutdown,
    libc::SYS_getsockname,
    libc::SYS_getpeername,
    libc::SYS_getsockopt,
    libc::SYS_setsockopt,
    libc::SYS_close,
    libc::SYS_fcntl,
    libc::SYS_ioctl,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_ppoll,
    // The store and the log: SQLite, with its locks and its shared memory.
    libc::SYS_openat,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_lseek,
    libc::SYS_fstat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_statfs,
    libc::SYS_fstatfs,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_getdents64,
    libc::SYS_readlinkat,
    libc::SYS_getcwd,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_flock,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    libc::SYS_fchown,
    libc::SYS_mkdirat,
    libc::SYS_linkat,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_unlinkat,
    libc::SYS_utimensat,
    // Memory.
    libc::SYS_mmap,
    libc::SYS_munmap,
    libc::SYS_mremap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_mlock,
    libc::SYS_mlock2,
    libc::SYS_munlock,
    libc::SYS_brk,
    libc::SYS_getrandom,
    // Threads and time.
    libc::SYS_futex,
    libc::SYS_set_robust_list,
    libc::SYS_rseq,
    libc::SYS_sched_yield,
    libc::SYS_sched_getaffinity,
    libc::SYS_nanosleep,
    libc::SYS_clock_nanosleep,
    libc::SYS_clock_gettime,
    libc::SYS_clock_getres,
    libc::SYS_gettimeofday,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_restart_syscall,
    libc::SYS_tgkill,
    libc::SYS_exit,
    libc::SYS_exit_group,
    // Information about the process itself.
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_getppid,
    libc::SYS_getuid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getegid,
    libc::SYS_getrusage,
    libc::SYS_sysinfo,
    libc::SYS_uname,
];

/// Older forms of the same calls, which this architecture still has.
#[cfg(target_arch = "x86_64")]
const LEGACY_SYSCALLS: &[c_long] = &[
    libc::SYS_access,
    libc::SYS_chmod,
    libc::SYS_epoll_wait,
    libc::SYS_link,
    libc::SYS_lstat,
    libc::SYS_mkdir,
    libc::SYS_open,
    libc::SYS_poll,
    libc::SYS_readlink,
    libc::SYS_rename,
    libc::SYS_rmdir,
    libc::SYS_stat,
    libc::SYS_time,
    libc::SYS_unlink,
];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_SYSCALLS: &[c_long] = &[];

/// Calls that kill a replica, in addition to [`FORBIDDEN_SYSCALLS`].
const FORBIDDEN_SOCKET_CALLS: &[c_long] = &[libc::SYS_socket, libc::SYS_connect, libc::SYS_bind];

/// The `errno` of calls that are not in the list.
const NOT_PERMITTED: u32 = libc::EPERM.unsigned_abs();
/// The `errno` of `clone3`, whose flags no filter can read: the C library then uses `clone`.
const NOT_IMPLEMENTED: u32 = libc::ENOSYS.unsigned_abs();

/// Whether the kernel supports filters.
pub(super) fn is_supported() -> Result<(), ConfineError> {
    rustix::thread::secure_computing_mode().map(drop).map_err(|_| ConfineError::Unsupported)
}

/// Applies the filters to all threads of this process.
pub(super) fn confine() -> Result<(), ConfineError> {
    for filter in [forbidden()?, clone3()?, allowed()?] {
        seccompiler::apply_filter_all_threads(&filter)?;
    }
    match rustix::thread::secure_computing_mode() {
        Ok(SecureComputingMode::Filter) => Ok(()),
        _ => Err(ConfineError::Unsupported),
    }
}

fn forbidden() -> Result<BpfProgram, BackendError> {
    let rules = FORBIDDEN_SYSCALLS
        .iter()
        .chain(FORBIDDEN_SOCKET_CALLS)
        .map(|&call| (call, Vec::new()))
        .collect();
    program(rules, SeccompAction::Allow, SeccompAction::KillProcess)
}

fn clone3() -> Result<BpfProgram, BackendError> {
    let rules = [(libc::SYS_clone3, Vec::new())].into();
    program(rules, SeccompAction::Allow, SeccompAction::Errno(NOT_IMPLEMENTED))
}

fn allowed() -> Result<BpfProgram, BackendError> {
    let rule_for_argument = |argument, operator, value| {
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?;
        SeccompRule::new(vec![condition])
    };
    let name = u64::from(libc::PR_SET_NAME.unsigned_abs());
    let mode = u64::from(libc::PR_GET_SECCOMP.unsigned_abs());
    let thread = u64::from(libc::CLONE_THREAD.unsigned_abs());
    let mut rules: BTreeMap<_, _> =
        ALLOWED_SYSCALLS.iter().chain(LEGACY_SYSCALLS).map(|&call| (call, Vec::new())).collect();
    rules.insert(
        libc::SYS_prctl,
        vec![
            rule_for_argument(0, SeccompCmpOp::Eq, name)?,
            rule_for_argument(0, SeccompCmpOp::Eq, mode)?,
        ],
    );
    // Threads only, no processes.
    rules.insert(
        libc::SYS_clone,
        vec![rule_for_argument(0, SeccompCmpOp::MaskedEq(thread), thread)?],
    );
    // `clone3` has its own filter. It must be allowed here, because the stricter action wins.
    rules.insert(libc::SYS_clone3, Vec::new());
    rules.extend(
        FORBIDDEN_SYSCALLS.iter().chain(FORBIDDEN_SOCKET_CALLS).map(|&call| (call, Vec::new())),
    );
    program(rules, SeccompAction::Errno(NOT_PERMITTED), SeccompAction::Allow)
}

fn program(
    rules: BTreeMap<c_long, Vec<SeccompRule>>,
    default_action: SeccompAction,
    action: SeccompAction,
) -> Result<BpfProgram, BackendError> {
    let architecture = TargetArch::try_from(std::env::consts::ARCH)?;
    BpfProgram::try_from(SeccompFilter::new(rules, default_action, action, architecture)?)
}
