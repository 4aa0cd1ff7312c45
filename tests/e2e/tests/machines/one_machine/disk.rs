//! A file system for a machine's `state-dir` that can become read-only or hang.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use hsm_hosts::Machine;

const MOUNT: &str = "mount -o loop,errors=remount-ro disk state && chmod 700 state";

/// An ext4 file system in a file. It is unmounted with the machine's namespaces.
pub(super) struct Disk<'a>(&'a Machine);

impl<'a> Disk<'a> {
    pub(super) fn create(machine: &'a Machine) -> Self {
        run(machine, &format!("mkfs.ext4 -q disk 8G && mkdir state && {MOUNT}"));
        Self(machine)
    }

    /// Reports an error to the file system, which then refuses all writes.
    pub(super) fn make_read_only(&self) {
        let device = "$(basename $(findmnt --noheadings --output SOURCE state))";
        run(self.0, &format!("echo test >/sys/fs/ext4/{device}/trigger_fs_error"));
        run(self.0, "! touch state/written");
    }

    /// Checks the file system and mounts it again. No program may be using it.
    pub(super) fn repair(&self) {
        run(self.0, &format!("umount state && (e2fsck -p disk; test $? -le 1) && {MOUNT}"));
    }

    /// Makes all writes block until the result is dropped.
    pub(super) fn freeze(&self) -> Frozen {
        // Blocked processes can't be killed, so the thaw must happen even if this one is killed.
        let init_pid = self.0.namespaces().init_pid();
        let path = format!("/proc/{init_pid}/root{}", self.0.path("state").display());
        let script = "exec 3<\"$0\"; read -r _; fsfreeze --unfreeze /dev/fd/3";
        let mut thaw = Command::new("sh");
        thaw.args(["-c", script, &path]).stdin(Stdio::piped()).process_group(0);
        let frozen = Frozen(thaw.spawn().unwrap());
        run(self.0, "fsfreeze --freeze state");
        frozen
    }
}

/// A process that thaws the file system when its standard input closes.
pub(super) struct Frozen(Child);

impl Drop for Frozen {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}

/// Runs a command line whose relative paths lead through the machine's own mounts.
#[track_caller]
pub(super) fn run(machine: &Machine, line: &str) {
    // `Host::run` starts in a directory that was opened outside the machine's namespaces.
    machine.run(&format!("cd '{}' && {line}", machine.path("").display()));
}
