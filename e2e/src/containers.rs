//! Containers without a container engine: a process in namespaces that sees nothing but an image,
//! read-only, and its mounts. It has no capabilities, and can gain none.

mod compose;
mod image;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::namespaces::Namespaces;
use crate::{Finished, Program, run, wait};
pub use compose::Project;
pub use image::unpack;

/// Makes `root/` of the image in `$1`. Mount points go to a layer above it.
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

/// Notes the shell's process ids: the test's first, then that in each namespace below.
const NOTE_PIDS: &str = r#"
while read -r field pids; do [ "$field" != NSpid: ] || echo $pids >pids; done </proc/self/status
"#;

/// A container. It ends when it is dropped, or with the namespaces that it was started in.
#[derive(Debug)]
pub struct Container {
    program: Program,
    pid: i32,
    /// The first process of the namespaces that it was started in.
    outer: i32,
    folder: PathBuf,
}

impl Container {
    /// Starts it in the network of `outer`. `folder` gets its `log`, and the script `enter`, which
    /// runs a command in it when called in `outer`: as the user in `$AS`, or else as its own.
    ///
    /// # Panics
    ///
    /// If a mount fails.
    pub fn start(outer: &Namespaces, specification: &Specification, folder: &Path) -> Self {
        fs::create_dir_all(folder).expect("an own directory");
        let _was_not_there = fs::remove_file(folder.join("pids"));
        let log = File::options().create(true).append(true).open(folder.join("log"));
        let log = log.expect("an own directory");
        let mut command = Command::new("nsenter");
        command.args(["--net", "--uts", "--pid", "--target", &outer.init_pid().to_string()]);
        command.args(["unshare", "--mount", "--ipc"]);
        if specification.has_own_processes {
            command.args(["--pid", "--fork"]);
        }
        if !specification.has_network {
            command.arg("--net");
        }
        command.args(["sh", "-euc", &specification.script(folder), "sh"]).arg(&specification.image);
        command.args(&specification.command).current_dir(folder).env_remove("AS");
        command.stdin(Stdio::null()).stderr(log.try_clone().expect("a file")).stdout(log);
        let mut program = Program::start(&mut command);
        let read = |name| fs::read_to_string(folder.join(name)).unwrap_or_default();
        let pids = wait::until("the container starts", wait::DEFAULT_TIMEOUT, || {
            let ended = program.child().try_wait().expect("own child");
            let pids = Some(read("pids")).filter(|pids| pids.ends_with('\n'));
            assert!(pids.is_some() || ended.is_none(), "{}", read("log"));
            pids
        });
        let pids: Vec<i32> = pids.split_whitespace().flat_map(str::parse).collect();
        let enter = format!("exec nsenter -a -t {} {}\n", pids[1], specification.confine(folder));
        fs::write(folder.join("enter"), enter).expect("an own directory");
        Self { program, pid: pids[0], outer: outer.init_pid(), folder: folder.to_owned() }
    }

    /// Runs a command in it, to its end.
    pub fn exec(&self, command: &[String]) -> Finished {
        let mut enter = Command::new("nsenter");
        enter.args(["--all", "--target", &self.outer.to_string(), "env", "AS=", "sh"]);
        run(enter.arg(self.folder.join("enter")).args(command))
    }

    /// Kills one of its processes, by the id that it has inside.
    ///
    /// # Panics
    ///
    /// If there is no such process.
    pub fn kill(&self, pid: &str) {
        let mut enter = Command::new("nsenter");
        enter.args(["--pid", "--target", &self.pid.to_string(), "sh", "-c", "kill -9 $0", pid]);
        run(&mut enter).success();
    }

    /// Sends its first process a signal, if that runs.
    pub fn signal(&mut self, signal: Signal) {
        if let (None, Some(pid)) = (self.exit_status(), Pid::from_raw(self.pid)) {
            let _has_just_ended = kill_process(pid, signal);
        }
    }

    /// How its first process has ended, if it has.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.program.child().try_wait().expect("own child")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _reaped = self.program.child().wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
            let last: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(12)).collect();
            eprintln!("--- {}\n{}", self.folder.display(), last.join("\n"));
        }
    }
}

/// What a container is made of.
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
    /// Files and folders from outside.
    pub mounts: Vec<Mount>,
    /// Limits by their names in `prlimit`; -1 is none.
    pub limits: BTreeMap<String, i64>,
    /// Whether its program is process 1, and sees no other container's.
    pub has_own_processes: bool,
    /// Whether it has any network.
    pub has_network: bool,
}

impl Specification {
    fn script(&self, folder: &Path) -> String {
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
        let confine = self.confine(folder);
        format!("{script}mount -o remount,bind,ro root{NOTE_PIDS}shift; exec {confine}")
    }

    /// The shell's words that run `"$@"` in the root, as the user. The three capabilities are for
    /// chroot, and end with its change of the user.
    fn confine(&self, folder: &Path) -> String {
        let variables = self.environment.iter().map(|(name, value)| format!("'{name}={value}'"));
        format!(
            "setpriv --no-new-privs --inh-caps=-all \
             --bounding-set=-all,+sys_chroot,+setuid,+setgid env -i PATH=/usr/bin HOME=/ {} \
             /usr/sbin/chroot --userspec=${{AS:-{}}} --groups= '{}/root' \"$@\"",
            variables.collect::<Vec<_>>().join(" "),
            self.user,
            folder.display(),
        )
    }
}

/// A file or folder that a container sees.
#[derive(Debug)]
pub struct Mount {
    /// Where it is outside.
    pub from: PathBuf,
    /// Where it is inside.
    pub to: PathBuf,
    /// Whether the container can't change it.
    pub is_read_only: bool,
}

impl Mount {
    /// One that the container can't change.
    pub fn read_only(from: PathBuf, to: &str) -> Self {
        Self { from, to: to.into(), is_read_only: true }
    }
}
