//! Runs other programs, to completion or in the background, and turns failures into [`Error`]s.

use std::fs::File;
use std::io::{BufRead, BufReader, PipeReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use hsm_hosts::Program;
use rustix::process::Pid;
use serde_json::Value;

use crate::error::Error;

/// How long a server may take to exit after SIGTERM before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a program to completion. It must succeed.
pub(crate) fn run(mut command: Command, what: &str) -> Result<(), Error> {
    let status = command.status().map_err(|source| start_error(&command, source))?;
    if status.success() { Ok(()) } else { Err(Error::Failed { what: what.to_owned(), status }) }
}

/// Replaces this process by the command, so that signals reach it. Returns only if that fails.
pub(crate) fn exec(mut command: Command) -> Error {
    let source = command.exec();
    start_error(&command, source)
}

/// Runs a program to completion without showing its output, and returns whether it succeeded.
pub fn succeeds(mut command: Command) -> Result<bool, Error> {
    let output = command.output().map_err(|source| start_error(&command, source))?;
    Ok(output.status.success())
}

/// Runs a program to completion and returns its standard output. It must succeed.
pub fn output_of(mut command: Command) -> Result<String, Error> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .map_err(|source| start_error(&command, source))?;
    if !output.status.success() {
        return Err(Error::Failed { what: name(&command), status: output.status });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a program to completion and parses its output as JSON. It must succeed.
pub fn report_of(command: Command) -> Result<Value, Error> {
    report(&output_of(command)?)
}

fn report(text: &str) -> Result<Value, Error> {
    serde_json::from_str(text).map_err(|error| Error::LoadReport(format!("{error} in {text:?}")))
}

/// A background server. Dropping it sends SIGTERM, and SIGKILL if that is not enough.
pub struct Server {
    program: Program,
    log: PathBuf,
}

impl Server {
    /// Starts a program with its output in the file `log`.
    pub fn start(command: Command, log: &Path) -> Result<Self, Error> {
        Self::start_with(command, Stdio::null(), log)
    }

    /// Like [`Self::start`], for a program that exits when its standard input closes.
    pub fn start_with_stdin_pipe(command: Command, log: &Path) -> Result<Self, Error> {
        Self::start_with(command, Stdio::piped(), log)
    }

    /// Starts a program without a log. Returns its standard output; standard error is inherited.
    pub(crate) fn start_piped(mut command: Command) -> Result<(Self, PipeReader), Error> {
        let (reader, writer) = std::io::pipe()?;
        command.stdin(Stdio::null()).stdout(writer);
        let program = spawn(&mut command)?;
        Ok((Self { program, log: PathBuf::from("/dev/null") }, reader))
    }

    fn start_with(mut command: Command, input: Stdio, log: &Path) -> Result<Self, Error> {
        let file = File::create(log).map_err(Error::file(log))?;
        let errors = file.try_clone().map_err(Error::file(log))?;
        command.stdin(input).stdout(file).stderr(errors);
        let program = spawn(&mut command)?;
        Ok(Self { program, log: log.to_owned() })
    }

    pub fn pid(&self) -> Pid {
        self.program.pid()
    }

    /// Returns the exit status, if the server has exited.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>, Error> {
        Ok(self.program.child().try_wait()?)
    }

    /// Waits until the server exits.
    pub fn wait(&mut self) -> Result<ExitStatus, Error> {
        Ok(self.program.child().wait()?)
    }

    /// Waits until `accepts` returns true. `name` and `address` are for the error if the program
    /// exits before that or takes longer than `limit`.
    pub fn await_ready(
        &mut self,
        name: &str,
        address: &impl ToString,
        limit: Duration,
        accepts: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let deadline = Instant::now() + limit;
        while !accepts() {
            if let Some(status) = self.exit_status()? {
                return Err(Error::Exited { name: name.to_owned(), status, log: self.log() });
            }
            if Instant::now() > deadline {
                let name = name.to_owned();
                let address = address.to_string();
                return Err(Error::NotReady { name, address, limit, log: self.log() });
            }
            // Short, because some benchmarks measure this time.
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Sends SIGTERM, after which the server must exit cleanly. `name` is for the error.
    pub fn stop(mut self, name: &str) -> Result<(), Error> {
        match self.program.terminate(STOP_TIMEOUT) {
            Some(status) if status.success() => Ok(()),
            Some(status) => {
                Err(Error::UncleanExit { name: name.to_owned(), status, log: self.log() })
            }
            None => {
                self.program.kill();
                Err(Error::StopTimeout {
                    name: name.to_owned(),
                    limit: STOP_TIMEOUT,
                    log: self.log(),
                })
            }
        }
    }

    /// Returns the last 4 KiB of its output.
    pub fn log(&self) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let tail = &text[text.len().saturating_sub(4096)..];
        String::from_utf8_lossy(tail).trim().to_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // If this times out, dropping `program` kills the process.
        self.program.terminate(STOP_TIMEOUT);
    }
}

/// A program that runs during a measurement and exchanges lines with xtask. It is killed on drop.
pub struct HelperProgram {
    name: String,
    program: Program,
    output: Option<BufReader<ChildStdout>>,
}

impl HelperProgram {
    /// Starts the program with piped standard input and output.
    pub fn start(mut command: Command) -> Result<Self, Error> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut program = spawn(&mut command)?;
        let output = program.child().stdout.take().map(BufReader::new);
        Ok(Self { name: name(&command), program, output })
    }

    /// Writes a line to its standard input.
    pub fn send_line(&mut self, line: &str) -> Result<(), Error> {
        if let Some(input) = &mut self.program.child().stdin {
            writeln!(input, "{line}")?;
        }
        Ok(())
    }

    /// Reads the next line of its output.
    pub fn read_line(&mut self) -> Result<String, Error> {
        let mut line = String::new();
        if let Some(output) = &mut self.output {
            output.read_line(&mut line)?;
        }
        if line.is_empty() {
            return Err(Error::Failed {
                what: self.name.clone(),
                status: self.program.child().wait()?,
            });
        }
        Ok(line.trim().to_owned())
    }

    /// Reads the next line of its output as a JSON report.
    pub fn report(&mut self) -> Result<Value, Error> {
        report(&self.read_line()?)
    }
}

fn spawn(command: &mut Command) -> Result<Program, Error> {
    Program::try_start(command).map_err(|source| start_error(command, source))
}

fn start_error(command: &Command, source: std::io::Error) -> Error {
    Error::Start { program: name(command), source }
}

fn name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use hsm_hosts::tool::find;
    use rustix::process::{Signal, kill_process};

    use super::*;

    #[test]
    fn dropping_a_server_stops_it() {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new("sleep");
        command.arg("60");
        let mut server = Server::start(command, &directory.path().join("log")).unwrap();
        assert!(server.exit_status().unwrap().is_none());
        let pid = server.pid();
        drop(server);
        assert!(kill_process(pid, Signal::CONT).is_err(), "it has been reaped");
    }

    #[test]
    fn an_unclean_exit_is_reported_with_the_name() {
        let directory = tempfile::tempdir().unwrap();
        let start = |script: &str| {
            let mut command = Command::new("sh");
            // Its output shows that it has installed its signal handler.
            command.args([
                "-c",
                &format!("trap '{script}' TERM; echo up; while :; do sleep 0.01; done"),
            ]);
            let mut server = Server::start(command, &directory.path().join("log")).unwrap();
            let is_ready =
                || std::fs::read(directory.path().join("log")).is_ok_and(|text| text == b"up\n");
            server.await_ready("server", &"address", Duration::from_secs(60), is_ready).unwrap();
            server
        };
        assert!(start("exit 0").stop("server").is_ok());
        let exited = start("exit 3").stop("server");
        assert!(matches!(
            exited,
            Err(Error::UncleanExit { name, status, .. })
                if name == "server" && status.code() == Some(3)
        ));
    }

    #[test]
    fn a_server_that_is_not_ready_is_reported_with_the_name() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let mut sleeper = Command::new("sleep");
        sleeper.arg("60");
        let mut server = Server::start(sleeper, &log).unwrap();
        assert!(server.await_ready("server", &"address", Duration::from_secs(1), || true).is_ok());
        let timed_out = server.await_ready("server", &"address", Duration::ZERO, || false);
        assert!(matches!(
            timed_out,
            Err(Error::NotReady { name, address, .. }) if name == "server" && address == "address"
        ));
        let mut server = Server::start(Command::new("false"), &log).unwrap();
        let exited = server.await_ready("server", &"address", Duration::from_secs(60), || false);
        assert!(matches!(exited, Err(Error::Exited { name, .. }) if name == "server"));
    }

    #[test]
    fn a_failed_command_is_reported_with_its_description() {
        assert!(matches!(
            run(Command::new("false"), "this"),
            Err(Error::Failed { what, .. }) if what == "this"
        ));
        assert!(matches!(run(Command::new("/no/such/program"), "this"), Err(Error::Start { .. })));
        assert!(find("sh").is_some() && find("no-such-program").is_none());
    }
}
