//! `--wait`: a command that revokes something returns when no engine honours it any more.

use core::slice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, Identity};
use keycore_wire::{ClusterInfo, ListMachines, Logout};
use serde_json::json;

use crate::connection::{Connection, LoggedIn};
use crate::failure::Failure;
use crate::output::{Answer, eprint};

mod machines;
mod replicas;

/// How long it waits before it says for whom.
const QUIET: Duration = Duration::from_secs(1);

/// How often it says so again.
const REMINDER: Duration = Duration::from_mins(1);

/// The option.
#[derive(Args, Clone, Copy)]
pub(crate) struct Wait {
    /// Return only when all engines of all machines have applied the change, or have stopped
    /// signing because they are cut off
    #[arg(long)]
    wait: bool,
}

impl Wait {
    /// For a command that always waits.
    pub(crate) const ALWAYS: Self = Self { wait: true };

    /// Makes a change as [`Connection::as_user`] does, and waits if the option was given.
    pub(crate) fn as_user(
        self,
        connection: &Connection,
        change: impl FnOnce(&LoggedIn) -> Result<Answer, Failure>,
    ) -> Result<Answer, Failure> {
        connection.as_user(|engine| {
            let waiting = self.prepare(connection, engine)?;
            waiting.finish(change(engine)?)
        })
    }

    /// Comes before the change, which may end the session that is needed here.
    pub(crate) fn prepare<'a>(
        self,
        connection: &'a Connection,
        engine: &'a LoggedIn,
    ) -> Result<Waiting<'a>, Failure> {
        let scope = match self.wait {
            false => None,
            true if crate::machines::list(engine)?.is_some() => Some(Scope::Machines),
            true => Some(Scope::Replicas),
        };
        Ok(Waiting { connection, engine, scope, made_by: None, new_login: None })
    }
}

/// What is to be waited for after a change.
pub(crate) struct Waiting<'a> {
    connection: &'a Connection,
    engine: &'a LoggedIn,
    scope: Option<Scope>,
    /// The engine that has made the change, if that is not the one in use.
    pub(crate) made_by: Option<Endpoint>,
    /// What to log in with, if the change has replaced the user's own password.
    pub(crate) new_login: Option<Arc<Identity>>,
}

impl Waiting<'_> {
    /// Waits, if the option was given, and completes the command's `answer`.
    pub(crate) fn finish(&self, answer: Answer) -> Result<Answer, Failure> {
        let Some(scope) = self.scope else { return Ok(answer) };
        self.wait(scope, answer).map_err(|failure| match failure {
            Failure::Unconfirmed(_) => failure,
            other => Failure::Unconfirmed(other.to_string()),
        })
    }

    fn wait(&self, scope: Scope, answer: Answer) -> Result<Answer, Failure> {
        let (endpoints, timeout) = (self.connection.endpoints()?, self.connection.timeout());
        let made_by = self.made_by.clone().unwrap_or_else(|| self.engine.endpoint());
        let made = Client::connect(slice::from_ref(&made_by), timeout)?.call(&ClusterInfo)?;
        let mut progress = machines::Progress::new(made.revision);
        match (scope, &self.new_login) {
            (Scope::Replicas, _) => {
                let mut left = replicas::with_neighbours(endpoints);
                poll(timeout, || Ok(replicas::pending(&mut left, &made)))?;
            }
            (Scope::Machines, None) => {
                self.for_machines(&mut self.engine.client.borrow_mut(), &mut progress)?;
            }
            (Scope::Machines, Some(identity)) => {
                let mut client = Client::connect(&[vec![made_by], endpoints].concat(), timeout)?;
                client.login(identity)?;
                let waited = self.for_machines(&mut client, &mut progress);
                // A failure is ignored: the session expires anyway.
                let _ = client.call(&Logout);
                waited?;
            }
        }
        let stopped: Vec<_> = progress.stopped().iter().map(|it| it.machine).collect();
        let waited = json!({ "revision": made.revision, "stopped_machines": stopped });
        let names = progress.stopped().iter().map(crate::machines::describe);
        Ok(names.fold(answer.with("waited", waited), |answer, name| {
            answer
                .note(format!("{name} has not applied the change, and signs nothing until it has"))
        }))
    }

    fn for_machines(
        &self,
        client: &mut Client,
        progress: &mut machines::Progress,
    ) -> Result<(), Failure> {
        // A machine that has just died takes some seconds to count as silent.
        let patience = self.connection.timeout().max(Duration::from_secs(10));
        poll(patience, || Ok(progress.pending(&client.call(&ListMachines)?, Instant::now())))
    }
}

#[derive(Clone, Copy)]
enum Scope {
    /// The store is one machine's own, so each replica is asked.
    Replicas,
    /// The machines report to the shared store.
    Machines,
}

/// A machine or a replica that may not know of the change.
struct Pending {
    who: String,
    why: String,
    /// Seconds until it stops signing by itself, if it will.
    stops_in: Option<u64>,
}

impl Pending {
    fn describe(&self) -> String {
        let Self { who, why, stops_in } = self;
        match stops_in {
            Some(secs) => format!("{who}: {why}; it stops signing by itself in {secs} s"),
            None => format!("{who}: {why}"),
        }
    }
}

/// Looks until nothing is pending. Gives up if for `patience` there is no end in sight.
fn poll(
    patience: Duration,
    mut look: impl FnMut() -> Result<Vec<Pending>, Error>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let (mut end_in_sight_at, mut told_at, mut told) = (began, began, Vec::new());
    loop {
        let pending = look()?;
        if pending.is_empty() {
            return Ok(());
        }
        let lines: Vec<_> = pending.iter().map(Pending::describe).collect();
        if pending.iter().all(|it| it.stops_in.is_some()) {
            end_in_sight_at = Instant::now();
        } else if end_in_sight_at.elapsed() >= patience {
            return Err(Failure::Unconfirmed(lines.join("; ")));
        }
        let news: Vec<_> = pending.into_iter().map(|it| (it.who, it.stops_in.is_some())).collect();
        if began.elapsed() >= QUIET && (news != told || told_at.elapsed() >= REMINDER) {
            for line in lines {
                eprint(&format!("the change is made; waiting for {line}\n"));
            }
            (told, told_at) = (news, Instant::now());
        }
        std::thread::sleep((began.elapsed() / 10).clamp(Duration::from_millis(10), QUIET));
    }
}
