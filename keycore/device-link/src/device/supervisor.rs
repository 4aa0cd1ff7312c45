//! Runs one child after another. A new child is the only recovery: after a device has restarted,
//! libraries report valid sessions that don't work and refuse new logins.

use std::io;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};

use keycore_files::{FileStamp, duration_text};
use keycore_service::Throttle;

use super::dispatcher::Dispatcher;
use super::login_file::LoginFile;
use super::process::Process;
use super::shared::Shared;
use crate::config::Config;
use crate::failure::{Failure, Fault, printable};
use crate::lock::lock;
use crate::protocol::FromChild;

/// The resolution of all deadlines.
const TICK: Duration = Duration::from_millis(50);

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

const MIN_BACKOFF: Duration = Duration::from_millis(25);

/// Short, so that signing resumes soon after the device returns.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Applies while requests still wait for the device, and would fail after a longer pause.
const MAX_BACKOFF_WHILE_WAITING: Duration = Duration::from_millis(200);

/// A child that has worked for this long is replaced without delay.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// The number of probe intervals after which a locked device is tried again.
const LOGIN_RETRY_PROBES: u32 = 6;

/// Returns when the device has been stopped.
pub(super) fn run(shared: &Shared, config: &Config, login_file: &Mutex<LoginFile>) {
    let mut supervisor = Supervisor {
        shared,
        config,
        login_file,
        backoff: Duration::ZERO,
        last_failure: None,
        log: Throttle::with_burst(50, Duration::from_secs(1)),
    };
    while !shared.is_stopping() {
        supervisor.run_child();
    }
    shared.update(|dispatcher, now| {
        dispatcher.start_failed("the link is stopping".into(), true, now);
    });
}

struct Supervisor<'a> {
    shared: &'a Shared,
    config: &'a Config,
    login_file: &'a Mutex<LoginFile>,
    backoff: Duration,
    /// The reason why the previous start failed. It is logged only when it changes.
    last_failure: Option<String>,
    log: Throttle,
}

impl Supervisor<'_> {
    /// Runs a child until it is gone, and waits until the next one may start.
    fn run_child(&mut self) {
        let pin_stamp = self.pin_stamp();
        let last_good_login = lock(self.login_file).last_good.clone();
        let mut process = match Process::spawn(self.config, last_good_login, TICK) {
            Ok(process) => process,
            Err(error) => {
                self.report_failure(&Fault::Device(format!("can't start a process: {error}")));
                return self.back_off();
            }
        };
        self.shared.set_child(Arc::clone(&process.sender));
        let Err(fault) = self.start(&mut process) else {
            let started = Instant::now();
            self.serve(process);
            if started.elapsed() >= STABLE_AFTER {
                self.backoff = Duration::ZERO;
            }
            return self.back_off();
        };
        let record_stamp = self.record_stamp();
        process.sender.close();
        let status = self.reap(process, Instant::now() + self.config.child.exit_timeout);
        let fault = fault.unwrap_or_else(|| Fault::Device(exit_reason(status)));
        self.report_failure(&fault);
        if matches!(fault, Fault::Login(_)) {
            let retry = self.config.timeouts.probe_interval * LOGIN_RETRY_PROBES;
            self.wait(retry, || {
                self.pin_stamp() != pin_stamp || self.record_stamp() != record_stamp
            });
        } else {
            if self.shared.update(|dispatcher, now| dispatcher.status(now).problem.is_none()) {
                self.backoff = self.backoff.min(MAX_BACKOFF_WHILE_WAITING);
            }
            self.back_off();
        }
    }

    /// Waits until the child has opened the device. The error is `None` if it exits silently.
    fn start(&mut self, process: &mut Process) -> Result<(), Option<Fault>> {
        let timeout = self.config.timeouts.start;
        let deadline = Instant::now() + timeout;
        let info = loop {
            match process.receiver.receive() {
                Ok(Some(FromChild::Started(result))) => break result?,
                Ok(None) if Instant::now() >= deadline => {
                    let timeout = duration_text(timeout);
                    let reason = format!("the library did not start within {timeout}");
                    return Err(Some(Fault::Device(reason)));
                }
                Ok(None) if !self.shared.is_stopping() => {
                    self.shared.update(Dispatcher::tick);
                }
                _ => return Err(None),
            }
        };
        if self.last_failure.take().is_some() || self.log.admit().is_some() {
            tracing::info!(
                pid = process.id(),
                sessions = info.sessions,
                "the device is ready: {}",
                info.description
            );
        }
        self.shared.update(|dispatcher, now| dispatcher.child_ready(info, now));
        self.shared.set_start_result(Ok(()));
        Ok(())
    }

    /// Passes on the child's replies until it must be replaced, and then stops it.
    fn serve(&self, mut process: Process) {
        let mut next_tick = Instant::now();
        let mut next_memory_check = next_tick;
        let reason = loop {
            if self.receive(&mut process).is_err() {
                break None;
            }
            let now = Instant::now();
            if now >= next_memory_check {
                next_memory_check = now + MEMORY_CHECK_INTERVAL;
                if exceeds_memory(&process, self.config.max_memory) {
                    break Some("the library uses more memory than max-memory-mib allows".into());
                }
            }
            let is_due = now >= next_tick;
            if is_due {
                next_tick = now + TICK / 2;
            }
            let reason = self.shared.update(|dispatcher, now| {
                if is_due {
                    dispatcher.tick(now);
                }
                dispatcher.restart_reason().map(str::to_owned)
            });
            if reason.is_some() || self.shared.is_stopping() {
                break reason;
            }
        };
        let interim = reason.clone().unwrap_or_else(|| exit_reason(None));
        self.shared.update(|dispatcher, now| dispatcher.replace_child(interim, now));
        process.sender.close();
        let deadline = Instant::now() + self.config.child.exit_timeout;
        while Instant::now() < deadline && self.receive(&mut process).is_ok() {
            self.shared.update(Dispatcher::tick);
        }
        let status = self.reap(process, deadline);
        let reason = reason.unwrap_or_else(|| exit_reason(status));
        if !self.shared.is_stopping() && self.log.admit().is_some() {
            tracing::warn!("restarting the library: {reason}");
        }
        self.shared.update(|dispatcher, now| dispatcher.child_exited(reason, now));
    }

    /// Handles all messages of one read, so that a reply that has arrived never counts as late.
    fn receive(&self, process: &mut Process) -> io::Result<()> {
        let messages = process.receiver.receive_all()?;
        self.shared.update(|dispatcher, now| {
            for message in messages {
                match message {
                    FromChild::Finished(id, result) => dispatcher.finished(id, result, now),
                    FromChild::Sessions(count) => dispatcher.set_sessions(count, now),
                    FromChild::Started(_) => {}
                }
            }
        });
        Ok(())
    }

    fn reap(&self, process: Process, deadline: Instant) -> Option<ExitStatus> {
        process.reap(deadline, || self.shared.update(Dispatcher::tick))
    }

    fn report_failure(&mut self, fault: &Fault) {
        if self.shared.is_stopping() {
            return;
        }
        let reason = printable(&fault.to_string());
        let needs_operator = matches!(fault, Fault::Login(_));
        self.shared
            .update(|dispatcher, now| dispatcher.start_failed(reason.clone(), needs_operator, now));
        self.shared.set_start_result(Err(Failure::Unavailable(reason.clone())));
        if self.last_failure.as_ref() != Some(&reason) {
            tracing::error!("can't open the device: {reason}");
        }
        self.last_failure = Some(reason);
    }

    fn back_off(&mut self) {
        self.wait(self.backoff, || false);
        self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
    }

    /// Waits for `duration` or until `is_over`, while queued calls keep expiring.
    fn wait(&self, duration: Duration, is_over: impl Fn() -> bool) {
        let end = Instant::now() + duration;
        while let Some(remaining) = end.checked_duration_since(Instant::now())
            && !self.shared.is_stopping()
            && !is_over()
        {
            self.shared.sleep(remaining.min(TICK));
            self.shared.update(Dispatcher::tick);
        }
    }

    fn pin_stamp(&self) -> Option<FileStamp> {
        FileStamp::of(self.config.child.pin_file.as_ref()?)
    }

    fn record_stamp(&self) -> Option<FileStamp> {
        FileStamp::of(&self.config.child.pin_records.token)
    }
}

fn exceeds_memory(process: &Process, limit: u64) -> bool {
    static WARNING: Once = Once::new();
    let memory = process.memory().inspect_err(|error| {
        WARNING.call_once(|| {
            tracing::warn!(
                "max-memory-mib is not enforced, because the child's entry in /proc is unreadable \
                 ({error}): remove ProtectProc= from the unit, or hidepid= from the mount"
            );
        });
    });
    memory.is_ok_and(|bytes| bytes > limit)
}

fn exit_reason(status: Option<ExitStatus>) -> String {
    let status = status.map(|status| format!(" ({status})")).unwrap_or_default();
    format!("the library's process exited{status}")
}
