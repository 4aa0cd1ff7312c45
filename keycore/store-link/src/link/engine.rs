//! An engine's connection: what is read from it, and the news that it gets.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use keycore_link::{
    Answer, Commit, CommitId, FromEngine, FromLink, Head, Revision, VERSION, decode, frame,
    frame_length,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::commit_cache::first_of;
use super::{Link, View, clock};
use crate::shared::{SharedStore, Unreachable};

/// KiB of requests that an engine may have without an answer. One that is larger comes alone.
const UNANSWERED: u32 = 64 << 10;

/// KiB that the smallest request counts for: its task and its answer.
const LEAST: u32 = 16;

/// Longest zone and address of an engine, in bytes. All machines read them.
const LONGEST_TEXT: usize = 300;

/// An engine that was sent commits and does not take them gets them again after this time.
const RESEND: Duration = Duration::from_secs(1);

/// How long the shared store may take to send commits.
const PATIENCE: Duration = Duration::from_secs(5);

/// An engine that has introduced itself.
pub(super) struct Engine {
    pub(super) about: EngineInfo,
    has: Cell<Option<Has>>,
    /// The id of the cluster in its copy.
    pub(super) cluster: Cell<Option<[u8; 16]>>,
    /// The identity of the only store that may get its commits.
    accepted: RefCell<Option<String>>,
    /// The commits that it was sent and has not taken yet.
    sent: RefCell<Option<Sent>>,
    /// Its copy has changed.
    progress: Notify,
    /// Its requests to look at the shared store, each with the look that answers it.
    refreshes: RefCell<Vec<(u64, Request)>>,
    /// The publication that it fills. Its requests for that wait here in their order.
    pub(super) publication: Mutex<Option<CommitId>>,
    writer: Mutex<OwnedWriteHalf>,
}

/// What an engine says about itself at first.
pub(super) struct EngineInfo {
    pub(super) replica: u16,
    pub(super) zone: Option<String>,
    pub(super) address: Option<String>,
    pub(super) stale_for_secs: u32,
}

/// What an engine has.
#[derive(Clone, Copy)]
struct Has {
    copy: Option<Head>,
    applied: Revision,
}

/// Commits that were sent.
struct Sent {
    /// The copy that they follow.
    after: Revision,
    first: Rc<Commit>,
    last: Revision,
    at: Instant,
}

/// A request without an answer. It counts against the engine's limit until it is dropped.
pub(super) struct Request {
    pub(super) number: u64,
    _counts: OwnedSemaphorePermit,
}

impl Engine {
    /// Up to where its memory has the cluster's commits; `None` while its store is no copy.
    pub(super) fn applied(&self) -> Option<Revision> {
        let has = self.has.get()?;
        Some(has.applied.min(has.copy?.revision))
    }

    /// Whether it has reported its copy.
    pub(super) fn is_introduced(&self) -> bool {
        self.has.get().is_some()
    }

    /// Whether the store with this identity may get its commits.
    pub(super) fn accepts(&self, identity: &str) -> bool {
        self.accepted.borrow().as_deref().is_none_or(|accepted| accepted == identity)
    }

    /// Where the machine's copy ends.
    pub(super) fn copy(&self) -> Option<Head> {
        self.has.get()?.copy
    }

    /// Sends a message. Waits while the engine does not read.
    pub(super) async fn send(&self, message: &FromLink) -> io::Result<()> {
        let frame = frame(message).map_err(io::Error::other)?;
        self.writer.lock().await.write_all(&frame).await
    }

    /// Answers a request.
    pub(super) async fn answer(&self, request: &Request, answer: Answer) -> io::Result<()> {
        self.send(&FromLink::Answer { request: request.number, answer }).await
    }

    fn takes(&self, copy: Option<Head>, applied: Revision) {
        if self.copy() != copy {
            *self.sent.borrow_mut() = None;
            self.progress.notify_one();
        }
        self.has.set(Some(Has { copy, applied }));
    }

    /// The requests that are answered by this look.
    fn refreshed_by(&self, look: u64) -> Vec<Request> {
        let mut refreshes = self.refreshes.borrow_mut();
        refreshes.extract_if(.., |(needed, _)| *needed <= look).map(|(_, it)| it).collect()
    }
}

impl<S: SharedStore + 'static> Link<S> {
    /// Serves an engine until the connection ends.
    pub(super) async fn serve(self: &Rc<Self>, stream: UnixStream) -> io::Result<()> {
        let (mut reader, mut writer) = stream.into_split();
        let hello = FromLink::Hello { version: VERSION, store: self.about.store.clone() };
        writer.write_all(&frame(&hello).map_err(io::Error::other)?).await?;
        let limit = Arc::new(Semaphore::new(UNANSWERED as usize));
        let Some((hello, _)) = read(&mut reader, &limit).await? else { return Ok(()) };
        let FromEngine::Hello { version, machine, replica, zone, address, stale_for_secs } = hello
        else {
            return Err(io::Error::other("its first message was not Hello"));
        };
        if version != VERSION {
            tracing::error!(
                "engine {replica} uses protocol version {version}, but this program uses \
                 {VERSION}: install both from the same release"
            );
            return Err(io::Error::other("another version"));
        }
        if zone.iter().chain(&address).any(|text| text.len() > LONGEST_TEXT) {
            return Err(io::Error::other("the zone or address is too long"));
        }
        let about = EngineInfo { replica, zone, address, stale_for_secs };
        let engine = Rc::new(Engine {
            about,
            has: Cell::new(None),
            cluster: Cell::new(None),
            accepted: RefCell::default(),
            sent: RefCell::default(),
            progress: Notify::new(),
            refreshes: RefCell::default(),
            publication: Mutex::default(),
            writer: Mutex::new(writer),
        });
        self.identify(machine);
        self.engines.borrow_mut().push(Rc::clone(&engine));
        tracing::info!("engine {replica} is connected");
        let outcome = tokio::select! {
            outcome = self.listen(&engine, &mut reader, &limit) => outcome,
            outcome = self.tell(&engine) => outcome,
        };
        self.engines.borrow_mut().retain(|other| !Rc::ptr_eq(other, &engine));
        tracing::info!("engine {replica} is gone");
        outcome
    }

    /// Takes an engine's messages until there are no more.
    async fn listen(
        self: &Rc<Self>,
        engine: &Rc<Engine>,
        reader: &mut OwnedReadHalf,
        limit: &Arc<Semaphore>,
    ) -> io::Result<()> {
        while let Some((message, counts)) = read(reader, limit).await? {
            let request = |number| Request { number, _counts: counts };
            match message {
                FromEngine::Hello { .. } => return Err(io::Error::other("a second Hello")),
                FromEngine::Have { copy, applied } => engine.takes(copy, applied),
                FromEngine::Expect { cluster, store } => {
                    engine.cluster.set(cluster);
                    engine.accepted.replace(store);
                }
                FromEngine::Refresh { request: number } => {
                    let request = request(number);
                    let shut = self.view.borrow().shut.clone();
                    match shut {
                        None => engine.refreshes.borrow_mut().push((self.ask(), request)),
                        Some(shut) => {
                            engine.answer(&request, Answer::Refused(shut.reason())).await?;
                        }
                    }
                }
                other => self.begin(engine, other, request),
            }
        }
        Ok(())
    }

    /// Tells an engine what is new, as fast as it reads. What it misses meanwhile is not kept for
    /// it: it gets the newest state next.
    async fn tell(&self, engine: &Engine) -> io::Result<()> {
        let mut views = self.view.subscribe();
        let (mut look, mut machines, mut shut) = (0, 0, None);
        let mut condition = None;
        loop {
            let view = views.borrow_and_update().clone();
            // The engine judges the head by these two, so they come first.
            if view.machines != machines {
                let seen = self.machines.borrow().seen(clock::boot_millis());
                engine.send(&FromLink::Machines(seen)).await?;
                machines = view.machines;
            }
            if view.look > 0 && condition.as_ref() != Some(&view.condition) {
                engine.send(&FromLink::Condition(view.condition.clone())).await?;
                condition = Some(view.condition.clone());
            }
            if let Some(why) = &view.shut {
                if shut != view.shut {
                    engine.send(&why.message()).await?;
                }
                for request in engine.refreshed_by(u64::MAX) {
                    engine.answer(&request, Answer::Refused(why.reason())).await?;
                }
            } else if view.look > look
                && engine.is_introduced()
                && self.tell_news(engine, &view).await?
            {
                look = view.look;
                for request in engine.refreshed_by(look) {
                    engine.answer(&request, Answer::Done).await?;
                }
            }
            shut.clone_from(&view.shut);
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return Ok(()) },
                () = engine.progress.notified() => {}
            }
        }
    }

    /// Tells an engine what a look has shown, with the commits that follow its copy. Returns false
    /// if there are more, which it gets when it has taken these.
    ///
    /// The first commit is always the one that follows the copy: by any later one, an engine that
    /// can't take the first would find its copy too old, and replace it.
    async fn tell_news(&self, engine: &Engine, view: &View) -> io::Result<bool> {
        let copy = engine.copy().map(|head| head.revision);
        let (commits, is_all) = match (copy, view.head) {
            (Some(copy), Some(head)) if copy < head.revision => {
                match self.following_copy(engine, copy, head).await {
                    Ok(found) => found,
                    Err(Unreachable(why)) => {
                        tracing::debug!("the commits after {copy} were not received: {why}");
                        return Ok(false);
                    }
                }
            }
            _ => (Vec::new(), true),
        };
        let commits = commits.into_iter().map(Rc::unwrap_or_clone).collect();
        engine.send(&FromLink::News { asked_at: view.asked_at, head: view.head, commits }).await?;
        Ok(is_all)
    }

    /// The commits that an engine with this copy is sent now, and whether it has been sent all that
    /// it can be.
    async fn following_copy(
        &self,
        engine: &Engine,
        copy: Revision,
        head: Head,
    ) -> Result<(Vec<Rc<Commit>>, bool), Unreachable> {
        let mut is_repeated = false;
        if let Some(sent) = engine.sent.borrow().as_ref().filter(|sent| sent.after == copy) {
            if sent.at.elapsed() < RESEND {
                return Ok((vec![Rc::clone(&sent.first)], sent.last >= head.revision));
            }
            is_repeated = true;
        }
        let commits = self.following(copy, head).await?;
        let (Some(first), Some(last)) = (commits.first(), commits.last()) else {
            return Ok((commits, true));
        };
        // A copy that is too old does not get nearer by what comes later.
        let is_too_old = first.base().revision != copy;
        let last = if is_too_old { head.revision } else { last.head.revision };
        let sent = Sent { after: copy, first: Rc::clone(first), last, at: Instant::now() };
        *engine.sent.borrow_mut() = Some(sent);
        Ok((commits, is_repeated || last >= head.revision))
    }

    /// The commits after `after`, as many as fit into a message. If the shared store has the next
    /// one no more, this is the oldest that it has.
    async fn following(&self, after: Revision, head: Head) -> Result<Vec<Rc<Commit>>, Unreachable> {
        let kept = self.recent.after(after);
        if !kept.is_empty() {
            return Ok(kept);
        }
        let _alone = self.recent.ask().await;
        let kept = self.recent.after(after);
        if !kept.is_empty() {
            return Ok(kept);
        }
        let commits = timeout(PATIENCE, self.store.commits(after, head.revision))
            .await
            .map_err(|_| Unreachable("no answer in time".to_owned()))??;
        let commits: Vec<_> = commits.into_iter().map(Rc::new).collect();
        if commits.first().is_some_and(|first| first.head.revision != after.next()) {
            return Ok(commits.into_iter().take(1).collect());
        }
        self.recent.keep(commits.iter().cloned());
        Ok(first_of(commits.into_iter()))
    }
}

/// Reads a message; `None` at the end of the connection. Waits as long as the engine has too many
/// requests without an answer.
async fn read(
    reader: &mut OwnedReadHalf,
    limit: &Arc<Semaphore>,
) -> io::Result<Option<(FromEngine, OwnedSemaphorePermit)>> {
    let mut length = [0; 4];
    match reader.read_exact(&mut length).await {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let length = frame_length(length).map_err(io::Error::other)?;
    let counts = u32::try_from(length >> 10).unwrap_or(u32::MAX).saturating_add(LEAST);
    let counts = Arc::clone(limit)
        .acquire_many_owned(counts.min(UNANSWERED))
        .await
        .map_err(io::Error::other)?;
    let mut message = vec![0; length];
    reader.read_exact(&mut message).await?;
    let message = decode(&message).ok_or_else(|| io::Error::other("unexpected message type"))?;
    Ok(Some((message, counts)))
}
