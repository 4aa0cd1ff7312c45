//! Runs processes with their own directories, users and network, in namespaces of the kernel.
//! Machines and containers are made of these.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::program::{Finished, Program, run};
use crate::wait;

/// Time limit for a command in them, in seconds.
const TIMEOUT: &str = "120";

const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Whether this process may create namespaces, as root may outside of most containers.
pub fn can_create() -> bool {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--net", "sh", "-c", "mount --make-rprivate /"]);
    command.output().is_ok_and(|output| output.status.success())
}

/// Namespaces whose first process is a program of the test. Dropping this ends all processes in
/// them.
#[derive(Debug)]
pub struct Namespaces {
    program: Program,
    first: i32,
    /// Input of the first process, if that is a shell.
    shell: Option<ChildStdin>,
}

impl Namespaces {
    /// Starts `command` as the first process of new namespaces. `flags` are those of `unshare`.
    ///
    /// # Panics
    ///
    /// If they can't be made.
    pub fn start(flags: &[&str], command: &[&str]) -> Self {
        Self::unshare(Command::new("unshare"), flags, command, Stdio::null())
    }

    /// Like [`Self::start`], with a shell that runs the lines of [`Self::send_line`] as PID 1. The
    /// shell exits when this process exits or is killed, and takes its descendants with it.
    ///
    /// # Panics
    ///
    /// As [`Self::start`].
    pub fn with_shell(flags: &[&str]) -> Self {
        let mut unshare = Command::new("unshare");
        // It complains of its own signal mask when it is ended.
        unshare.stderr(Stdio::null());
        Self::unshare(unshare, flags, &["sh"], Stdio::piped())
    }

    /// The same in the network of `others`.
    ///
    /// # Panics
    ///
    /// As [`Self::start`].
    pub fn start_within(others: &Self, flags: &[&str], command: &[&str]) -> Self {
        let mut unshare = Command::new("nsenter");
        unshare.args(["--net", "--target", &others.first.to_string(), "unshare"]);
        Self::unshare(unshare, flags, command, Stdio::null())
    }

    fn unshare(mut unshare: Command, flags: &[&str], command: &[&str], input: Stdio) -> Self {
        unshare
            .args(["--pid", "--fork", "--kill-child", "--mount", "--mount-proc"])
            .args(flags)
            .args(command);
        let mut program = Program::start(unshare.stdin(input));
        let parent = program.pid().as_raw_pid();
        let children = format!("/proc/{parent}/task/{parent}/children");
        let first = wait::until("the first process starts", Duration::from_secs(60), || {
            let ended = program.child().try_wait().expect("own child");
            assert!(ended.is_none(), "{command:?} ended: {ended:?}");
            std::fs::read_to_string(&children).ok()?.split_whitespace().next()?.parse().ok()
        });
        let shell = program.child().stdin.take();
        Self { program, first, shell }
    }

    /// Has the [shell](Self::with_shell) run a line. Does not wait for it.
    ///
    /// # Panics
    ///
    /// If the first process is no shell, or has ended.
    #[track_caller]
    pub fn send_line(&self, line: &str) {
        let mut shell = self.shell.as_ref().expect("a shell");
        shell.write_all(format!("{line}\n").as_bytes()).expect("a shell that runs");
    }

    /// Process id of the first process, as seen from this process.
    pub const fn init_pid(&self) -> i32 {
        self.first
    }

    /// The process that `unshare` has become.
    pub const fn program(&mut self) -> &mut Program {
        &mut self.program
    }

    /// A command that runs in the namespaces as root, without this process's environment.
    pub fn command(&self, folder: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command.args([
            "-s",
            "KILL",
            TIMEOUT,
            "nsenter",
            "--all",
            "--target",
            &self.first.to_string(),
        ]);
        command.arg(format!("--wd={}", folder.display()));
        command.args(["env", "-i", PATH, "HOME=/root", "TERM=dumb"]).args(arguments);
        command
    }

    /// Runs a program of this process's namespaces in their network only, to its end.
    ///
    /// # Panics
    ///
    /// If it fails.
    #[track_caller]
    pub fn in_network(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.first.to_string()]).args(arguments);
        run(&mut command).success()
    }

    /// Runs a line of shell commands at a terminal, and types `password` at each question.
    ///
    /// # Panics
    ///
    /// If the terminal fails.
    pub fn type_line(&self, folder: &Path, line: &str, password: &str) -> Finished {
        self.type_line_with(&[], folder, line, password)
    }

    /// The same through a program that drops privileges and changes the environment.
    ///
    /// # Panics
    ///
    /// As [`Self::type_line`].
    pub fn type_line_with(
        &self,
        by: &[String],
        folder: &Path,
        line: &str,
        password: &str,
    ) -> Finished {
        self.converse(by, folder, line, |_question| Some(password))
    }

    /// The same with any answers. `answer` gets the screen since the last answer, and returns
    /// `None` if that is no question yet.
    ///
    /// # Panics
    ///
    /// As [`Self::type_line`].
    pub fn converse<'a>(
        &self,
        by: &[String],
        folder: &Path,
        line: &str,
        mut answer: impl FnMut(&str) -> Option<&'a str>,
    ) -> Finished {
        // A user's terminal stays open. This one closes after the line, and would end a program
        // that the line put into the background before it has left the terminal's session.
        let line = &format!("trap '' HUP\n{line}");
        let terminal = ["script", "--quiet", "--return", "--command", line, "/dev/null"];
        let words: Vec<_> = by.iter().map(String::as_str).chain(terminal).collect();
        let mut command = self.command(folder, &words);
        let mut terminal = Program::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut keyboard = terminal.child().stdin.take().expect("piped");
        let mut screen = terminal.child().stdout.take().expect("piped");
        let (mut text, mut answered) = (String::new(), 0);
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = screen.read(&mut buffer) {
            text.push_str(&String::from_utf8_lossy(&buffer[..length]));
            // After a question the cursor stays on its line. systemd's end with a hint.
            if [": ", "(press TAB for no echo) "].iter().any(|end| text[answered..].ends_with(end))
                && let Some(answer) = answer(&text[answered..])
            {
                answered = text.len();
                let _ended = writeln!(keyboard, "{answer}");
            }
        }
        let code = terminal.wait(Duration::from_secs(60));
        Finished { code, stdout: text.replace('\r', ""), stderr: String::new() }
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The kernel then ends all other processes in them.
        let ended = Pid::from_raw(self.first).map(|first| kill_process(first, Signal::KILL));
        if let Some(Ok(())) = ended {
            let end = Instant::now() + Duration::from_secs(10);
            while wait::is_running(self.first) && Instant::now() < end {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }
}
