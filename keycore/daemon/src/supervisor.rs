//! Starts the replicas, restarts those that die, and ends them all. It holds no key and opens no
//! store.

use std::io::{self, ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use keycore_service::notify;
use mio::net::UnixStream;
use mio::{Events, Interest, Poll, Token};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGSYS, SIGUSR2};

mod backoff;
mod process;
mod program;
mod reload;

use backoff::Backoff;
use process::ReplicaProcess;
use program::Program;
use reload::{RollingRestart, Step};

use crate::check;
use crate::config::Config;
use crate::directory::{self, Lock, PidFile};
use crate::exit::{self, StartError};
use crate::shutdown::{self, Shutdown};

const SHUTDOWN: Token = Token(usize::MAX);
const CHILD_ENDED: Token = Token(usize::MAX - 1);
const HANGUP: Token = Token(usize::MAX - 2);
const UPGRADE: Token = Token(usize::MAX - 3);

/// Runs the replicas that `config` asks for until a signal or, with `exit_with_stdin`, the end of
/// standard input. SIGHUP has them read the configuration again, one after the other. SIGUSR2
/// does the same with the program that is in this one's file by then.
///
/// # Errors
///
/// If the directories can't be used, another supervisor runs there, or no replica has ever started.
pub(crate) fn run(
    config: &Config,
    config_path: &Path,
    exit_with_stdin: bool,
) -> Result<(), StartError> {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    directory::all(config).try_for_each(|directory| directory.prepare())?;
    for remark in check::remarks(config) {
        tracing::warn!("{remark}");
    }
    // Signals are caught only after this, so that they can end a process that waits here.
    let _only_one = Lock::take(&config.socket_dir.join("supervisor.lock"), "supervisor")?;
    let shutdown = Shutdown::install().map_err(StartError::system("can't catch signals"))?;
    if exit_with_stdin {
        shutdown.follow_stdin().map_err(StartError::system("can't start a thread"))?;
    }
    // A supervisor that runs in a terminal ends with it; for any other, SIGHUP means to reload.
    let hangups = if io::stdin().is_terminal() {
        shutdown.follow_hangup().map(|()| None)
    } else {
        shutdown::signal_pipe(&[SIGHUP]).map(|(hangups, _kept_by_the_handler)| Some(hangups))
    };
    let hangups = hangups.map_err(StartError::system("can't catch signals"))?;
    let supervisor = Supervisor::new(config, config_path, shutdown, hangups);
    let _pid_file = PidFile::write(config.socket_dir.join("supervisor.pid"))?;
    supervisor.map_err(StartError::system("can't watch replicas"))?.run()
}

struct Supervisor<'a> {
    config: &'a Config,
    config_path: PathBuf,
    poll: Poll,
    shutdown: Shutdown,
    child_ended: UnixStream,
    /// Requests to read the configuration again.
    hangups: Option<UnixStream>,
    /// Requests to change to the program that is `installed`.
    upgrades: UnixStream,
    /// The file that this process was started from.
    installed: PathBuf,
    program: Program,
    /// During an upgrade: the program to go back to if the new one does not start.
    previous_program: Option<Program>,
    replicas: Vec<Replica>,
    rolling_restart: RollingRestart,
    /// Whether any replica has ever served. From then on the configuration is known to work, and
    /// the supervisor never gives up.
    ever_ready: bool,
    /// Once all replicas are to end: when those that still run are killed.
    kill_at: Option<Instant>,
}

struct Replica {
    index: u16,
    state: State,
    backoff: Backoff,
    /// The exit status of the last process said that it can't start.
    cannot_start: bool,
}

enum State {
    Running(ReplicaProcess),
    /// Started at this time.
    Waiting(Instant),
    Ended,
}

impl Replica {
    /// Whether it has reported that it serves and has not ended. A frozen replica counts, too. If
    /// that is the only other one, the next start has a lower priority than it needs, and is only
    /// slower.
    fn serves(&self) -> bool {
        matches!(&self.state, State::Running(process) if process.served().is_some())
    }
}

impl<'a> Supervisor<'a> {
    /// From the request to end until SIGKILL; longer than a replica's own drain.
    const GRACE: Duration = Duration::from_secs(8);

    fn new(
        config: &'a Config,
        config_path: &Path,
        mut shutdown: Shutdown,
        mut hangups: Option<UnixStream>,
    ) -> io::Result<Self> {
        let poll = Poll::new()?;
        let (mut child_ended, _kept_by_the_handler) = shutdown::signal_pipe(&[SIGCHLD])?;
        poll.registry().register(shutdown.source(), SHUTDOWN, Interest::READABLE)?;
        poll.registry().register(&mut child_ended, CHILD_ENDED, Interest::READABLE)?;
        if let Some(hangups) = &mut hangups {
            poll.registry().register(hangups, HANGUP, Interest::READABLE)?;
        }
        let (mut upgrades, _kept_by_the_handler) = shutdown::signal_pipe(&[SIGUSR2])?;
        poll.registry().register(&mut upgrades, UPGRADE, Interest::READABLE)?;
        let now = Instant::now();
        let replicas = (0..config.replicas)
            .map(|index| Replica {
                index,
                state: State::Waiting(now),
                backoff: Backoff::default(),
                cannot_start: false,
            })
            .collect();
        let config_path = config_path.to_owned();
        Ok(Self {
            config,
            config_path,
            poll,
            shutdown,
            child_ended,
            hangups,
            upgrades,
            installed: std::env::current_exe()?,
            program: Program::Own,
            previous_program: None,
            replicas,
            rolling_restart: RollingRestart::default(),
            ever_ready: false,
            kill_at: None,
        })
    }

    fn run(mut self) -> Result<(), StartError> {
        let mut events = Events::with_capacity(64);
        loop {
            self.start_due();
            match self.poll.poll(&mut events, self.timeout()) {
                Err(error) if error.kind() != ErrorKind::Interrupted => {
                    return Err(StartError::system("can't wait for replicas")(error));
                }
                _ => {}
            }
            if events.iter().any(|event| event.token() == CHILD_ENDED) {
                shutdown::drain(&mut self.child_ended);
            }
            if events.iter().any(|event| event.token() == SHUTDOWN) {
                shutdown::drain(self.shutdown.source());
                tracing::info!("supervisor ending");
                self.end_all();
            }
            if events.iter().any(|event| event.token() == HANGUP) {
                self.hangups.as_mut().map(shutdown::drain);
                self.reload();
            }
            if events.iter().any(|event| event.token() == UPGRADE) {
                shutdown::drain(&mut self.upgrades);
                self.upgrade();
            }
            self.note_ready();
            self.reap();
            self.restart_next();
            if self.kill_at.is_none()
                && !self.ever_ready
                && self.replicas.iter().all(|one| one.cannot_start)
            {
                self.end_all();
            }
            if let Some(kill_at) = self.kill_at {
                if self.replicas.iter().all(|one| matches!(one.state, State::Ended)) {
                    break;
                }
                if Instant::now() >= kill_at {
                    self.kill_all();
                    break;
                }
            }
        }
        if !self.ever_ready && self.replicas.iter().all(|one| one.cannot_start) {
            return Err(StartError::NoReplica);
        }
        Ok(())
    }

    fn timeout(&self) -> Option<Duration> {
        let starts = self.replicas.iter().filter_map(|one| match one.state {
            State::Waiting(at) => Some(at),
            State::Running(_) | State::Ended => None,
        });
        let next = starts.chain(self.kill_at).chain(self.rolling_restart.kill_at()).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    fn start_due(&mut self) {
        let now = Instant::now();
        let others_serve = self.replicas.iter().any(Replica::serves);
        for replica in &mut self.replicas {
            if !matches!(replica.state, State::Waiting(at) if at <= now) {
                continue;
            }
            let started = ReplicaProcess::start(
                &self.program,
                &self.config_path,
                replica.index,
                others_serve,
                self.poll.registry(),
            );
            replica.state = match started {
                Ok(process) => {
                    tracing::debug!(
                        replica = replica.index,
                        pid = process.pid(),
                        "engine starting"
                    );
                    State::Running(process)
                }
                Err(error) => {
                    let delay = replica.backoff.after(None);
                    tracing::error!(
                        replica = replica.index,
                        retry_in_ms = delay.as_millis(),
                        "engine can't be started: {error}"
                    );
                    State::Waiting(now + delay)
                }
            };
        }
    }

    /// Logs the replicas that have begun to serve.
    fn note_ready(&mut self) {
        for replica in &mut self.replicas {
            let State::Running(process) = &mut replica.state else { continue };
            if let Some(after) = process.became_ready() {
                if !self.ever_ready
                    && let Err(error) = notify::send(notify::READY)
                {
                    tracing::warn!(
                        "can't tell the service manager that an engine is ready: {error}"
                    );
                }
                self.ever_ready = true;
                replica.cannot_start = false;
                self.rolling_restart.ready(replica.index);
                let (pid, after_ms) = (process.pid(), after.as_millis());
                tracing::info!(replica = replica.index, pid, after_ms, "engine ready");
            }
        }
        if self.rolling_restart.is_over() && self.previous_program.take().is_some() {
            tracing::info!("all engines run the new program");
        }
    }

    /// Logs the replicas that have died, and schedules their restart.
    fn reap(&mut self) {
        for replica in &mut self.replicas {
            let State::Running(process) = &mut replica.state else { continue };
            let Some(status) = process.ended() else { continue };
            let (index, pid, served) = (replica.index, process.pid(), process.served());
            directory::remove_pid_file(&self.config.pid_path(index), pid);
            let how = describe(status);
            if self.kill_at.is_some() {
                tracing::info!(replica = index, pid, how, "engine ended");
                replica.state = State::Ended;
                continue;
            }
            if self.rolling_restart.ended(index) {
                tracing::info!(
                    replica = index,
                    pid,
                    how,
                    "engine ended, to be started with the new configuration"
                );
                replica.state = State::Waiting(Instant::now());
                continue;
            }
            if let Some(previous) = self.previous_program.take_if(|_| served.is_none()) {
                tracing::error!(
                    replica = index,
                    "the new program did not start; back to the old one"
                );
                self.program = previous;
                self.rolling_restart.turn_back(self.config.replicas, index);
            }
            replica.cannot_start = served.is_none()
                && matches!(
                    status.code().map(u8::try_from),
                    Some(Ok(exit::CONFIG | exit::SOFTWARE))
                );
            let delay = replica.backoff.after(served);
            tracing::warn!(
                replica = index,
                pid,
                how,
                restart_in_ms = delay.as_millis(),
                "engine died"
            );
            replica.state = State::Waiting(Instant::now() + delay);
        }
    }

    /// Restarts all replicas with the new configuration, one after the other, if they would start
    /// with it.
    fn reload(&mut self) {
        match reload::check(&self.program, self.config, &self.config_path) {
            Ok(()) => {
                tracing::info!(
                    "the configuration is read again: the engines are started anew, one after the \
                     other"
                );
                self.rolling_restart.begin(self.config.replicas);
            }
            Err(obstacle) => {
                tracing::error!(
                    "the configuration is not read again, and the engines go on as they are: \
                     {obstacle}"
                );
            }
        }
    }

    /// The same as [`Self::reload`], with the program that is installed now.
    fn upgrade(&mut self) {
        let checked = Program::open(&self.installed)
            .map_err(|error| format!("{}: {error}", self.installed.display()))
            .and_then(|new| reload::check(&new, self.config, &self.config_path).map(|()| new));
        match checked {
            Ok(new) => {
                tracing::info!("the engines change to the new program, one after the other");
                let previous = std::mem::replace(&mut self.program, new);
                self.previous_program.get_or_insert(previous);
                self.rolling_restart.begin(self.config.replicas);
            }
            Err(obstacle) => tracing::error!("the engines go on with the old program: {obstacle}"),
        }
    }

    /// Ends the next replica that is to be restarted, once all others serve.
    fn restart_next(&mut self) {
        if self.kill_at.is_some() {
            return;
        }
        let all_serve = self.replicas.iter().all(Replica::serves);
        match self.rolling_restart.next(Instant::now(), all_serve) {
            Some(Step::End(index)) => {
                if let State::Running(process) = &mut self.replicas[usize::from(index)].state {
                    process.end();
                }
            }
            Some(Step::Kill(index)) => {
                tracing::error!(replica = index, "engine did not end; killed");
                // Dropping the process kills it.
                self.replicas[usize::from(index)].state = State::Waiting(Instant::now());
            }
            None => {}
        }
    }

    fn end_all(&mut self) {
        self.kill_at.get_or_insert_with(|| Instant::now() + Self::GRACE);
        for replica in &mut self.replicas {
            match &mut replica.state {
                State::Running(process) => process.end(),
                State::Waiting(_) | State::Ended => replica.state = State::Ended,
            }
        }
    }

    fn kill_all(&mut self) {
        for replica in &mut self.replicas {
            if let State::Running(process) = std::mem::replace(&mut replica.state, State::Ended) {
                tracing::error!(
                    replica = replica.index,
                    pid = process.pid(),
                    "engine did not end; killed"
                );
                let pid = process.pid();
                drop(process);
                directory::remove_pid_file(&self.config.pid_path(replica.index), pid);
            }
        }
    }
}

/// Describes how a process ended.
fn describe(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;

    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (_, Some(signal)) => {
            let name = signal_hook::low_level::signal_name(signal).map(|name| format!(" ({name})"));
            let dumped = if status.core_dumped() { ", core dumped" } else { "" };
            // Seccomp filters end a process with this signal.
            let why = if signal == SIGSYS {
                ", its sandbox: it asked for what no engine asks for"
            } else {
                ""
            };
            format!("signal {signal}{}{dumped}{why}", name.unwrap_or_default())
        }
        _ => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn deaths_are_told_in_words() {
        assert_eq!(describe(ExitStatus::from_raw(70 << 8)), "exit status 70");
        assert_eq!(describe(ExitStatus::from_raw(9)), "signal 9 (SIGKILL)");
        assert_eq!(describe(ExitStatus::from_raw(0x80 | 11)), "signal 11 (SIGSEGV), core dumped");
        let denied = "signal 31 (SIGSYS), its sandbox: it asked for what no engine asks for";
        assert_eq!(describe(ExitStatus::from_raw(SIGSYS)), denied);
    }
}
