//! The thread that reads what `hsm-store-link` sends.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use keycore_link::{Answer, Commit, CommitId, FromLink, Head, VERSION};
use keycore_store::SharedCopy;

use super::news::{Finding, Follower};
use super::parted::Parted;
use super::stream::Writer;
use super::{Reply, State, StoreLink, Task};
use crate::clock::Clock;
use crate::exit::ExitOnPanic;
use crate::logging::RateLimit;

/// Longest wait for the link's first message.
const HELLO: Duration = Duration::from_secs(5);

/// Starts the thread; it serves one connection after the other.
pub(super) fn start(
    link: StoreLink,
    copy: SharedCopy,
    parted: Parted,
    streams: Receiver<UnixStream>,
) -> io::Result<()> {
    let follower = Follower::new(copy, link.0.clock);
    let failures = RateLimit::default();
    let mut reader = Reader { link, follower, parted, introduced: None, failures };
    std::thread::Builder::new().name("link".into()).spawn(move || {
        let _guard = ExitOnPanic;
        for stream in streams {
            let Err(error) = reader.serve(stream);
            let was_connected = reader.link.state().connection.is_some();
            reader.link.state().disconnect();
            reader.link.0.changed.notify_all();
            if was_connected {
                tracing::warn!(
                    "hsm-store-link is gone ({error}); nothing can be changed meanwhile"
                );
            } else {
                reader.complain(&error);
            }
        }
    })?;
    Ok(())
}

struct Reader {
    link: StoreLink,
    follower: Follower,
    parted: Parted,
    /// The machine's number and mark, as the link was told.
    introduced: Option<(u16, CommitId)>,
    failures: RateLimit,
}

impl Reader {
    /// Reads messages until the connection ends.
    fn serve(&mut self, stream: UnixStream) -> Result<std::convert::Infallible, io::Error> {
        let (writer, mut messages) = Writer::split(stream)?;
        messages.socket().set_read_timeout(Some(HELLO))?;
        self.introduced = self.follower.machine().map_err(io::Error::other)?;
        writer.send(&self.link.0.hello(self.introduced));
        let store = match messages.next()? {
            FromLink::Hello { version: VERSION, store } => store,
            FromLink::Hello { version, .. } => {
                return Err(io::Error::other(format!(
                    "hsm-store-link sends messages of version {version}, this engine reads \
                     {VERSION}: install both from one release"
                )));
            }
            _ => return Err(io::Error::other("hsm-store-link did not begin with its hello")),
        };
        messages.socket().set_read_timeout(None)?;
        tracing::info!(store, "hsm-store-link is connected");
        {
            let mut state = self.link.state();
            state.connection = Some(Arc::new(writer));
            state.store = store;
            state.heard = self.link.0.clock.mono();
            state.unreachable = None;
        }
        self.link.0.changed.notify_all();
        self.link.tell();
        loop {
            self.take(messages.next()?)?;
        }
    }

    fn take(&mut self, message: FromLink) -> io::Result<()> {
        match message {
            FromLink::Hello { .. } => return Err(io::Error::other("a second hello")),
            FromLink::News { asked_at, head, commits } => {
                let asked_at = Clock::at_boottime(Duration::from_millis(asked_at));
                // A time in the future would put off the end of `stale-for`.
                self.take_news(asked_at.min(self.link.0.clock.mono()), head, &commits);
                if self.follower.machine_is_other_than(self.introduced) {
                    return Err(io::Error::other("it is greeted again with the machine's number"));
                }
            }
            FromLink::Machines(machines) => {
                let now = self.link.0.clock.mono();
                self.link.state().machines = (machines, now);
            }
            FromLink::Excluded(why) => self.link.state().note_trouble(Some(why)),
            FromLink::Unreachable(why) => {
                let mut state = self.link.state();
                if state.unreachable.is_none() {
                    tracing::warn!("the shared store is out of reach: {why}");
                }
                state.unreachable = Some(why);
            }
            FromLink::Answer { request, answer } => self.answer(request, answer),
            FromLink::Records { request, records, last } => {
                let sender = self.link.state().waiting.get(&request).cloned();
                let is_last = last.is_some();
                // This waits while the copier writes the records before. It may have given up.
                let taken = sender
                    .is_some_and(|sender| sender.send(Reply::Records { records, last }).is_ok());
                if is_last || !taken {
                    self.link.state().waiting.remove(&request);
                }
            }
        }
        self.link.state().heard = self.link.0.clock.mono();
        self.link.0.changed.notify_all();
        Ok(())
    }

    fn take_news(&mut self, asked_at: Duration, shared: Option<Head>, commits: &[Commit]) {
        let found = self.follower.apply(asked_at, shared, commits);
        let copy = self.follower.head();
        let found = found.map(|finding| self.parted.complete(finding, copy));
        let is_replaced = self.parted.is_replaced_by(copy);
        if let Ok(Err(error)) = found.as_ref().map(|finding| self.parted.note(finding, copy)) {
            self.complain(&error);
        }
        let mut state = self.link.state();
        if state.unreachable.take().is_some() {
            tracing::info!("the shared store is in reach again");
        }
        state.shared = Some(shared);
        if let Some(history) = &mut state.history {
            history.extend(commits.iter().map(|commit| commit.head));
        }
        let found = if state.forged { found.map(|_| Finding::Forged) } else { found };
        if is_replaced && found.is_ok() {
            // The other history may have an older cluster key, or other keys for sessions.
            state.restart = Some("this machine has taken over the shared store's history");
        }
        state.complete = matches!(found, Ok(Finding::Complete));
        let has_changed = state.copy != copy;
        state.copy = copy;
        match &found {
            Ok(finding) => {
                state.note_trouble(finding.trouble().map(str::to_owned));
                state.task = match finding {
                    Finding::TooOld => Some(Task::CopyAll),
                    Finding::Lost => Some(Task::Restore),
                    _ => None,
                };
                if *finding == Finding::Complete {
                    state.contact = state.contact.max(Some(asked_at));
                }
            }
            Err(error) => {
                drop(state);
                self.complain(error);
                return;
            }
        }
        let follower = state.follower.upgrade().filter(|_| has_changed);
        drop(state);
        if let Some(follower) = follower {
            // If it is full, the thread has been woken and has not looked yet.
            let _woken = follower.try_send(());
        }
        self.link.tell();
        if found.is_ok_and(|finding| finding == Finding::Complete)
            && let Err(error) = self.follower.note_contact(asked_at)
        {
            self.complain(&error);
        }
    }

    fn answer(&mut self, request: u64, answer: Answer) {
        let mut state = self.link.state();
        if let Some((_, since)) = state.refresh.take_if(|(asked, _)| *asked == request) {
            // The news before this answer are of a look that began after the question.
            if answer == Answer::Done && state.complete {
                state.contact = state.contact.max(Some(since));
            }
        } else if let Some(sender) = state.waiting.remove(&request) {
            // Whoever asked may have given up.
            let _taken = sender.try_send(Reply::Answer(answer));
        }
    }

    fn complain(&mut self, error: &dyn std::fmt::Display) {
        if let Some(more) = self.failures.admit(self.link.0.clock.mono()) {
            tracing::error!(more, "news of other machines can't be taken: {error}");
        }
    }
}

impl State {
    /// Notes why nothing can be changed although the shared store answers.
    fn note_trouble(&mut self, trouble: Option<String>) {
        if self.trouble != trouble {
            match &trouble {
                Some(trouble) => tracing::error!("nothing can be changed: {trouble}"),
                None => tracing::info!("this machine and the shared store agree again"),
            }
            self.trouble = trouble;
        }
    }
}
