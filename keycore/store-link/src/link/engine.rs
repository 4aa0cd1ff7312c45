//! An engine's connection: reads its requests and sends it updates.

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

use super::commit_cache::first_batch;
use super::{Link, View, clock};
use crate::shared::{SharedStore, Unreachable};

/// Maximum size of an engine's unanswered requests, in KiB. A larger request is admitted alone.
const MAX_PENDING_KIB: u32 = 64 << 10;

/// Overhead charged to each request for its task and its answer, in KiB.
const REQUEST_OVERHEAD_KIB: u32 = 16;

/// Maximum length of an engine's zone and address, in bytes. All machines read them.
const MAX_TEXT_LEN: usize = 300;

/// Commits that an engine has not acknowledged are resent after this time.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for fetching commits from the shared store.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// An engine that has sent its `Hello`.
pub(super) struct Engine {
    pub(super) info: EngineInfo,
    position: Cell<Option<Position>>,
    /// The cluster id in the engine's local copy.
    pub(super) cluster: Cell<Option<[u8; 16]>>,
    /// The identity of the store that the engine has accepted. Commits go to no other store.
    accepted_store: RefCell<Option<String>>,
    /// The commits that were sent to the engine and are not acknowledged yet.
    sent: RefCell<Option<SentBatch>>,
    /// Notified when the engine reports a new position.
    progress: Notify,
    /// Pending `Refresh` requests, each with the sequence number of the poll that answers it.
    refreshes: RefCell<Vec<(u64, Request)>>,
    /// The id of the engine's current publication. The mutex keeps its publication requests in
    /// order.
    pub(super) publication: Mutex<Option<CommitId>>,
    writer: Mutex<OwnedWriteHalf>,
}

/// The content of an engine's `Hello`.
pub(super) struct EngineInfo {
    pub(super) replica: u16,
    pub(super) zone: Option<String>,
    pub(super) address: Option<String>,
    pub(super) stale_for_secs: u32,
}

/// The engine's replication position, from its last `Have` message.
#[derive(Clone, Copy)]
struct Position {
    copy: Option<Head>,
    applied: Revision,
}

/// A batch of commits that was sent to an engine.
struct SentBatch {
    /// The revision that precedes the batch.
    after: Revision,
    first: Rc<Commit>,
    last: Revision,
    sent_at: Instant,
}

/// An unanswered request. It counts against the engine's limit until it is dropped.
pub(super) struct Request {
    pub(super) number: u64,
    _permit: OwnedSemaphorePermit,
}

impl Engine {
    /// Returns the last commit that the engine has applied, or `None` if its store is not a copy.
    pub(super) fn applied(&self) -> Option<Revision> {
        let position = self.position.get()?;
        Some(position.applied.min(position.copy?.revision))
    }

    /// Returns whether the engine has reported its position.
    pub(super) fn has_reported(&self) -> bool {
        self.position.get().is_some()
    }

    /// Returns whether the engine's commits may be sent to the store with this identity.
    pub(super) fn accepts(&self, identity: &str) -> bool {
        self.accepted_store.borrow().as_deref().is_none_or(|accepted| accepted == identity)
    }

    /// Returns the head of the machine's copy.
    pub(super) fn copy(&self) -> Option<Head> {
        self.position.get()?.copy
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

    fn set_position(&self, copy: Option<Head>, applied: Revision) {
        if self.copy() != copy {
            *self.sent.borrow_mut() = None;
            self.progress.notify_one();
        }
        self.position.set(Some(Position { copy, applied }));
    }

    /// Removes and returns the `Refresh` requests that `poll` answers.
    fn take_refreshes(&self, poll: u64) -> Vec<Request> {
        let mut refreshes = self.refreshes.borrow_mut();
        refreshes
            .extract_if(.., |(needed, _)| *needed <= poll)
            .map(|(_, request)| request)
            .collect()
    }
}

impl<S: SharedStore + 'static> Link<S> {
    /// Serves an engine until the connection closes.
    pub(super) async fn serve(self: &Rc<Self>, stream: UnixStream) -> io::Result<()> {
        let (mut reader, mut writer) = stream.into_split();
        let hello = FromLink::Hello { version: VERSION, store: self.info.store.clone() };
        writer.write_all(&frame(&hello).map_err(io::Error::other)?).await?;
        let limit = Arc::new(Semaphore::new(MAX_PENDING_KIB as usize));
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
            return Err(io::Error::other("protocol version mismatch"));
        }
        if zone.iter().chain(&address).any(|text| text.len() > MAX_TEXT_LEN) {
            return Err(io::Error::other("the zone or address is too long"));
        }
        let info = EngineInfo { replica, zone, address, stale_for_secs };
        let engine = Rc::new(Engine {
            info,
            position: Cell::new(None),
            cluster: Cell::new(None),
            accepted_store: RefCell::default(),
            sent: RefCell::default(),
            progress: Notify::new(),
            refreshes: RefCell::default(),
            publication: Mutex::default(),
            writer: Mutex::new(writer),
        });
        self.set_identity(machine);
        self.engines.borrow_mut().push(Rc::clone(&engine));
        tracing::info!("engine {replica} is connected");
        let outcome = tokio::select! {
            outcome = self.read_loop(&engine, &mut reader, &limit) => outcome,
            outcome = self.update_loop(&engine) => outcome,
        };
        self.engines.borrow_mut().retain(|other| !Rc::ptr_eq(other, &engine));
        tracing::info!("engine {replica} is disconnected");
        outcome
    }

    /// Handles an engine's messages until EOF.
    async fn read_loop(
        self: &Rc<Self>,
        engine: &Rc<Engine>,
        reader: &mut OwnedReadHalf,
        limit: &Arc<Semaphore>,
    ) -> io::Result<()> {
        while let Some((message, permit)) = read(reader, limit).await? {
            let request = |number| Request { number, _permit: permit };
            match message {
                FromEngine::Hello { .. } => return Err(io::Error::other("a second Hello")),
                FromEngine::Have { copy, applied } => engine.set_position(copy, applied),
                FromEngine::Expect { cluster, store } => {
                    engine.cluster.set(cluster);
                    engine.accepted_store.replace(store);
                }
                FromEngine::Refresh { request: number } => {
                    let request = request(number);
                    let unavailable = self.view.borrow().unavailable.clone();
                    match unavailable {
                        None => engine.refreshes.borrow_mut().push((self.request_poll(), request)),
                        Some(unavailable) => {
                            engine.answer(&request, Answer::Refused(unavailable.reason())).await?;
                        }
                    }
                }
                other => self.spawn_request(engine, other, request),
            }
        }
        Ok(())
    }

    /// Sends updates to an engine as fast as it reads them. Updates are not queued: a slow engine
    /// gets the latest state next.
    async fn update_loop(&self, engine: &Engine) -> io::Result<()> {
        let mut views = self.view.subscribe();
        let mut poll = 0;
        let mut machines_version = 0;
        let mut unavailable = None;
        let mut condition = None;
        loop {
            let view = views.borrow_and_update().clone();
            // The engine needs the machines and the condition to evaluate the head, so they come
            // first.
            if view.machines_version != machines_version {
                let statuses = self.machines.borrow().statuses(clock::boot_millis());
                engine.send(&FromLink::Machines(statuses)).await?;
                machines_version = view.machines_version;
            }
            if view.poll > 0 && condition.as_ref() != Some(&view.condition) {
                engine.send(&FromLink::Condition(view.condition.clone())).await?;
                condition = Some(view.condition.clone());
            }
            if let Some(cause) = &view.unavailable {
                if unavailable != view.unavailable {
                    engine.send(&cause.message()).await?;
                }
                for request in engine.take_refreshes(u64::MAX) {
                    engine.answer(&request, Answer::Refused(cause.reason())).await?;
                }
            } else if view.poll > poll
                && engine.has_reported()
                && self.send_update(engine, &view).await?
            {
                poll = view.poll;
                for request in engine.take_refreshes(poll) {
                    engine.answer(&request, Answer::Done).await?;
                }
            }
            unavailable.clone_from(&view.unavailable);
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return Ok(()) },
                () = engine.progress.notified() => {}
            }
        }
    }

    /// Sends the result of a poll, with the commits that follow the engine's copy. Returns `false`
    /// if more commits remain, which are sent once the engine has acknowledged these.
    ///
    /// The batch always starts with the commit right after the copy. If it started later, an engine
    /// that can't apply that commit would consider its copy too old and replace it.
    async fn send_update(&self, engine: &Engine, view: &View) -> io::Result<bool> {
        let copy = engine.copy().map(|head| head.revision);
        let (commits, is_complete) = match (copy, view.head) {
            (Some(copy), Some(head)) if copy < head.revision => {
                match self.next_batch(engine, copy, head).await {
                    Ok(batch) => batch,
                    Err(Unreachable(reason)) => {
                        tracing::debug!("the commits after {copy} were not received: {reason}");
                        return Ok(false);
                    }
                }
            }
            _ => (Vec::new(), true),
        };
        let commits = commits.into_iter().map(Rc::unwrap_or_clone).collect();
        engine
            .send(&FromLink::News { asked_at: view.poll_started_at, head: view.head, commits })
            .await?;
        Ok(is_complete)
    }

    /// Returns the commits to send to an engine whose copy is at `copy`, and whether there is
    /// nothing more to send it for now.
    async fn next_batch(
        &self,
        engine: &Engine,
        copy: Revision,
        head: Head,
    ) -> Result<(Vec<Rc<Commit>>, bool), Unreachable> {
        let mut is_resend = false;
        if let Some(sent) = engine.sent.borrow().as_ref().filter(|sent| sent.after == copy) {
            if sent.sent_at.elapsed() < RESEND_INTERVAL {
                return Ok((vec![Rc::clone(&sent.first)], sent.last >= head.revision));
            }
            is_resend = true;
        }
        let commits = self.commits_after(copy, head).await?;
        let (Some(first), Some(last)) = (commits.first(), commits.last()) else {
            return Ok((commits, true));
        };
        // Later commits are of no use to a copy that is too old.
        let is_too_old = first.base().revision != copy;
        let last = if is_too_old { head.revision } else { last.head.revision };
        let sent =
            SentBatch { after: copy, first: Rc::clone(first), last, sent_at: Instant::now() };
        *engine.sent.borrow_mut() = Some(sent);
        Ok((commits, is_resend || last >= head.revision))
    }

    /// Returns the commits after `after` that fit into one message. If the shared store no longer
    /// has the next one, returns only its oldest commit.
    async fn commits_after(
        &self,
        after: Revision,
        head: Head,
    ) -> Result<Vec<Rc<Commit>>, Unreachable> {
        let cached = self.commit_cache.after(after);
        if !cached.is_empty() {
            return Ok(cached);
        }
        let _guard = self.commit_cache.lock_fetch().await;
        let cached = self.commit_cache.after(after);
        if !cached.is_empty() {
            return Ok(cached);
        }
        let commits = timeout(FETCH_TIMEOUT, self.store.commits(after, head.revision))
            .await
            .map_err(|_| Unreachable("no answer in time".to_owned()))??;
        let commits: Vec<_> = commits.into_iter().map(Rc::new).collect();
        if commits.first().is_some_and(|first| first.head.revision != after.next()) {
            return Ok(commits.into_iter().take(1).collect());
        }
        self.commit_cache.insert(commits.iter().cloned());
        Ok(first_batch(commits.into_iter()))
    }
}

/// Reads a message, or returns `None` at EOF. Waits while the engine has too many unanswered
/// requests.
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
    let permit =
        u32::try_from(length >> 10).unwrap_or(u32::MAX).saturating_add(REQUEST_OVERHEAD_KIB);
    let permit = Arc::clone(limit)
        .acquire_many_owned(permit.min(MAX_PENDING_KIB))
        .await
        .map_err(io::Error::other)?;
    let mut message = vec![0; length];
    reader.read_exact(&mut message).await?;
    let message = decode(&message).ok_or_else(|| io::Error::other("unexpected message type"))?;
    Ok(Some((message, permit)))
}
