//! A replica is not dumpable, so other processes of the same user can't inspect it.
//!
//! Each test and the programs that it starts run without capabilities. Otherwise `CAP_SYS_PTRACE`
//! would give root access. A process without capabilities also can't read one that has some,
//! whether that is dumpable or not.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, RawPid, Signal, kill_process, pidfd_getfd, pidfd_open,
};
use rustix::thread::{
    CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities,
};

use crate::fixture::Daemon;

/// A way to read something from the process with this id.
type Attack = fn(u32) -> io::Result<()>;

const ATTACKS: &[(&str, Attack)] = &[
    ("read its memory", |pid| {
        // Reads the beginning of the program's memory, as a debugger would.
        let maps = fs::read_to_string(proc_file(pid, "maps"))?;
        let start = maps.split('-').next().and_then(|start| u64::from_str_radix(start, 16).ok());
        File::open(proc_file(pid, "mem"))?.read_exact_at(&mut [0; 16], start.unwrap())
    }),
    ("open its memory, for writing", |pid| {
        File::options().write(true).open(proc_file(pid, "mem")).map(drop)
    }),
    ("read its environment", |pid| fs::read(proc_file(pid, "environ")).map(drop)),
    ("see which files it has open", |pid| fs::read_link(proc_file(pid, "fd/0")).map(drop)),
    ("take a descriptor of it", |pid| {
        let process = pidfd_open(as_pid(pid), PidfdFlags::empty())?;
        Ok(pidfd_getfd(process, 0, PidfdGetfdFlags::empty()).map(drop)?)
    }),
    ("trace it", trace),
];

#[test]
#[ignore = "needs ptrace, strace"]
fn no_process_of_the_same_user_reads_a_replica() {
    without_capabilities(|| {
        // The same attempts succeed on a process of this user that does not protect itself.
        let mut unprotected = Command::new("sleep").arg("60").stdin(Stdio::null()).spawn().unwrap();
        let outcomes: Vec<_> =
            ATTACKS.iter().map(|(name, attack)| (name, attack(unprotected.id()))).collect();
        kill(&mut unprotected);
        for (name, outcome) in outcomes {
            outcome.expect(name);
        }

        let daemon = Daemon::start("replicas = 1");
        let replica = daemon.await_replica(0, None);
        for (name, attack) in ATTACKS {
            let kind = attack(replica).expect_err(name).kind();
            assert_eq!(kind, io::ErrorKind::PermissionDenied, "{name}");
        }
        assert_eq!(daemon.await_replica(0, None), replica, "the replica keeps running");
    });
}

fn without_capabilities(test: fn()) {
    let run = move || {
        // Programs started by root would get the capabilities back. Those of other users have none.
        for (_, capability) in CapabilitySet::all().iter_names() {
            let _requires_root = remove_capability_from_bounding_set(capability);
        }
        let status = fs::read_to_string("/proc/thread-self/status").unwrap();
        let root = rustix::process::geteuid().is_root();
        assert!(!root || status.contains("CapBnd:\t0000000000000000\n"), "{status}");
        let none = CapabilitySet::empty();
        set_capabilities(
            None,
            CapabilitySets { effective: none, permitted: none, inheritable: none },
        )
        .unwrap();
        test();
    };
    if let Err(panic) = std::thread::spawn(run).join() {
        std::panic::resume_unwind(panic);
    }
}

fn proc_file(pid: u32, name: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/{name}"))
}

fn as_pid(pid: u32) -> Pid {
    Pid::from_raw(RawPid::try_from(pid).unwrap()).unwrap()
}

/// Uses strace, which begins with PTRACE_SEIZE like gcore and gdb.
fn trace(pid: u32) -> io::Result<()> {
    let mut strace = Command::new("strace")
        .args(["-qq", "-o", "/dev/null", "-p", &pid.to_string()])
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let traced = format!("TracerPid:\t{}\n", strace.id());
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        if fs::read_to_string(proc_file(pid, "status"))?.contains(&traced) {
            kill(&mut strace);
            return Ok(());
        }
        if strace.try_wait()?.is_some() {
            let output = io::read_to_string(strace.stderr.take().unwrap())?;
            let kind = match output.contains("Operation not permitted") {
                true => io::ErrorKind::PermissionDenied,
                false => io::ErrorKind::Other,
            };
            return Err(io::Error::new(kind, output));
        }
        assert!(Instant::now() < deadline, "strace neither traces nor ends");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn kill(child: &mut Child) {
    kill_process(Pid::from_child(child), Signal::KILL).unwrap();
    child.wait().unwrap();
}
