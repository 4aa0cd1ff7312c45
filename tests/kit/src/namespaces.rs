//! Runs processes in their own Linux namespaces. Simulated hosts and containers are built on this.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::program::{CommandOutput, Program, run};
use crate::wait;

/// Timeout of a command in the namespaces, in seconds.
const TIMEOUT: &str = "120";

const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns whether this process can create namespaces. Root can, except in most containers.
pub fn can_create() -> bool {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--net", "sh", "-c", "mount --make-rprivate /"]);
    command.output().is_ok_and(|output| output.status.success())
}

/// A set of namespaces whose PID 1 is a program of the test. Dropping this kills all processes in
/// them.
#[derive(Debug)]
pub struct Namespaces {
    program: Program,
    init_pid: i32,
    /// Standard input of PID 1, if that is a shell.
    shell: Option<ChildStdin>,
}

impl Namespaces {
    /// Starts `command` as PID 1 of new namespaces. `flags` are passed to `unshare`.
    ///
    /// # Panics
    ///
    /// If they can't be created.
    pub fn start(flags: &[&str], command: &[&str]) -> Self {
        Self::unshare(Command::new("unshare"), flags, command, Stdio::null())
    }

    /// Like [`Self::start`], with a shell that runs the lines of [`Self::send_line`] as PID 1. The
    /// shell exits when this process exits or is killed, and the kernel then kills its descendants.
    ///
    /// # Panics
    ///
    /// As [`Self::start`].
    pub fn with_shell(flags: &[&str]) -> Self {
        let mut unshare = Command::new("unshare");
        // When it is killed, unshare prints an error about its own signal mask.
        unshare.stderr(Stdio::null());
        Self::unshare(unshare, flags, &["sh"], Stdio::piped())
    }

    fn unshare(mut unshare: Command, flags: &[&str], command: &[&str], input: Stdio) -> Self {
        unshare
            .args(["--pid", "--fork", "--kill-child", "--mount", "--mount-proc"])
            .args(flags)
            .args(command);
        let mut program = Program::start(unshare.stdin(input));
        let parent = program.pid().as_raw_pid();
        let children = format!("/proc/{parent}/task/{parent}/children");
        let init_pid = wait::until("PID 1 starts", Duration::from_secs(60), || {
            let status = program.child().try_wait().expect("a child of this process");
            assert!(status.is_none(), "{command:?} exited: {status:?}");
            std::fs::read_to_string(&children).ok()?.split_whitespace().next()?.parse().ok()
        });
        let shell = program.child().stdin.take();
        Self { program, init_pid, shell }
    }

    /// Sends a command line to the [shell](Self::with_shell). Does not wait for it.
    ///
    /// # Panics
    ///
    /// If PID 1 is not a shell, or has exited.
    #[track_caller]
    pub fn send_line(&self, line: &str) {
        let mut shell = self.shell.as_ref().expect("a shell");
        shell.write_all(format!("{line}\n").as_bytes()).expect("the shell is running");
    }

    /// Returns the process id of the namespaces' PID 1, as seen from this process.
    pub const fn init_pid(&self) -> i32 {
        self.init_pid
    }

    /// The `unshare` process.
    pub const fn program(&mut self) -> &mut Program {
        &mut self.program
    }

    /// Returns a command that runs in the namespaces as root, with a clean environment.
    pub fn command(&self, directory: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command.args([
            "-s",
            "KILL",
            TIMEOUT,
            "nsenter",
            "--all",
            "--target",
            &self.init_pid.to_string(),
        ]);
        command.arg(format!("--wd={}", directory.display()));
        command.args(["env", "-i", PATH, "HOME=/root", "TERM=dumb"]).args(arguments);
        command
    }

    /// Runs a program in the network namespace only, and returns its standard output.
    ///
    /// # Panics
    ///
    /// If it fails.
    #[track_caller]
    pub fn in_network(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.init_pid.to_string()]).args(arguments);
        run(&mut command).success()
    }

    /// Runs a shell command line in a terminal, and types `password` at each prompt.
    ///
    /// # Panics
    ///
    /// If the terminal fails.
    pub fn run_in_terminal(&self, directory: &Path, line: &str, password: &str) -> CommandOutput {
        self.type_line_with(&[], directory, line, password)
    }

    /// Like [`Self::run_in_terminal`], through a wrapper such as a program that drops privileges.
    ///
    /// # Panics
    ///
    /// As [`Self::run_in_terminal`].
    pub fn type_line_with(
        &self,
        wrapper: &[String],
        directory: &Path,
        line: &str,
        password: &str,
    ) -> CommandOutput {
        self.run_interactive(wrapper, directory, line, |_prompt| Some(password))
    }

    /// Like [`Self::type_line_with`], with a callback for the answers. `answer` gets the output
    /// since the last answer, and returns `None` if that is not a prompt yet.
    ///
    /// # Panics
    ///
    /// As [`Self::run_in_terminal`].
    pub fn run_interactive<'a>(
        &self,
        wrapper: &[String],
        directory: &Path,
        line: &str,
        mut answer: impl FnMut(&str) -> Option<&'a str>,
    ) -> CommandOutput {
        // A user's terminal stays open, but this one closes after the line. The SIGHUP would kill a
        // background program that has not left the terminal's session yet.
        let line = &format!("trap '' HUP\n{line}");
        let terminal = ["script", "--quiet", "--return", "--command", line, "/dev/null"];
        let words: Vec<_> = wrapper.iter().map(String::as_str).chain(terminal).collect();
        let mut command = self.command(directory, &words);
        let mut terminal = Program::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut stdin_pipe = terminal.child().stdin.take().expect("piped");
        let mut stdout_pipe = terminal.child().stdout.take().expect("piped");
        let mut text = String::new();
        let mut answered = 0;
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = stdout_pipe.read(&mut buffer) {
            text.push_str(&String::from_utf8_lossy(&buffer[..length]));
            // A prompt does not end with a newline. systemd's prompts end with a hint.
            if [": ", "(press TAB for no echo) "].iter().any(|end| text[answered..].ends_with(end))
                && let Some(answer) = answer(&text[answered..])
            {
                answered = text.len();
                let _ = writeln!(stdin_pipe, "{answer}");
            }
        }
        let code = terminal.wait(Duration::from_secs(60));
        CommandOutput { code, stdout: text.replace('\r', ""), stderr: String::new() }
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The kernel then kills all other processes in the PID namespace.
        let kill_result =
            Pid::from_raw(self.init_pid).map(|init_pid| kill_process(init_pid, Signal::KILL));
        if let Some(Ok(())) = kill_result {
            let deadline = Instant::now() + Duration::from_secs(10);
            while wait::is_running(self.init_pid) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }
}
