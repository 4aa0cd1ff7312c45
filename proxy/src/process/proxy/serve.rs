//! From a proxy that holds its ports to the end of its last connection.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::running::{Ended, Running, Workers, drained, first_end};
use super::signals::Signals;
use super::{Proxy, RunError};
use crate::acme;
use crate::generation::Generation;
use crate::process;
use crate::process::certificate_watch::Watch;
use crate::process::notify::{notify, watchdog_interval};
use crate::process::reload::{self, Reloader};
use crate::process::upgrade::{Attempt, Predecessor, Program, first_process};
use crate::shutdown::{Shutdown, ShutdownHandle};
use crate::worker::{self, Shared};

/// How long a process that takes over waits until engines can be asked.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How often to check whether they can.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// How long workers may take to hand over copies of their sockets.
const SHARE_TIMEOUT: Duration = Duration::from_secs(5);

impl Proxy {
    /// Serves until SIGTERM or SIGINT, and drains. A second signal ends the drain at once.
    ///
    /// With a configuration file, reloads it on SIGHUP, and when it or a file that it names has
    /// changed. A configuration that can't be used changes nothing: the log and the metrics say so.
    /// On SIGUSR2, starts its program anew, lets that take over its sockets, and drains when it
    /// has.
    ///
    /// On SIGUSR1 it opens its access log anew.
    ///
    /// Calls `serving` once the workers run and signals are caught. Raises the process's limit of
    /// open files.
    ///
    /// # Errors
    ///
    /// [`RunError`] if a worker can't start or fails.
    pub fn run(mut self, serving: impl FnOnce()) -> Result<(), RunError> {
        process::raise_file_limit(self.shared.generation.borrow().limits.connections);
        let (handle, shutdown) = Shutdown::new();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(RunError::Start)?;
        let (signals, background) = {
            // Signals are caught by the runtime that is entered.
            let _guard = runtime.enter();
            let signals = Signals::new().map_err(RunError::Start)?;
            (signals, Background::of(&mut self).map_err(RunError::Start)?)
        };
        let predecessor = self.predecessor.take();
        let (shared, reloader, admin) = (Arc::clone(&self.shared), self.reloader(), self.admin);
        let main = MainThread { signals, handle, shared, reloader, admin };
        let running = self.start(&shutdown, predecessor.is_none())?;
        serving();
        // The watchdog gets its messages to the end of the drain.
        runtime.spawn(feed_watchdog(Arc::clone(&main.shared)));
        runtime.block_on(main.run(running, predecessor, background))
    }

    /// Serves until `shutdown` is requested, and drains. Handles no signals.
    ///
    /// # Errors
    ///
    /// [`RunError`] if a worker can't start or fails.
    pub fn run_until(self, shutdown: &Shutdown) -> Result<(), RunError> {
        self.start(shutdown, true)?.workers.join()
    }

    fn start(self, shutdown: &Shutdown, listen: bool) -> Result<Running, RunError> {
        let (alive, ended) = mpsc::unbounded_channel();
        let mut listeners = self.listeners;
        if listen {
            self.reloader.listen(std::mem::take(&mut listeners));
        }
        let watch = Watch::start(self.reloader.clone()).map_err(RunError::Start)?;
        let mut workers = Workers { threads: Vec::new(), pid_file: self.pid_file, _watch: watch };
        for post in self.workers {
            let (shared, shutdown, alive) =
                (Arc::clone(&self.shared), shutdown.clone(), alive.clone());
            let thread =
                thread::Builder::new().name(format!("worker-{}", post.number)).spawn(move || {
                    // Dropped however the thread ends, also by a panic.
                    let _ended = Ended(alive);
                    worker::run(shared, post, shutdown)
                });
            workers.threads.push(thread.map_err(RunError::Start)?);
        }
        if listen {
            notify("READY=1");
        }
        for address in &self.addresses {
            tracing::info!(%address, workers = workers.threads.len(), "serving");
        }
        Ok(Running { workers, listeners, ended })
    }
}

/// What the main thread does besides waiting for signals, as long as the workers serve.
struct Background {
    /// Opens the access log anew, orders certificates, shares limits, and reloads.
    upkeep: Pin<Box<dyn Future<Output = Infallible>>>,
    /// The id of the process that has taken over.
    successor: Pin<Box<dyn Future<Output = u32>>>,
    attempt: Arc<Attempt>,
}

impl Background {
    /// To be called inside the runtime.
    fn of(proxy: &mut Proxy) -> io::Result<Self> {
        let Shared { generation, keys, challenges, metrics, tickets, .. } = &*proxy.shared;
        let reopening = reopen_log(generation.clone(), signal(SignalKind::user_defined1())?);
        let certificates = acme::run(
            generation.clone(),
            |generation| generation.acme.clone(),
            Arc::clone(keys),
            Arc::clone(challenges),
            Arc::clone(&metrics.acme),
        );
        let sealer = tickets.for_shared_limits();
        let limits =
            process::shared_limits::follow(generation.clone(), sealer, Arc::clone(metrics));
        let upkeep = async move { tokio::join!(reopening, certificates, limits).0 };
        let attempt = Arc::new(Attempt::default());
        let Some(watched) = proxy.watched.take() else {
            // Without a configuration file there is nothing to reload. Then SIGHUP and SIGUSR2 end
            // the process, as they do by default.
            let upkeep = Box::pin(upkeep);
            return Ok(Self { upkeep, successor: Box::pin(std::future::pending()), attempt });
        };
        let reloads = reload::follow(proxy.reloader(), watched, signal(SignalKind::hangup())?);
        let program = Program::of_this_process()?;
        let asked = signal(SignalKind::user_defined2())?;
        let successor = hand_over(program, proxy.reloader(), asked, Arc::clone(&attempt));
        let upkeep = Box::pin(async move { tokio::join!(upkeep, reloads).0 });
        Ok(Self { upkeep, successor: Box::pin(successor), attempt })
    }
}

/// The main thread while the workers serve and drain.
struct MainThread {
    signals: Signals,
    /// Makes the workers drain.
    handle: ShutdownHandle,
    shared: Arc<Shared>,
    reloader: Reloader,
    admin: Option<SocketAddr>,
}

impl MainThread {
    /// Takes over from the previous process, if there is one, and serves until something ends the
    /// service. Returns when all workers have ended.
    async fn run(
        mut self,
        running: Running,
        predecessor: Option<Predecessor>,
        background: Background,
    ) -> Result<(), RunError> {
        let Running { workers, listeners, mut ended } = running;
        if let Some(predecessor) = predecessor {
            let listen = || self.reloader.listen(listeners);
            let taken = tokio::select! {
                taken = take_over(predecessor, &self.shared, &workers, listen) => taken,
                () = self.signals.next() => {
                    Err(RunError::TakeOver("it is told to end".to_owned()))
                }
            };
            if let Err(error) = taken {
                self.handle.request();
                drained(&mut ended).await;
                return workers.join().and(Err(error));
            }
        }
        let Background { upkeep, successor, attempt } = background;
        let mut successors = None;
        tokio::select! {
            never = upkeep => match never {},
            () = self.signals.next() => {
                tracing::info!("draining");
                notify("STOPPING=1");
                attempt.call_off();
                self.drain(&mut ended, &workers).await;
            }
            successor = successor => {
                successors = self.give_way(successor, &mut ended, &workers).await;
            }
            () = first_end(&mut ended, &self.handle) => {}
        }
        let outcome = workers.join();
        let access_log = self.shared.generation.borrow().access_log.clone();
        if let Some(access_log) = access_log {
            access_log.finish();
        }
        self.shared.exporters.finish();
        if let Some(successors) = successors
            && let Ok(Ok(code @ 1..)) = successors.await
        {
            std::process::exit(code);
        }
        outcome
    }

    /// Drains, since the process `successor` has taken over. The first process of a container then
    /// has to stay for its successors: the task that does so returns their exit code.
    async fn give_way(
        &mut self,
        successor: u32,
        ended: &mut mpsc::UnboundedReceiver<()>,
        workers: &Workers,
    ) -> Option<JoinHandle<io::Result<i32>>> {
        tracing::info!(successor, "draining: another process has taken over");
        notify(&format!("MAINPID={successor}\nREADY=1"));
        if let Some(admin) = self.admin {
            // A client that asks whether the proxy is ready has to reach the new process.
            self.reloader.close(admin);
        }
        if !first_process::is_first() {
            self.drain(ended, workers).await;
            return None;
        }
        let successors = tokio::spawn(first_process::stand_for_successors());
        self.handle.request();
        drained(ended).await;
        Some(successors)
    }

    /// Begins the drain and awaits its end; another signal ends the process at once.
    async fn drain(&mut self, ended: &mut mpsc::UnboundedReceiver<()>, workers: &Workers) {
        self.handle.request();
        tokio::select! {
            () = drained(ended) => {}
            () = self.signals.next() => {
                tracing::warn!("received a second signal: closing all connections");
                if let Some(file) = &workers.pid_file {
                    file.remove();
                }
                std::process::exit(130);
            }
        }
    }
}

/// Tells the service manager's watchdog, if there is one, that all workers answer.
async fn feed_watchdog(shared: Arc<Shared>) {
    let Some(interval) = watchdog_interval() else { return };
    loop {
        let all_answer = shared.engine_status.all().await.silent == 0;
        if all_answer {
            notify("WATCHDOG=1");
        }
        // A worker may be late once without ending the process, so this asks again soon.
        sleep(if all_answer { interval } else { interval.min(LOOK_AGAIN) }).await;
    }
}

/// Accepts connections as soon as all workers can have handshakes signed, and tells `predecessor`
/// so.
async fn take_over(
    predecessor: Predecessor,
    shared: &Shared,
    workers: &Workers,
    listen: impl FnOnce(),
) -> Result<(), RunError> {
    let ready = async {
        while !shared.engine_status.all().await.ready {
            sleep(LOOK_AGAIN).await;
        }
    };
    if timeout(READY_TIMEOUT, ready).await.is_err() {
        return Err(RunError::TakeOver(format!(
            "no engine can be asked within {} s",
            READY_TIMEOUT.as_secs()
        )));
    }
    let failed = |error: &dyn std::fmt::Display| RunError::TakeOver(error.to_string());
    if let Some(file) = &workers.pid_file {
        file.write().map_err(|error| failed(&error))?;
    }
    listen();
    predecessor.ready().map_err(|error| failed(&error))?;
    tracing::info!("taken over");
    Ok(())
}

/// Opens the access log anew at each signal. Never ends.
async fn reopen_log(
    generation: watch::Receiver<Arc<Generation>>,
    mut reopen: Signal,
) -> Infallible {
    loop {
        reopen.recv().await;
        let access_log = generation.borrow().access_log.clone();
        if let Some(access_log) = access_log {
            access_log.reopen().await;
            tracing::info!("SIGUSR1: reopening the access log");
        }
    }
}

/// Starts another process for each SIGUSR2 until one has taken over, and returns its id. An attempt
/// that fails changes nothing.
async fn hand_over(
    program: Program,
    reloader: Reloader,
    mut asked: Signal,
    attempt: Arc<Attempt>,
) -> u32 {
    loop {
        asked.recv().await;
        tracing::info!("SIGUSR2: starting a new process");
        let Ok(sockets) = timeout(SHARE_TIMEOUT, reloader.sockets()).await else {
            tracing::error!("no other process takes over: a worker does not answer");
            continue;
        };
        let (starting, attempt) = (program.clone(), Arc::clone(&attempt));
        let kept = reloader.generation().kept_certificates();
        let proxy = reloader.clone();
        let take_over = move || {
            let taken = starting.take_over(&sockets, &proxy.ports(), &kept, &attempt);
            // The new process may have taken the clients of HTTP/3 before it failed.
            taken.inspect_err(|_| proxy.steer())
        };
        match spawn_blocking(take_over).await {
            Ok(Ok(successor)) => return successor,
            Ok(Err(error)) => {
                tracing::error!(%error, "no other process takes over: this one goes on");
            }
            Err(error) => tracing::error!(%error, "no other process takes over: this one goes on"),
        }
    }
}
