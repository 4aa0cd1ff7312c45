//! What engines ask of the shared store. Each request runs in a task of its own, beside the looks.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use keycore_link::{
    Answer, ArchivedRecord, Commit, CommitId, FromEngine, FromLink, Head, Revision,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::process_info::random_id;
use super::engine::{Engine, Request};
use super::{Link, Shut, View, clock};
use crate::shared::{Decided, SharedStore, Unreachable};

/// How long a commit may take in all.
const DEADLINE: Duration = Duration::from_secs(5);

/// The same for what concerns all records: filling or emptying the shared store.
const LONG_DEADLINE: Duration = Duration::from_mins(10);

/// Between a try that failed and the next.
const PAUSE: Duration = Duration::from_millis(50);

/// A machine that has been heard of within this time is there, in milliseconds.
const THERE: u64 = 10_000;

/// Whether a commit is made for the first time, or again after the store has lost it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    New,
    Lost,
}

impl<S: SharedStore + 'static> Link<S> {
    /// Begins with a request.
    pub(super) fn begin(
        self: &Rc<Self>,
        engine: &Rc<Engine>,
        message: FromEngine,
        request: impl FnOnce(u64) -> Request,
    ) {
        let (link, engine) = (Rc::clone(self), Rc::clone(engine));
        let number = match &message {
            FromEngine::Commit { request, .. }
            | FromEngine::Refresh { request }
            | FromEngine::SendAll { request }
            | FromEngine::Restore { request, .. }
            | FromEngine::Claim { request, .. }
            | FromEngine::Publish { request, .. }
            | FromEngine::EndPublish { request, .. }
            | FromEngine::Forget { request, .. }
            | FromEngine::Leave { request, .. }
            | FromEngine::Count { request }
            | FromEngine::Clear { request, .. } => *request,
            _ => return,
        };
        let request = request(number);
        tokio::task::spawn_local(async move {
            let answer = link.fulfil(&engine, &request, message).await;
            // If the connection has ended, nobody waits for the answer.
            if let Ok(Some(answer)) = answer {
                let _ended = engine.answer(&request, answer).await;
            }
        });
    }

    /// Does what an engine asks for. `None`: it has its answer already.
    async fn fulfil(
        &self,
        engine: &Engine,
        request: &Request,
        message: FromEngine,
    ) -> io::Result<Option<Answer>> {
        let shut = self.view.borrow().shut.clone();
        match (shut, &message) {
            // The entry is another machine's, and stays.
            (Some(Shut::Excluded(_)), FromEngine::Leave { last: false, .. }) => {
                self.identify(None);
                return Ok(Some(Answer::Done));
            }
            (Some(shut), _) => return Ok(Some(Answer::Refused(shut.reason()))),
            (None, _) => {}
        }
        Ok(Some(match message {
            FromEngine::Commit { commit, .. } => self.commit(engine, commit, Origin::New).await,
            FromEngine::Restore { commits, .. } => {
                for commit in commits {
                    match self.commit(engine, commit, Origin::Lost).await {
                        Answer::Done => {}
                        other => return Ok(Some(other)),
                    }
                }
                Answer::Done
            }
            FromEngine::SendAll { .. } => return self.send_all(engine, request).await,
            FromEngine::Claim { mark, .. } => self.claim(mark).await,
            FromEngine::Publish { first, records, .. } => {
                self.publish(engine, first, &records).await
            }
            FromEngine::EndPublish { commit, .. } => self.end_publish(engine, &commit).await,
            FromEngine::Forget { machine, .. } => self.forget(machine).await,
            FromEngine::Leave { last, .. } => self.leave(engine, last).await,
            FromEngine::Count { .. } => match self.store.count().await {
                Ok(Some((head, records))) => Answer::Count(head, records),
                Ok(None) => Answer::Conflict(None),
                Err(Unreachable(why)) => Answer::Refused(why),
            },
            FromEngine::Clear { head, .. } => {
                answer(insist(Instant::now() + LONG_DEADLINE, || self.store.clear(head)).await)
            }
            _ => return Ok(None),
        }))
    }

    /// Makes a commit. It is repeated as it is until the shared store answers: it can be made once
    /// at most.
    async fn commit(&self, engine: &Engine, commit: Commit, origin: Origin) -> Answer {
        let deadline = Instant::now() + DEADLINE;
        let mut views = self.view.subscribe();
        let is_decided = |view: &View| {
            view.shut.is_some()
                || view.condition.write_error.is_some()
                || obstacle(view, origin).is_none()
        };
        drop(timeout_at(deadline, views.wait_for(is_decided)).await);
        if let Some(why) = obstacle(&self.view.borrow(), origin) {
            return Answer::Refused(why);
        }
        let attempt = || async {
            if engine.accepts(&self.store.identity()) {
                return self.store.commit(&commit).await;
            }
            Ok(Decided::Refused("the link now reaches a different shared store".to_owned()))
        };
        let decided = insist(deadline, attempt).await;
        if let Some(Decided::Made) = decided {
            self.recent.keep([Rc::new(commit)]);
        }
        answer(decided)
    }

    /// Sends all records, as fast as the engine reads them.
    async fn send_all(&self, engine: &Engine, request: &Request) -> io::Result<Option<Answer>> {
        let (pages, mut received) = mpsc::channel(1);
        let forward = async move {
            while let Some(records) = received.recv().await {
                let request = request.number;
                engine.send(&FromLink::Records { request, records, last: None }).await?;
            }
            Ok::<_, io::Error>(())
        };
        // If the engine is gone, `forward` ends, and with it the channel and the reading.
        let (last, sent) = tokio::join!(self.store.records(pages), forward);
        sent?;
        match last {
            Ok(Some(last)) => {
                let (request, records) = (request.number, Vec::new());
                engine.send(&FromLink::Records { request, records, last: Some(last) }).await?;
                Ok(None)
            }
            Ok(None) => Ok(Some(Answer::Refused(self.no_cluster()))),
            Err(Unreachable(why)) => Ok(Some(Answer::Refused(why))),
        }
    }

    fn no_cluster(&self) -> String {
        format!("{} does not exist yet: publish it from the machine that has it", self.about.store)
    }

    /// Gives this machine the lowest free number.
    async fn claim(&self, mark: CommitId) -> Answer {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline {
            let Some(head) = self.look_now(deadline).await else { break };
            if head.is_none() {
                return Answer::Refused(self.no_cluster());
            }
            let (known, free) = {
                let machines = self.machines.borrow();
                (machines.number_of(mark), machines.free_number())
            };
            if let Some(number) = known {
                self.identify(Some((number, mark)));
                return Answer::Number(number);
            }
            let Some(number) = free else {
                return Answer::Refused(
                    "all 64 machine numbers are in use; `hsm cluster forget` frees one".to_owned(),
                );
            };
            let machine = self.entry(number, mark, None);
            // Without an answer, or if another machine was faster, the next look tells.
            let written = timeout_at(deadline, self.store.write_machine(None, &machine)).await;
            if let Ok(Ok(true)) = written {
                self.identify(Some((number, mark)));
                self.own.borrow_mut().has_written(machine, clock::boot_millis());
                return Answer::Number(number);
            }
        }
        Answer::Unknown
    }

    /// The head as a look shows it that begins now; `None` if there was no answer.
    async fn look_now(&self, deadline: Instant) -> Option<Option<Head>> {
        let look = self.ask();
        let mut views = self.view.subscribe();
        let view = views.wait_for(|view| view.look >= look || view.shut.is_some());
        let view = timeout_at(deadline, view).await.ok()?.ok()?;
        view.shut.is_none().then_some(view.head)
    }

    /// Writes records into a shared store without a head.
    async fn publish(&self, engine: &Engine, first: bool, records: &[ArchivedRecord]) -> Answer {
        let mut publication = engine.publication.lock().await;
        let deadline = Instant::now() + LONG_DEADLINE;
        if first {
            let id = random_id();
            let begun = insist(deadline, || self.store.begin_publication(id)).await;
            if begun != Some(Decided::Made) {
                return answer(begun);
            }
            *publication = Some(id);
        }
        let Some(id) = *publication else { return Answer::Refused(BEGIN_ANEW.to_owned()) };
        let written = insist(deadline, || self.store.publish(id, records)).await;
        if written != Some(Decided::Made) {
            *publication = None;
        }
        answer(written)
    }

    /// Makes the head of a shared store that was filled.
    async fn end_publish(&self, engine: &Engine, commit: &Commit) -> Answer {
        let Some(id) = engine.publication.lock().await.take() else {
            return Answer::Refused(BEGIN_ANEW.to_owned());
        };
        let deadline = Instant::now() + LONG_DEADLINE;
        match insist(deadline, || self.store.end_publication(id, commit)).await {
            // An earlier try was made whose answer was lost.
            Some(Decided::Conflict(Some(head))) if head == commit.head => Answer::Done,
            decided => answer(decided),
        }
    }

    /// Removes the entry of a machine that is gone.
    async fn forget(&self, machine: u16) -> Answer {
        if self.own.borrow().identity().is_some_and(|(own, _)| own == machine) {
            return Answer::Refused("this is the machine itself: it can leave".to_owned());
        }
        self.remove(machine).await
    }

    async fn remove(&self, machine: u16) -> Answer {
        let removed = || async { self.store.remove_machine(machine).await.map(|()| Decided::Made) };
        answer(insist(Instant::now() + DEADLINE, removed).await)
    }

    /// Has this machine leave. The last one takes the cluster with it.
    async fn leave(&self, engine: &Engine, last: bool) -> Answer {
        let own = self.own.borrow().identity();
        if last {
            let others: Vec<_> = self
                .machines
                .borrow()
                .seen(clock::boot_millis())
                .into_iter()
                .filter(|seen| Some(seen.machine.number) != own.map(|(number, _)| number))
                .filter(|seen| seen.silent_millis < THERE && !seen.machine.has_left())
                .map(|seen| format!("{} ({})", seen.machine.number, seen.machine.name))
                .collect();
            if !others.is_empty() {
                let others = others.join(", ");
                return Answer::Refused(format!("other machines remain: machine {others}"));
            }
            // What the copy lacks would be lost.
            let head =
                engine.copy().unwrap_or(Head { revision: Revision(0), id: CommitId([0; 16]) });
            let deadline = Instant::now() + LONG_DEADLINE;
            // Or the entry would be written again while the rest is being removed.
            self.identify(None);
            let answer = answer(insist(deadline, || self.store.clear(head)).await);
            if answer != Answer::Done {
                self.identify(own);
            }
            return answer;
        }
        let Some((number, mark)) = own else { return Answer::Done };
        // From now on the entry is not written any more.
        self.identify(None);
        let answer = self.note_leaving(number, mark).await;
        if answer != Answer::Done {
            self.identify(own);
        }
        answer
    }

    /// Writes the last entry of this machine, unless its number is another one's by now.
    async fn note_leaving(&self, number: u16, mark: CommitId) -> Answer {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline && self.look_now(deadline).await.is_some() {
            let found = self.machines.borrow().entry(number).cloned();
            let Some(found) = found.filter(|found| found.mark == mark && !found.has_left()) else {
                return Answer::Done;
            };
            let last = found.after_leaving();
            let _the_next_look_tells =
                timeout_at(deadline, self.store.write_machine(Some(&found), &last)).await;
        }
        Answer::Unknown
    }
}

const BEGIN_ANEW: &str = "the preceding records were not written: publish from the beginning";

fn answer(decided: Option<Decided>) -> Answer {
    match decided {
        Some(Decided::Made) => Answer::Done,
        Some(Decided::Conflict(head)) => Answer::Conflict(head),
        Some(Decided::Refused(why)) => Answer::Refused(why),
        None => Answer::Unknown,
    }
}

/// Why a commit can't be sent now.
fn obstacle(view: &View, origin: Origin) -> Option<String> {
    if let Some(shut) = &view.shut {
        return Some(shut.reason());
    }
    if !view.owns_number || view.condition.is_settling {
        let settling = || "the link is still checking which machines use the store".to_owned();
        return Some(view.condition.write_error.clone().unwrap_or_else(settling));
    }
    // A new commit would fork the history.
    (origin == Origin::New && view.condition.is_outdated)
        .then(|| "the shared store lacks changes that another machine has".to_owned())
}

/// Repeats a call until it is answered. Returns `None` if its outcome is unknown, and logs why.
async fn insist<F: Future<Output = Result<Decided, Unreachable>>>(
    mut deadline: Instant,
    call: impl Fn() -> F,
) -> Option<Decided> {
    let mut reason = None;
    loop {
        match timeout_at(deadline, call()).await {
            // An earlier attempt may have succeeded, so this is not a definite refusal.
            Ok(Ok(Decided::Refused(why))) if reason.is_some() => {
                deadline = deadline.min(Instant::now() + DEADLINE);
                reason = Some(why);
            }
            Ok(Ok(decided)) => return Some(decided),
            Ok(Err(Unreachable(why))) => reason = Some(why),
            Err(_) => {}
        }
        if Instant::now() + PAUSE >= deadline {
            let reason = reason.as_deref().unwrap_or("no answer in time");
            tracing::warn!("the outcome of a write to the shared store is unknown: {reason}");
            return None;
        }
        sleep(PAUSE).await;
    }
}
