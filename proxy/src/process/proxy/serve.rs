//! The main thread: starts the workers, handles signals, and drains.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use keycore_client::{PasswordSource, password_credential};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::running::{ExitGuard, Running, Workers, drain_on_worker_exit, drained};
use super::signals::Signals;
use super::{Proxy, RunError};
use crate::acme;
use crate::generation::Generation;
use crate::peers::handshake_timer::GRACE_PERIOD;
use crate::process;
use crate::process::certificate_watch::CertificateWatch;
use crate::process::control::Store;
use crate::process::notify::{has_descriptor_store, notify, store_listeners, watchdog_interval};
use crate::process::reload::{self, Reloader};
use crate::process::upgrade::{
    Attempt, Handover, OldProcesses, Predecessor, Program, Successor, follow_successors, pid1,
};
use crate::shutdown::{Shutdown, ShutdownHandle};
use crate::worker::{self, Shared};

/// How long a new process waits for a reachable engine during an upgrade, or in `dev`.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval for polling the workers' status.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The interval for looking for a password file that was missing at the start.
const PASSWORD_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for the workers to return their listeners.
const SHARE_TIMEOUT: Duration = Duration::from_secs(5);

impl Proxy {
    /// Serves until SIGTERM or SIGINT, then drains. A second signal aborts the drain.
    ///
    /// If the proxy has a configuration file, it reloads on SIGHUP and when that file or one that
    /// it refers to changes. An invalid configuration is ignored, and reported in the log and the
    /// metrics. On SIGUSR2, the proxy starts a new process, hands over its sockets, and drains.
    ///
    /// On SIGUSR1, it reopens the access log.
    ///
    /// Raises the process's open file limit, and calls `on_serving` once the workers are running
    /// and the signal handlers are installed.
    ///
    /// # Errors
    ///
    /// Returns a [`RunError`] if a worker can't start or fails.
    pub fn run(mut self, on_serving: impl FnOnce()) -> Result<(), RunError> {
        process::raise_file_limit(self.shared.generation.borrow().limits.connections);
        let (handle, shutdown) = Shutdown::new();
        let runtime = crate::runtime::new("blocking").map_err(RunError::Start)?;
        let (signals, background) = {
            // Registering signal handlers needs a runtime context.
            let _guard = runtime.enter();
            let signals = Signals::new().map_err(RunError::Start)?;
            (signals, Background::new(&mut self).map_err(RunError::Start)?)
        };
        let predecessor = self.predecessor.take();
        let shared = Arc::clone(&self.shared);
        let reloader = self.reloader();
        let admin = self.admin;
        let main = MainThread { signals, handle, shared, reloader, admin };
        let running = self.start(&shutdown, predecessor.is_none())?;
        on_serving();
        // A separate task keeps feeding the watchdog until the drain is complete.
        runtime.spawn(feed_watchdog(Arc::clone(&main.shared)));
        let outcome = runtime.block_on(main.run(running, predecessor, background));
        // A reload may be waiting for a file.
        runtime.shutdown_timeout(worker::BLOCKING_TIMEOUT);
        outcome
    }

    /// Serves until `shutdown` is requested, and drains. Handles no signals.
    ///
    /// # Errors
    ///
    /// [`RunError`] if a worker can't start or fails.
    pub fn run_until(self, shutdown: &Shutdown) -> Result<(), RunError> {
        self.start(shutdown, true)?.workers.join()
    }

    /// Returns a function that blocks until the workers have logged in to all engines that they
    /// need. Call it once they run, and outside a runtime.
    pub(crate) fn login_waiter(&self) -> impl FnOnce() -> io::Result<()> + use<> {
        let shared = Arc::clone(&self.shared);
        let logged_in = async move {
            loop {
                let status = shared.engine_status.all().await;
                if status.unresponsive_workers == 0 && status.signers.iter().all(|it| it.up) {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        move || {
            let runtime = crate::runtime::new("blocking")?;
            let waited = runtime.block_on(async { timeout(READY_TIMEOUT, logged_in).await });
            waited.map_err(io::Error::from)
        }
    }

    fn start(self, shutdown: &Shutdown, listen: bool) -> Result<Running, RunError> {
        let (exit_sender, exited) = mpsc::unbounded_channel();
        let mut listeners = self.listeners;
        if listen {
            self.reloader.listen(std::mem::take(&mut listeners));
        }
        let watch = CertificateWatch::start(self.reloader.clone()).map_err(RunError::Start)?;
        let mut workers = Workers { threads: Vec::new(), pid_file: self.pid_file, _watch: watch };
        for setup in self.workers {
            let shared = Arc::clone(&self.shared);
            let shutdown = shutdown.clone();
            let exit_sender = exit_sender.clone();
            // A failure here ends an upgrade before the previous process drains.
            let runtime = crate::runtime::new("blocking").map_err(RunError::Start)?;
            let thread =
                thread::Builder::new().name(format!("worker-{}", setup.number)).spawn(move || {
                    // The guard is dropped even if the thread panics.
                    let _exit_guard = ExitGuard(exit_sender);
                    worker::run(runtime, shared, setup, shutdown)
                });
            workers.threads.push(thread.map_err(RunError::Start)?);
        }
        if listen {
            notify("READY=1");
        }
        for address in &self.addresses {
            tracing::info!(%address, workers = workers.threads.len(), "serving");
        }
        Ok(Running { workers, listeners, exited })
    }
}

/// Tasks that the main thread runs while the workers serve.
struct Background {
    /// Reopens the access log, orders certificates, shares limits, follows the controller and
    /// reloads.
    maintenance: Pin<Box<dyn Future<Output = Infallible>>>,
    /// Resolves to the process that has taken over.
    successor: Pin<Box<dyn Future<Output = Successor>>>,
    attempt: Arc<Attempt>,
    old_processes: Arc<OldProcesses>,
    store: Option<Arc<Store>>,
}

impl Background {
    /// Must be called inside the runtime.
    fn new(proxy: &mut Proxy) -> io::Result<Self> {
        let Shared { generation, keys, challenges, metrics, tickets, .. } = &*proxy.shared;
        let reopening = reopen_log(generation.clone(), signal(SignalKind::user_defined1())?);
        let certificates = acme::run(
            generation.clone(),
            |generation| (generation.acme.clone(), generation.health()),
            Arc::clone(keys),
            Arc::clone(challenges),
            Arc::clone(&metrics.acme),
        );
        let renewals = crate::own_ca::run(
            generation.clone(),
            |generation| Arc::clone(&generation.own_ca),
            Arc::clone(keys),
            Arc::clone(&metrics.acme),
        );
        let sealer = tickets.for_shared_limits();
        let limits = process::shared_limits::run(generation.clone(), sealer, Arc::clone(metrics));
        let control = proxy.control.take();
        let store = control.as_ref().map(|(_, store)| Arc::clone(store));
        let reloader = proxy.reloader();
        let following = async move {
            if let Some((follower, store)) = control {
                tokio::join!(follower.run(), store.run(reloader));
            }
        };
        let maintenance =
            async move { tokio::join!(reopening, certificates, renewals, limits, following).0 };
        let attempt = Arc::new(Attempt::default());
        let old_processes = Arc::<OldProcesses>::default();
        let Some(watched) = proxy.watched.take() else {
            // Without a configuration file there is nothing to reload, so SIGHUP and SIGUSR2 keep
            // their default action and terminate the process.
            let maintenance = Box::pin(maintenance);
            let successor = Box::pin(std::future::pending());
            return Ok(Self { maintenance, successor, attempt, old_processes, store });
        };
        let uses_signals = watched.uses_signals();
        let hangup = uses_signals.then(|| signal(SignalKind::hangup())).transpose()?;
        let reloads = reload::watch_config(proxy.reloader(), watched, hangup);
        let maintenance = Box::pin(async move { tokio::join!(maintenance, reloads).0 });
        if !uses_signals {
            let successor = Box::pin(std::future::pending());
            return Ok(Self { maintenance, successor, attempt, old_processes, store });
        }
        let program = Program::current()?;
        let upgrade_signal = signal(SignalKind::user_defined2())?;
        let successor = hand_over(
            program,
            proxy.reloader(),
            store.clone(),
            upgrade_signal,
            Arc::clone(&attempt),
            Arc::clone(&old_processes),
        );
        Ok(Self { maintenance, successor: Box::pin(successor), attempt, old_processes, store })
    }
}

/// The state of the main thread.
struct MainThread {
    signals: Signals,
    /// Starts the drain.
    handle: ShutdownHandle,
    shared: Arc<Shared>,
    reloader: Reloader,
    admin: Option<SocketAddr>,
}

impl MainThread {
    /// Takes over from the previous process, if any, and serves until a signal, an upgrade or a
    /// worker failure. Returns when all workers have exited.
    async fn run(
        mut self,
        running: Running,
        predecessor: Option<Predecessor>,
        background: Background,
    ) -> Result<(), RunError> {
        let Running { workers, listeners, mut exited } = running;
        let Background { maintenance, successor, attempt, old_processes, store } = background;
        if let Some(predecessor) = predecessor {
            let listen = || self.reloader.listen(listeners);
            let result = tokio::select! {
                biased;
                _ = exited.recv() => Err(RunError::TakeOver("a worker has exited".to_owned())),
                result = take_over(predecessor, &old_processes, &self.shared, &workers, listen) => result,
                () = self.signals.next() => {
                    Err(RunError::TakeOver("received a termination signal".to_owned()))
                }
            };
            if let Err(error) = result {
                self.handle.request();
                drained(&mut exited).await;
                return workers.join().and(Err(error));
            }
        }
        let mut successors = None;
        let mut restart = Ok(());
        let has_password_file = self.reloader.configuration().hsm.password_file.is_some();
        let restored = password_restored(Arc::clone(&self.shared));
        let stop = async {
            tokio::select! {
                () = self.signals.next() => Ok(()),
                path = restored, if !has_password_file => Err(RunError::PasswordRestored(path)),
            }
        };
        tokio::select! {
            never = maintenance => match never {},
            reason = stop => {
                restart = reason;
                tracing::info!("draining");
                notify("STOPPING=1");
                attempt.cancel();
                let waiting = self.shared.old_processes.subscribe();
                tokio::spawn(async move {
                    old_processes.stop().await;
                    drop(waiting);
                });
                self.keep_listening().await;
                self.handle.request();
                wait_for_workers(&mut exited, &mut self.signals, &workers).await;
                if let Some(Err(error)) = store.map(|store| store.sync(&self.reloader)) {
                    tracing::warn!(%error, "can't store the controller's documents");
                }
            }
            successor = successor => {
                successors = self.drain_after_upgrade(successor, &mut exited, &workers).await;
            }
            () = drain_on_worker_exit(&mut exited, &self.handle) => {}
        }
        let outcome = workers.join().and(restart);
        let access_logs = self.shared.generation.borrow().access_logs();
        for access_log in &access_logs {
            access_log.finish();
        }
        self.shared.exporters.finish();
        if let Some(successors) = successors
            && let Ok(Ok(code @ 1..)) = successors.await
        {
            keycore_service::log::flush();
            std::process::exit(code);
        }
        outcome
    }

    /// Leaves the listeners with the service manager, if it can keep them, so that a restart
    /// refuses no client. A stop looks the same from here.
    async fn keep_listening(&self) {
        if !has_descriptor_store() {
            return;
        }
        let sockets = timeout(SHARE_TIMEOUT, self.reloader.sockets()).await;
        match sockets.map_err(io::Error::from).and_then(|sockets| store_listeners(&sockets)) {
            Ok(()) => self.shared.drain_rounds.enable(),
            Err(error) => tracing::warn!(%error, "can't keep the ports open for a restart"),
        }
    }

    /// Drains after `successor` has taken over. If this process is PID 1, it must outlive its
    /// successors, and the returned task resolves to their exit code.
    async fn drain_after_upgrade(
        &mut self,
        Successor { pid: successor, socket }: Successor,
        exited: &mut mpsc::UnboundedReceiver<()>,
        workers: &Workers,
    ) -> Option<JoinHandle<io::Result<i32>>> {
        tracing::info!(successor, "draining: another process has taken over");
        notify(&format!("MAINPID={successor}\nREADY=1"));
        if let Some(admin) = self.admin {
            // Readiness probes must reach the new process.
            self.reloader.close(admin);
        }
        self.handle.hand_over();
        let tickets = Arc::clone(&self.shared.tickets);
        tokio::spawn(async move {
            // By then, the handshakes that may need them have ended.
            sleep(GRACE_PERIOD).await;
            tickets.wipe();
        });
        let successors = pid1::is_pid1().then(|| tokio::spawn(pid1::supervise_successors()));
        let following = async {
            follow_successors(socket, &self.handle).await;
            std::future::pending::<()>().await;
        };
        let draining = async {
            tokio::select! {
                () = drained(exited) => {}
                // The signals of PID 1 are meant for the successors.
                () = self.signals.next(), if successors.is_none() => {
                    self.handle.request();
                    wait_for_workers(exited, &mut self.signals, workers).await;
                }
            }
        };
        tokio::select! {
            () = following => {}
            () = draining => {}
        }
        successors
    }
}

/// Waits until the workers have drained. A further signal exits immediately.
async fn wait_for_workers(
    exited: &mut mpsc::UnboundedReceiver<()>,
    signals: &mut Signals,
    workers: &Workers,
) {
    tokio::select! {
        () = drained(exited) => {}
        () = signals.next() => {
            tracing::warn!("received a second signal: closing all connections");
            if let Some(file) = &workers.pid_file {
                file.remove();
            }
            keycore_service::log::flush();
            std::process::exit(130);
        }
    }
}

/// Pings the service manager's watchdog, if enabled, as long as all workers respond.
async fn feed_watchdog(shared: Arc<Shared>) {
    let Some(interval) = watchdog_interval() else { return };
    loop {
        let all_responded = shared.engine_status.all().await.unresponsive_workers == 0;
        if all_responded {
            notify("WATCHDOG=1");
        }
        // Retry soon, so that one late reply doesn't get the process killed.
        sleep(if all_responded { interval } else { interval.min(POLL_INTERVAL) }).await;
    }
}

/// Waits until the password file that systemd did not find at the start is back, and no engine has
/// accepted the proxy without it. Only systemd can read that file, and only at a start.
async fn password_restored(shared: Arc<Shared>) -> PathBuf {
    let is_missing = |it: &PasswordSource| password_credential().is_none() && !it.has_password();
    let Some(source) = PasswordSource::of_service().filter(is_missing) else {
        return std::future::pending().await;
    };
    while !source.has_password() {
        sleep(PASSWORD_POLL_INTERVAL).await;
        if shared.engine_status.all().await.ready {
            return std::future::pending().await;
        }
    }
    source.path().to_owned()
}

/// Waits until all workers can sign, starts accepting connections, and notifies `predecessor`.
async fn take_over(
    predecessor: Predecessor,
    old_processes: &OldProcesses,
    shared: &Shared,
    workers: &Workers,
    listen: impl FnOnce(),
) -> Result<(), RunError> {
    let ready = async {
        while !shared.engine_status.all().await.ready {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(READY_TIMEOUT, ready).await.is_err() {
        return Err(RunError::TakeOver(format!(
            "no engine became reachable within {} s",
            READY_TIMEOUT.as_secs()
        )));
    }
    let failed = |error: &dyn std::fmt::Display| RunError::TakeOver(error.to_string());
    if let Some(file) = &workers.pid_file {
        file.write().map_err(|error| failed(&error))?;
    }
    listen();
    predecessor.ready(old_processes).map_err(|error| failed(&error))?;
    tracing::info!("taken over");
    Ok(())
}

/// Reopens the access log on each signal. Never returns.
async fn reopen_log(
    generation: watch::Receiver<Arc<Generation>>,
    mut reopen: Signal,
) -> Infallible {
    loop {
        reopen.recv().await;
        let access_logs = generation.borrow().access_logs();
        for access_log in &access_logs {
            access_log.reopen().await;
        }
        if !access_logs.is_empty() {
            tracing::info!("SIGUSR1: reopening the access log");
        }
    }
}

/// Starts a new process on each SIGUSR2 until one takes over, and returns it. A failed attempt
/// leaves this process serving.
async fn hand_over(
    program: Program,
    reloader: Reloader,
    store: Option<Arc<Store>>,
    mut upgrade_signal: Signal,
    attempt: Arc<Attempt>,
    old_processes: Arc<OldProcesses>,
) -> Successor {
    let fail = |reason: String| reloader.resources().metrics.reloads.upgrade_failed(reason);
    loop {
        upgrade_signal.recv().await;
        tracing::info!("SIGUSR2: starting a new process");
        if let Some(store) = store.clone() {
            // The new process starts with the stored documents.
            let source = reloader.clone();
            let stored = spawn_blocking(move || store.sync(&source)).await;
            if let Err(error) = stored.unwrap_or_else(|panic| Err(panic.into())) {
                tracing::error!(%error, "upgrade failed: can't write to control.state-dir");
                fail(format!("can't write to control.state-dir: {error}"));
                continue;
            }
        }
        let Ok(sockets) = timeout(SHARE_TIMEOUT, reloader.sockets()).await else {
            tracing::error!("upgrade failed: a worker is not responding");
            fail("a worker is not responding".to_owned());
            continue;
        };
        let program = program.clone();
        let attempt = Arc::clone(&attempt);
        let old_processes = Arc::clone(&old_processes);
        let retained_certificates = reloader.generation().retained_certificates();
        let proxy = reloader.clone();
        let upgrade = move || {
            let handover = Handover {
                listeners: &sockets,
                ports: &proxy.ports(),
                certificates: &retained_certificates,
                servers: &proxy.generation().upstreams.save(),
                inventory: &proxy.inventory(),
                old_processes: &old_processes,
            };
            let result = program.spawn_successor(&handover, &attempt);
            // The new process may have steered HTTP/3 clients to itself before it failed.
            result.inspect_err(|_| proxy.steer())
        };
        let error = match spawn_blocking(upgrade).await {
            Ok(Ok(successor)) => return successor,
            Ok(Err(error)) => error.to_string(),
            Err(panic) => panic.to_string(),
        };
        tracing::error!(%error, "upgrade failed: this process keeps serving");
        fail(error);
    }
}
