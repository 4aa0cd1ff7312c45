//! Runs `unwrap-program`, which prints the key of an unseal file.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use zeroize::Zeroizing;

use super::UnsealError;
use crate::config::Config;

const TIMEOUT: Duration = Duration::from_secs(30);

/// How often a program that has closed its output is checked for its exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Bounds on the output, in bytes. The minimum rejects short passwords and most error messages.
const MIN_OUTPUT_LEN: usize = 32;
const MAX_OUTPUT_LEN: usize = 4096;

const PATH: &str = "/usr/local/bin:/usr/bin:/bin";

pub(super) struct UnwrapProgram {
    program: PathBuf,
    arguments: Vec<String>,
    environment: BTreeMap<String, String>,
    timeout: Duration,
}

impl UnwrapProgram {
    pub(super) fn from_config(config: &Config) -> Option<Self> {
        let (program, arguments) = config.unwrap_program.split_first()?;
        Some(Self {
            program: program.into(),
            arguments: arguments.to_vec(),
            environment: config.env.clone(),
            timeout: TIMEOUT,
        })
    }

    /// Returns the program's standard output. Its standard error goes to the link's log.
    pub(super) fn run(&self) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).env_clear().env("PATH", PATH).envs(&self.environment);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
        let mut child =
            command.spawn().map_err(|error| self.error(format!("can't start: {error}")))?;
        let output = self.collect(&mut child);
        // This also ends the other processes of a script. The child is not reaped yet, so its id
        // can't belong to another group.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let status = child.wait();
        let output = output?;
        match status {
            Ok(status) if status.success() => {}
            Ok(status) => return Err(self.error(format!("failed: {status}"))),
            Err(error) => return Err(self.error(format!("failed: {error}"))),
        }
        if output.len() < MIN_OUTPUT_LEN {
            return Err(self.error(format!("printed fewer than {MIN_OUTPUT_LEN} bytes")));
        }
        Ok(output)
    }

    /// Reads the output, and waits until the program has exited, without reaping it.
    fn collect(&self, child: &mut Child) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        let deadline = Instant::now() + self.timeout;
        let timed_out = || self.error(format!("did not finish within {:?}", self.timeout));
        let (sender, receiver) = mpsc::channel();
        let stdout = child.stdout.take();
        let reader = std::thread::Builder::new().spawn(move || {
            // Allocate once, because reallocation would leave copies in memory.
            let mut output = Zeroizing::new(Vec::with_capacity(MAX_OUTPUT_LEN + 2));
            let read =
                stdout.map(|pipe| pipe.take(MAX_OUTPUT_LEN as u64 + 1).read_to_end(&mut output));
            let _ = sender.send(read.transpose().map(|_| output));
        });
        reader.map_err(|error| self.error(format!("can't be read: {error}")))?;
        let output = receiver.recv_timeout(self.timeout).map_err(|_| timed_out())?;
        let output = output.map_err(|error| self.error(format!("can't be read: {error}")))?;
        if output.len() > MAX_OUTPUT_LEN {
            return Err(self.error(format!("printed more than {MAX_OUTPUT_LEN} bytes")));
        }
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        while matches!(waitid(WaitId::Pid(Pid::from_child(child)), options), Ok(None)) {
            if Instant::now() >= deadline {
                return Err(timed_out());
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        Ok(output)
    }

    fn error(&self, problem: String) -> UnsealError {
        UnsealError::Program { program: self.program.clone(), problem }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, timeout: Duration) -> Result<Vec<u8>, String> {
        let program = UnwrapProgram {
            program: "/bin/sh".into(),
            arguments: vec!["-c".to_owned(), script.to_owned()],
            environment: [("KEY".to_owned(), "k".repeat(32))].into(),
            timeout,
        };
        program.run().map(|output| output.to_vec()).map_err(|error| error.to_string())
    }

    #[test]
    fn only_a_successful_program_provides_a_key() {
        let run = |script| shell(script, Duration::from_secs(600));
        assert_eq!(run("printf %s $KEY$HOME").unwrap(), [b'k'; 32]);
        for (script, expected) in [
            ("echo $KEY; exit 3", "failed: exit status: 3"),
            ("echo short", "fewer than 32 bytes"),
            ("yes", "more than 4096 bytes"),
        ] {
            let message = run(script).unwrap_err();
            assert!(message.contains(expected), "{script}: {message}");
        }
    }

    #[test]
    fn a_hanging_program_is_killed() {
        for script in ["sleep 3600; :", "echo $KEY; exec >&-; sleep 3600; :"] {
            let message = shell(script, Duration::from_millis(50)).unwrap_err();
            assert!(message.contains("did not finish"), "{script}: {message}");
        }
    }
}
