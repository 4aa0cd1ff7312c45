//! Makes many handshakes at a time, on a few threads.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::LocalSet;

use crate::failure::Failure;
use crate::handshake::handshake;
use crate::schedule::{Extent, Schedule};
use crate::tally::Tally;
use crate::target::Target;

/// The size and the kind of a load.
#[derive(Clone)]
pub struct Load {
    /// The server.
    pub target: Target,
    /// When the load ends.
    pub extent: Extent,
    /// Handshakes that are begun in each second, however the server responds (an open loop). If
    /// `None`, each of the `concurrency` tasks begins the next one when its last has finished.
    pub rate: Option<f64>,
    /// Most handshakes under way at a time, in all threads together.
    pub concurrency: u16,
    /// Threads of the client; at least one.
    pub threads: u16,
    /// A handshake that takes longer has failed.
    pub timeout: Duration,
}

/// A load that is running.
pub struct Running {
    shared: Arc<Shared>,
    tallies: mpsc::UnboundedReceiver<Tally>,
    /// Threads that have not sent their tally yet.
    threads: usize,
    total: Tally,
}

struct Shared {
    target: Target,
    schedule: Schedule,
    timeout: Duration,
    handshakes: AtomicU64,
    failed: AtomicU64,
    abandoned: watch::Sender<bool>,
}

/// Why a load can't be made, or why its result is unknown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The system refused a thread or an event queue.
    #[error("can't start a load thread: {0}")]
    Thread(#[from] io::Error),
    /// A thread of the load died: a bug.
    #[error("a thread of the load died; its result is lost")]
    Died,
}

impl Load {
    /// Starts the load on threads of its own.
    ///
    /// # Errors
    ///
    /// If the system refuses the threads.
    pub fn start(self) -> Result<Running, LoadError> {
        self.target.warm_up();
        let begun = Instant::now();
        let shared = Arc::new(Shared {
            target: self.target,
            schedule: Schedule::new(begun, self.extent, self.rate),
            timeout: self.timeout,
            handshakes: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            abandoned: watch::Sender::new(false),
        });
        let (sender, tallies) = mpsc::unbounded_channel();
        let threads = self.threads.clamp(1, self.concurrency.max(1));
        for thread in 0..threads {
            // If the tasks don't divide evenly, the first threads get one more.
            let tasks =
                self.concurrency.max(1) / threads + u16::from(thread < self.concurrency % threads);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (shared, sender) = (Arc::clone(&shared), sender.clone());
            std::thread::Builder::new().name(format!("load-{thread}")).spawn(move || {
                // Sending fails only if the result is no longer needed.
                let _unwanted = sender.send(runtime.block_on(run_tasks(&shared, tasks)));
            })?;
        }
        Ok(Running { shared, tallies, threads: usize::from(threads), total: Tally::new(begun) })
    }
}

/// A view of a running load: its counts so far, and a way to stop it.
#[derive(Clone)]
pub(crate) struct Watch {
    shared: Arc<Shared>,
}

impl Running {
    pub(crate) fn watch(&self) -> Watch {
        Watch { shared: Arc::clone(&self.shared) }
    }

    /// Begins no more handshakes and stops those under way, which the tally counts as abandoned.
    pub fn abandon(&self) {
        self.watch().abandon();
    }

    /// Waits until all handshakes have ended. May be cancelled and called again.
    ///
    /// # Errors
    ///
    /// If a thread has died.
    pub async fn finished(&mut self) -> Result<(), LoadError> {
        while self.threads > 0 {
            let tally = self.tallies.recv().await.ok_or(LoadError::Died)?;
            self.threads -= 1;
            self.total.merge(tally);
        }
        Ok(())
    }

    /// The counts; complete after [`Self::finished`].
    pub fn tally(&self) -> &Tally {
        &self.total
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl Watch {
    /// When the load began.
    pub(crate) fn begun(&self) -> Instant {
        self.shared.schedule.begun()
    }

    /// Numbers of successful and of failed handshakes so far.
    pub(crate) fn so_far(&self) -> (u64, u64) {
        (self.shared.handshakes.load(Ordering::Relaxed), self.shared.failed.load(Ordering::Relaxed))
    }

    pub(crate) fn abandon(&self) {
        self.shared.schedule.stop();
        self.shared.abandoned.send_replace(true);
    }
}

async fn run_tasks(shared: &Arc<Shared>, tasks: u16) -> Tally {
    let tally = Rc::new(RefCell::new(Tally::new(shared.schedule.begun())));
    let local = LocalSet::new();
    for _ in 0..tasks {
        let (shared, tally) = (Arc::clone(shared), Rc::clone(&tally));
        local.spawn_local(async move {
            let mut abandoned = shared.abandoned.subscribe();
            tokio::select! {
                () = one_after_the_other(&shared, &tally) => {}
                _ = abandoned.wait_for(|abandoned| *abandoned) => {}
            }
        });
    }
    local.await;
    tally.replace(Tally::new(shared.schedule.begun()))
}

async fn one_after_the_other(shared: &Shared, tally: &RefCell<Tally>) {
    let client = shared.target.another_client();
    let mut first = true;
    while let Some(begun) = shared.schedule.next().await {
        tally.borrow_mut().in_flight += 1;
        let result = one(&client, shared.timeout, first, begun, tally).await;
        first &= result.is_err();
        let now = Instant::now();
        let mut tally = tally.borrow_mut();
        tally.in_flight -= 1;
        match result {
            Ok(latency) => {
                tally.succeeded(latency, now);
                shared.handshakes.fetch_add(1, Ordering::Relaxed);
            }
            Err(failure) => {
                tally.failed(&failure, now);
                shared.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Makes one handshake and closes the connection. The latency counts from `begun` to the client's
/// Finished.
async fn one(
    target: &Target,
    timeout: Duration,
    first: bool,
    begun: Instant,
    tally: &RefCell<Tally>,
) -> Result<Duration, Failure> {
    let limit = Instant::now() + timeout;
    let name = target.server_names.next();
    let (mut connection, elsewhere) =
        tokio::time::timeout_at(limit.into(), handshake(target, &name, first))
            .await
            .map_err(|_| Failure::Timeout)??;
    let latency = begun.elapsed();
    tally.borrow_mut().elsewhere += u64::from(elsewhere);
    if tally.borrow().negotiated.is_none() {
        tally.borrow_mut().negotiated = Some(connection.negotiated());
    }
    if target.request {
        // Boxed, because thousands of tasks would each contain its buffer.
        tokio::time::timeout_at(limit.into(), Box::pin(connection.request(&name)))
            .await
            .map_err(|_| Failure::Timeout)??;
    }
    connection.finish().await?;
    Ok(latency)
}

#[cfg(test)]
mod tests;
