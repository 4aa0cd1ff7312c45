//! Runs containers without a container engine. A container is a process in namespaces that sees
//! only a read-only image and its mounts. It has no capabilities, and can't gain any.

mod image;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::namespaces::Namespaces;
use crate::{CommandOutput, Program, run, wait};
pub use image::unpack;

/// Mounts the image in `$1` at `root/`. Mount points are created in an overlay.
const ROOT: &str = r#"
umask 022
mkdir -p layer root
mount -t tmpfs tmpfs layer
mkdir layer/upper layer/work
mount -t overlay -o "lowerdir=$1,upperdir=layer/upper,workdir=layer/work" overlay root
bind() {
    if [ -d "$1" ]; then mkdir -p "root$2"; else install -D /dev/null "root$2"; fi
    mount --bind -o "$3" "$1" "root$2"
}
for device in null zero random urandom tty; do bind /dev/$device /dev/$device rw; done
mkdir root/proc
mount -t proc proc root/proc
"#;

/// Writes the shell's process id in each PID namespace to `pids`, the test's namespace first.
const WRITE_PIDS: &str = r#"
while read -r field pids; do [ "$field" != NSpid: ] || echo $pids >pids; done </proc/self/status
"#;

/// A running container. It is killed on drop, or with the namespaces that it was started in.
#[derive(Debug)]
pub struct Container {
    program: Program,
    pid: i32,
    /// PID 1 of the namespaces that it was started in.
    outer: i32,
    directory: PathBuf,
}

impl Container {
    /// Starts a container in the network of `outer`, and creates the files `log` and `enter` in
    /// `directory`. When called in `outer`, the script `enter` runs a command in the container, as
    /// the user in `$AS` or else as the container's user.
    ///
    /// # Panics
    ///
    /// If a mount fails.
    pub fn start(outer: &Namespaces, specification: &Specification, directory: &Path) -> Self {
        fs::create_dir_all(directory).expect("a writable directory");
        let _ = fs::remove_file(directory.join("pids"));
        let log = File::options().create(true).append(true).open(directory.join("log"));
        let log = log.expect("a writable directory");
        let mut command = Command::new("nsenter");
        command.args(["--net", "--uts", "--pid", "--target", &outer.init_pid().to_string()]);
        command.args(["unshare", "--mount", "--ipc"]);
        if specification.has_pid_namespace {
            command.args(["--pid", "--fork"]);
        }
        if !specification.has_network {
            command.arg("--net");
        }
        command
            .args(["sh", "-euc", &specification.script(directory), "sh"])
            .arg(&specification.image);
        command.args(&specification.command).current_dir(directory).env_remove("AS");
        command.stdin(Stdio::null()).stderr(log.try_clone().expect("a file")).stdout(log);
        let mut program = Program::start(&mut command);
        let read = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
        let pids = wait::until("the container starts", wait::DEFAULT_TIMEOUT, || {
            let status = program.child().try_wait().expect("a child of this process");
            let pids = Some(read("pids")).filter(|pids| pids.ends_with('\n'));
            assert!(pids.is_some() || status.is_none(), "{}", read("log"));
            pids
        });
        let pids: Vec<i32> = pids.split_whitespace().flat_map(str::parse).collect();
        let enter =
            format!("exec nsenter -a -t {} {}\n", pids[1], specification.confine(directory));
        fs::write(directory.join("enter"), enter).expect("a writable directory");
        Self { program, pid: pids[0], outer: outer.init_pid(), directory: directory.to_owned() }
    }

    /// Runs a command in the container to completion.
    pub fn exec(&self, command: &[String]) -> CommandOutput {
        let mut enter = Command::new("nsenter");
        enter.args(["--all", "--target", &self.outer.to_string(), "env", "AS=", "sh"]);
        run(enter.arg(self.directory.join("enter")).args(command))
    }

    /// Kills a process, given its id inside the container.
    ///
    /// # Panics
    ///
    /// If there is no such process.
    pub fn kill(&self, pid: &str) {
        let mut enter = Command::new("nsenter");
        enter.args(["--pid", "--target", &self.pid.to_string(), "sh", "-c", "kill -9 $0", pid]);
        run(&mut enter).success();
    }

    /// Sends a signal to the main process, if it is running.
    pub fn signal(&mut self, signal: Signal) {
        if let (None, Some(pid)) = (self.exit_status(), Pid::from_raw(self.pid)) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Returns the exit status of the main process, if it has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.program.child().try_wait().expect("a child of this process")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.program.child().wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
            let last: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(12)).collect();
            eprintln!("--- {}\n{}", self.directory.display(), last.join("\n"));
        }
    }
}

/// The image, command and settings of a container.
#[derive(Debug)]
pub struct Specification {
    /// The root of an [unpacked](unpack) image.
    pub image: PathBuf,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Variables besides `PATH` and `HOME`.
    pub environment: BTreeMap<String, String>,
    /// `uid:gid`.
    pub user: String,
    /// Bind mounts.
    pub mounts: Vec<Mount>,
    /// Resource limits by their names in `prlimit`; -1 means unlimited.
    pub limits: BTreeMap<String, i64>,
    /// Whether it has its own PID namespace.
    pub has_pid_namespace: bool,
    /// Whether it has network access.
    pub has_network: bool,
}

impl Specification {
    fn script(&self, directory: &Path) -> String {
        let mut script = ROOT.to_owned();
        for Mount { from, to, is_read_only } in &self.mounts {
            let access = if *is_read_only { "ro" } else { "rw" };
            _ = writeln!(script, "bind '{}' '{}' {access}", from.display(), to.display());
        }
        for (limit, value) in &self.limits {
            let value = if *value < 0 { "unlimited".to_owned() } else { value.to_string() };
            // The user that runs this test may not be allowed to raise it.
            _ = writeln!(script, "prlimit --pid $$ --{limit}={value} || true");
        }
        let confine = self.confine(directory);
        format!("{script}mount -o remount,bind,ro root{WRITE_PIDS}shift; exec {confine}")
    }

    /// Returns the shell command that runs `"$@"` in the root as the user. chroot needs the three
    /// capabilities, and loses them when it switches to the user.
    fn confine(&self, directory: &Path) -> String {
        let variables = self.environment.iter().map(|(name, value)| format!("'{name}={value}'"));
        format!(
            "setpriv --no-new-privs --inh-caps=-all \
             --bounding-set=-all,+sys_chroot,+setuid,+setgid env -i PATH=/usr/bin HOME=/ {} \
             /usr/sbin/chroot --userspec=${{AS:-{}}} --groups= '{}/root' \"$@\"",
            variables.collect::<Vec<_>>().join(" "),
            self.user,
            directory.display(),
        )
    }
}

/// A bind mount of a file or directory.
#[derive(Debug)]
pub struct Mount {
    /// The path on the host.
    pub from: PathBuf,
    /// The path in the container.
    pub to: PathBuf,
    /// Whether the mount is read-only.
    pub is_read_only: bool,
}

impl Mount {
    /// Creates a read-only mount.
    pub fn read_only(from: PathBuf, to: &str) -> Self {
        Self { from, to: to.into(), is_read_only: true }
    }
}
