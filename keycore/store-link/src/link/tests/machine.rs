//! Test machines: a real link, and fake engines that speak the protocol of `hsm-engine`.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use keycore_link::{
    Answer, Commit, CommitId, Content, FromEngine, FromLink, Head, Revision, VERSION, decode, frame,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::timeout;

use super::super::Link;
use super::super::process_info::{ProcessInfo, random_id};
use super::memory::{MemoryStore, Network};

/// Timeout for everything that a test waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a test on one thread, as the program does.
pub(super) fn run_local(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

/// A machine with a link, at first without engines.
pub(super) struct Machine {
    pub(super) network: Rc<Network>,
    pub(super) directory: TempDir,
    /// The machine's number and the random mark of its entry; `None` if it has no number yet.
    pub(super) identity: Option<(u16, CommitId)>,
    /// The boot id, which stays the same when the link restarts.
    boot: CommitId,
    link: JoinHandle<()>,
}

impl Machine {
    pub(super) fn new(memory: &Rc<MemoryStore>, number: u16) -> Self {
        Self::with_identity(memory, Some((number, CommitId([number as u8; 16]))))
    }

    pub(super) fn with_identity(
        memory: &Rc<MemoryStore>,
        identity: Option<(u16, CommitId)>,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let network = Network::new(memory);
        let boot = random_id();
        let link = start(&network, directory.path(), boot);
        Self { network, directory, identity, boot, link }
    }

    /// Kills the link and starts another one.
    pub(super) fn restart_link(&mut self) {
        self.link.abort();
        self.link = start(&self.network, self.directory.path(), self.boot);
    }

    /// Starts an engine whose copy ends at `copy`.
    pub(super) async fn engine(&self, replica: u16, copy: Option<Head>) -> Engine {
        let path = self.directory.path().join(format!("link-{replica}.sock"));
        let _old = std::fs::remove_file(&path);
        let listener = UnixListener::bind(path).unwrap();
        let mut engine = Engine {
            stream: accept(&listener).await,
            listener,
            replica,
            identity: self.identity,
            copy,
        };
        engine.send_hello().await;
        engine
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.link.abort();
    }
}

fn start(network: &Rc<Network>, directory: &Path, boot: CommitId) -> JoinHandle<()> {
    let info = ProcessInfo::new("memory".to_owned(), directory.to_owned());
    spawn_local(Link::new(Rc::clone(network), ProcessInfo { boot, ..info }).run())
}

async fn accept(listener: &UnixListener) -> UnixStream {
    timeout(TIMEOUT, listener.accept()).await.expect("the link connects").unwrap().0
}

/// A fake engine that tracks only the head of its copy.
pub(super) struct Engine {
    listener: UnixListener,
    pub(super) stream: UnixStream,
    replica: u16,
    identity: Option<(u16, CommitId)>,
    pub(super) copy: Option<Head>,
}

impl Engine {
    async fn send_hello(&mut self) {
        self.send(&FromEngine::Hello {
            version: VERSION,
            machine: self.identity,
            replica: self.replica,
            zone: None,
            address: Some(format!("tcp://10.0.0.1:{}", 2223 + self.replica)),
            stale_for_secs: 3600,
        })
        .await;
        self.send_have().await;
    }

    /// Accepts the connection of a restarted link.
    pub(super) async fn reconnect(&mut self) {
        self.stream = accept(&self.listener).await;
        self.send_hello().await;
    }

    pub(super) async fn send(&mut self, message: &FromEngine) {
        self.stream.write_all(&frame(message).unwrap()).await.unwrap();
    }

    pub(super) async fn send_have(&mut self) {
        let applied = self.copy.map_or(Revision(0), |head| head.revision);
        self.send(&FromEngine::Have { copy: self.copy, applied }).await;
    }

    /// The next message from the link.
    pub(super) async fn receive(&mut self) -> FromLink {
        let read = async {
            let length = self.stream.read_u32().await.unwrap();
            let mut message = vec![0; length as usize];
            self.stream.read_exact(&mut message).await.unwrap();
            decode(&message).unwrap()
        };
        timeout(TIMEOUT, read).await.expect("a message from the link")
    }

    /// Applies updates, as an engine does, until `matcher` returns `Some` for a message.
    pub(super) async fn wait_for<T>(
        &mut self,
        mut matcher: impl FnMut(&FromLink) -> Option<T>,
    ) -> T {
        let search = async {
            loop {
                let message = self.receive().await;
                if let FromLink::News { commits, .. } = &message {
                    self.apply(commits).await;
                }
                if let Some(value) = matcher(&message) {
                    return value;
                }
            }
        };
        timeout(TIMEOUT, search).await.expect("the awaited message")
    }

    async fn apply(&mut self, commits: &[Commit]) {
        let before = self.copy;
        for commit in commits {
            if Some(commit.base()) == self.copy {
                self.copy = Some(commit.head);
            }
        }
        if self.copy != before {
            self.send_have().await;
        }
    }

    /// The answer to a request.
    pub(super) async fn answer(&mut self, request: u64) -> Answer {
        self.wait_for(|message| match message {
            FromLink::Answer { request: number, answer } if *number == request => {
                Some(answer.clone())
            }
            _ => None,
        })
        .await
    }

    /// Applies updates until the copy has this commit.
    pub(super) async fn catch_up_to(&mut self, head: Head) {
        let search = async {
            while self.copy.is_none_or(|copy| copy.revision < head.revision) {
                if let FromLink::News { commits, .. } = self.receive().await {
                    self.apply(&commits).await;
                }
            }
        };
        timeout(TIMEOUT, search).await.expect("the commits up to the head");
    }

    /// An empty commit that follows the copy.
    pub(super) fn next(&self) -> Commit {
        commit_after(self.copy.unwrap(), self.identity.map_or(0, |(number, _)| number))
    }
}

/// A commit without changes that follows `base`.
pub(super) fn commit_after(base: Head, machine: u16) -> Commit {
    Commit {
        before: base.id,
        head: Head { revision: base.revision.next(), id: random_id() },
        machine,
        content: Content::Changes(Vec::new()),
        mac: [0; 32],
    }
}
