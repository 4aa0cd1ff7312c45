//! Runs one replica: opens its files and sockets in order, serves, and shuts down cleanly.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use keycore_audit::Log;
use keycore_audit::file::Unverified;
use keycore_engine::{CheckpointError, Engine, LifecycleEvent, OpenError, Options, UnsealSecret};
use keycore_link::replica_number;
use keycore_store::{Archive, SharedStore, SqliteStore, Store, StoreError};
use mio::net::{TcpListener, UnixStream};
use mio::{Poll, Waker};
use rustix::fs::Access;
use rustix::process::Signal;

mod audit_stall;
mod periodic_tasks;
mod readiness;
mod store_files;
mod warnings;

use audit_stall::AuditStall;
use periodic_tasks::PeriodicTasks;
use store_files::StoreFiles;

use crate::allowed_clients::AllowedClients;
use crate::audit_check;
use crate::backups::BackupDirectory;
use crate::batch_library;
use crate::clock::Clock;
use crate::config::{Config, SocketAccess, Unseal};
use crate::devices::{DeviceSet, DeviceWorkers};
use crate::directory::{self, Lock, PidFile};
use crate::event_loop::{self, EventLoop, Limits};
use crate::exit::StartError;
use crate::heartbeat::{Heartbeat, SupervisorSilence};
use crate::link::startup::{CATCH_UP_TIMEOUT, IfUnreachable, LINK_TIMEOUT};
use crate::link::{Replication, StoreLink, number};
use crate::listener::{self, Listener, Listeners};
use crate::peer::{self, PeerFilter};
use crate::sandbox;
use crate::shutdown::{self, Shutdown};
use crate::timed_job::{self, JobOutcome, TimedJob};
use crate::unseal;
use crate::unseal_source::UnsealSource;
use crate::worker_pool::WorkerPool;

/// Serves as replica `index` until a signal or EOF on standard input. With `others_serving`, this
/// is a restart, which does not wait until the audit log is verified.
///
/// # Errors
///
/// If something that the configuration names can't be used, or the kernel's event queue fails.
pub(crate) fn run(config: &Config, index: u16, others_serving: bool) -> Result<(), StartError> {
    if index >= config.replicas {
        return Err(StartError::NoSuchReplica { index, replicas: config.replicas });
    }
    keycore_secmem::limit_retained_memory();
    let backups = BackupDirectory::open(config);
    lock_down(index, config);
    directory::all(config).try_for_each(|directory| directory.prepare())?;
    let overflow_uid = peer::overflow_uid();
    // This reads the cgroup's CPU quota, which the sandbox hides.
    let has_one_cpu = std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1);
    let mounts = crate::mounts::open();
    let (allowed_clients, client_problems) = AllowedClients::read_or_refuse_all(config);
    let batch_library = batch_library::load();
    sandbox::confine_files(config, index)?;
    keycore_service::log::start_writer();
    let clock = Clock;
    let shutdown = Shutdown::install().map_err(StartError::system("can't catch signals"))?;
    let (pings, stdin) = UnixStream::pair().map_err(StartError::system("can't create a pipe"))?;
    shutdown.exit_on_stdin_eof(stdin).map_err(StartError::system("can't start a thread"))?;
    shutdown::ignore_sighup("see supervisor.pid for the process that reloads")
        .map_err(StartError::system("can't start a thread"))?;
    // A replica that was stopped (SIGSTOP) when its supervisor died must wake up to see the end of
    // its standard input.
    rustix::process::set_parent_process_death_signal(Some(Signal::CONT)).map_err(|error| {
        StartError::system("can't watch for the supervisor's exit")(error.into())
    })?;

    let _lock = Lock::acquire(&config.lock_path(index), &format!("replica {index}"))?;
    // Other replicas are serving from the deleted store. A new, empty one would hide that.
    if others_serving && !config.store_path().exists() {
        return Err(StartError::StoreDeleted { path: config.store_path() });
    }
    let link = StoreLink::start(config, index, clock, overflow_uid)?;
    let unverified = Cell::new(None);
    let open_log = |number| {
        let (log, skipped) = open_audit(&config.audit_path(), number, others_serving)?;
        unverified.set(skipped);
        Ok(log)
    };
    let open = || open_engine(config, index, link.as_ref(), backups.as_ref(), open_log, clock);
    let opened = match &link {
        Some(link) => open_with_updates(open, &link.link, others_serving, clock),
        None => open(),
    };
    let mut engine = opened.map_err(|error| explain_audit_error(config, error))?;
    let devices = Arc::new(DeviceSet::new(config, clock, overflow_uid));
    engine.enable_devices(Arc::clone(&devices) as _);
    let batch_status = batch_library::describe(&batch_library);
    match batch_library {
        Ok(signer) => {
            tracing::info!("{batch_status}");
            engine.enable_batches(signer);
        }
        Err(reason) if reason.is_fault() => engine.set_warning("batches", Some(batch_status)),
        Err(_) => tracing::debug!("{batch_status}"),
    }
    let engine = Arc::new(engine);

    let poll = Poll::new().map_err(StartError::system("can't create an event queue"))?;
    let workers = start_workers(config, &engine, &devices, clock, &poll)?;
    engine.record_lifecycle_event(LifecycleEvent::Started, clock.now())?;
    let store = open_store(config, link.as_ref())?;
    let files = StoreFiles::new(&config.store_path());
    let audit_stall = AuditStall::default();
    let periodic_tasks = PeriodicTasks::start(
        &engine,
        store,
        link.as_ref().map(|link| &link.link),
        backups,
        config.state_dir.clone(),
        clock,
        audit_stall.clone(),
    )
    .map_err(StartError::system("can't start a thread"))?;
    // A link that unseals as another user needs group access. Its uid is checked on accept.
    let access =
        config.unsealing_uids().next().map_or(config.socket_access, |_| SocketAccess::Group);
    let allowed_uids: Vec<_> =
        config.allow_uids.iter().copied().chain(config.unsealing_uids()).collect();
    let listeners = Listeners {
        unix: Listener::bind(&config.socket_path(index), access.socket_mode())?,
        tcp: listen_tcp(config, index, &engine)?,
        allowed_clients,
    };
    if !client_problems.is_empty() {
        engine.set_warning("allow-clients", Some(client_problems.join("; ")));
    }
    engine.set_warning("backup recipients", config.backup.recipient_warning().map(str::to_owned));
    let _device_socket = devices.listen(config, index)?;
    let limits = Limits {
        max_connections: config.max_connections.get(),
        max_in_flight: usize::from(config.max_in_flight),
        max_frame: keycore_wire::frame::MAX_FRAME,
        inline_queue: has_one_cpu.then_some(config.max_queue),
        peers: PeerFilter::new(rustix::process::geteuid().as_raw(), &allowed_uids, overflow_uid),
    };
    let event_loop =
        EventLoop::new(poll, clock, shutdown, listeners, Arc::clone(&engine), workers, limits)
            .map_err(StartError::system("can't watch the socket"))?;
    let written = [config.state_dir.clone(), config.audit_path(), config.socket_dir.clone()];
    let mut needed = Vec::from(written.map(|path| (path, Access::READ_OK | Access::WRITE_OK)));
    let mut read = vec![config.store_path(), config.socket_path(index)];
    read.extend(config.unseal_file.iter().chain(&config.allow_clients).cloned());
    needed.extend(read.into_iter().map(|path| (path, Access::READ_OK)));
    let clients = event_loop.client_certificates();
    let unseal_source = UnsealSource::new(config);
    let supervisor = SupervisorSilence::default();
    let heartbeat = Heartbeat { pings, supervisor: supervisor.clone() };
    warnings::start(
        Arc::downgrade(&engine),
        clients,
        files,
        needed,
        unseal_source,
        mounts,
        (supervisor, audit_stall),
    )
    .map_err(StartError::system("can't start a thread"))?;
    if let Some(records) = unverified.take() {
        warnings::verify_audit_log(Arc::downgrade(&engine), records)
            .map_err(StartError::system("can't start a thread"))?;
    }
    let pid_file = PidFile::write(config.pid_path(index))
        .inspect_err(|error| tracing::warn!("this engine has no pid file: {error}"));
    sandbox::confine_system_calls(config)?;
    readiness::report(config, &engine, &devices)
        .map_err(StartError::system("can't start a thread"))?;

    let served = event_loop.run(heartbeat).map_err(StartError::system("the event queue failed"));
    periodic_tasks.stop();
    if let Err(error) = periodic_tasks::repair_audit(&engine, clock) {
        tracing::error!("the end of the audit log could not be written: {error}");
    }
    if let Err(error) = engine.record_lifecycle_event(LifecycleEvent::Stopped, clock.now()) {
        tracing::error!("the replica's shutdown could not be audited: {error}");
    }
    if let Err(error) = engine.checkpoint_audit(clock.now()) {
        tracing::error!("the end of the audit log could not be signed: {error}");
    }
    if let Err(error) = engine.sync_audit() {
        tracing::error!("the end of the audit log could not be written: {error}");
    }
    drop(pid_file);
    served
}

/// Opens the replica's TCP port. If that fails, the replica still serves its Unix socket, and the
/// supervisor restarts it once the address is available.
fn listen_tcp(
    config: &Config,
    index: u16,
    engine: &Engine,
) -> Result<Option<TcpListener>, StartError> {
    // A restart would need the custodians again, so it is better to fail while still sealed.
    let can_restart = config.unseal != Unseal::Custodians;
    match config.tcp_address(index).map(listener::bind_tcp).transpose() {
        Err(error) if can_restart => {
            let warning = format!("clients on other machines can't connect: {error}");
            engine.set_warning("listen-tcp", Some(warning));
            Ok(None)
        }
        bound => bound,
    }
}

/// Replaces an error that this replica's audit log may have caused by one about the logs of all
/// replicas, so that a single `accept-audit-loss` setting starts them all.
fn explain_audit_error(config: &Config, error: StartError) -> StartError {
    if !matches!(error, StartError::Engine(OpenError::AuditRolledBack(_) | OpenError::Damaged(_))) {
        return error;
    }
    let problems = unseal::read(config).and_then(|secret| {
        let mut store = open_local_store(config)?;
        audit_check::problems(config, Some(&mut store), secret.as_ref(), &mut Vec::new())
    });
    problems.ok().and_then(|mut problems| problems.pop()).unwrap_or(error)
}

/// Protects this process before it reads the first secret.
fn lock_down(index: u16, config: &Config) {
    for gap in keycore_secmem::lockdown::lock_down_process().gaps {
        tracing::warn!("lockdown: {gap}");
    }
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    // The supervisor starts /proc/self/exe, which ps would show as "exe".
    if let Ok(name) = std::ffi::CString::new(format!("hsm-engine-{index}")) {
        let _best_effort = rustix::thread::set_name(&name);
    }
    let required = config.descriptors() as u64;
    if keycore_files::raise_open_files(required) < required {
        let max_connections = config.max_connections;
        tracing::warn!(
            "max-connections = {max_connections} needs {required} file descriptors; raise \
             RLIMIT_NOFILE (systemd: LimitNOFILE)"
        );
    }
}

/// Opens the store directly, without replication.
///
/// # Errors
///
/// [`StartError::SharedWithoutCluster`] if the store is a copy of a shared store and the
/// configuration has no `[cluster]`.
pub(crate) fn open_local_store(config: &Config) -> Result<SqliteStore, StartError> {
    let path = config.store_path();
    let mut store = SqliteStore::open(&path)?;
    if config.cluster.is_none() && store.is_shared()? {
        return Err(StartError::SharedWithoutCluster { path });
    }
    Ok(store)
}

/// Opens another handle to the machine's store.
fn open_store(config: &Config, link: Option<&Replication>) -> Result<Box<dyn Store>, StoreError> {
    let path = config.store_path();
    Ok(match link {
        Some(link) => Box::new(SharedStore::open(&path, Arc::clone(&link.sharing))?),
        None => Box::new(SqliteStore::open(&path)?),
    })
}

/// Opens the engine and brings the machine's copy up to date, if the shared store is reachable.
fn open_with_updates(
    open: impl Fn() -> Result<Engine, StartError>,
    link: &StoreLink,
    others_serving: bool,
    clock: Clock,
) -> Result<Engine, StartError> {
    let engine = match open() {
        // The secret may have been changed while this machine was off.
        Err(error) if error.is_wrong_secret() && link.is_shared() => {
            link.await_first_update(CATCH_UP_TIMEOUT, IfUnreachable::Serve);
            open().map_err(StartError::for_shared_copy)?
        }
        opened => opened?,
    };
    if engine.requires_admission() && !others_serving {
        // A web machine may have been removed while this machine was off.
        link.await_first_update(CATCH_UP_TIMEOUT, IfUnreachable::Wait);
    } else {
        link.await_first_update(LINK_TIMEOUT, IfUnreachable::Serve);
    }
    link.resume_last_contact();
    // The periodic tasks repeat both calls, and log other errors.
    let _best_effort = engine.follow(clock.now());
    match engine.verify_audit_anchor(clock.now()) {
        Err(CheckpointError::RolledBack(lost)) => Err(OpenError::AuditRolledBack(lost).into()),
        _ => Ok(engine),
    }
}

fn open_engine(
    config: &Config,
    index: u16,
    link: Option<&Replication>,
    backups: Option<&BackupDirectory>,
    open_log: impl FnOnce(u16) -> Result<Log, StartError>,
    clock: Clock,
) -> Result<Engine, StartError> {
    let unseal = unseal::read(config)?;
    let (store, watcher_store) = match link {
        Some(_) => (open_store(config, link)?, open_store(config, link)?),
        None => (Box::new(open_local_store(config)?) as Box<dyn Store>, open_store(config, None)?),
    };
    // Audit logs and their anchors use a replica number that is unique across all machines.
    let standalone_number = || replica_number(number::load(&config.state_dir), index);
    let number = link.map_or_else(standalone_number, |link| link.number);
    let log = open_log(number)?;
    let defaults = Options::new(number, std::process::id());
    let options = Options {
        zone: config.zone.clone(),
        uid: Some(rustix::process::geteuid().as_raw()),
        max_in_flight: config.max_in_flight,
        key_cache: config.key_cache,
        session_lifetime: config.session_lifetime,
        session_idle: config.session_idle,
        max_users: config.max_users,
        max_keys: config.max_keys,
        max_user_keys: config.max_user_keys,
        max_objects: config.max_objects,
        max_user_objects: config.max_user_objects,
        max_key_shares: config.max_key_shares.get(),
        max_session_keys: config.max_session_keys.get(),
        rsa_sign_and_decrypt: config.rsa_sign_and_decrypt,
        max_user_sessions: config.max_user_sessions.get(),
        accepted_audit_losses: config
            .accept_audit_loss
            .iter()
            .map(|loss| (loss.replica, loss.anchored))
            .collect(),
        audit_retention: config.audit_retention.retention(),
        stale_for: config.cluster.as_ref().map_or(defaults.stale_for, |cluster| cluster.stale_for),
        ..defaults
    };
    let hint = unseal.as_ref().and_then(UnsealSecret::hint);
    let mut engine = Engine::open(store, watcher_store, log, unseal, options, clock.now())
        .map_err(|error| StartError::from_open_error(error, hint))?;
    let path = config.store_path();
    let archive: Box<dyn Archive> = match link {
        Some(link) => Box::new(SharedStore::open(&path, Arc::clone(&link.sharing))?),
        None => Box::new(SqliteStore::open(&path)?),
    };
    engine.enable_backups(archive, backups.map(|directory| directory.plan(config)));
    Ok(engine)
}

fn open_audit(
    dir: &Path,
    index: u16,
    is_restart: bool,
) -> Result<(Log, Option<Unverified>), StartError> {
    let ((chain, sink, recovery), unverified) = if is_restart {
        keycore_audit::file::reopen_past_damage(dir, index)?
    } else {
        (keycore_audit::file::open_past_damage(dir, index)?, None)
    };
    if let Some(torn_tail) = recovery.cut {
        tracing::warn!(
            segment = %torn_tail.segment.display(),
            bytes = torn_tail.length,
            kept_in = %torn_tail.kept_in.display(),
            "removed an incomplete record from the end of the audit log, as after a crash"
        );
    }
    Ok((Log::new(chain, Box::new(sink)), unverified))
}

fn start_workers(
    config: &Config,
    engine: &Arc<Engine>,
    devices: &Arc<DeviceSet>,
    clock: Clock,
    poll: &Poll,
) -> Result<(WorkerPool<TimedJob, JobOutcome>, DeviceWorkers), StartError> {
    let context = "can't start the worker threads";
    let waker =
        Waker::new(poll.registry(), event_loop::RESULTS).map_err(StartError::system(context))?;
    let waker = Arc::new(waker);
    let notify = move || {
        if let Err(error) = waker.wake() {
            tracing::error!("can't wake the event loop: {error}");
        }
    };
    let sign_batch = {
        let engine = Arc::clone(engine);
        move |tasks: &mut [_]| timed_job::sign_batch(&engine, clock, tasks)
    };
    let engine = Arc::clone(engine);
    let run = move |timed: TimedJob| timed.run(&engine, clock);
    let devices = DeviceWorkers::start(Arc::clone(devices), run.clone(), notify.clone())
        .map_err(StartError::system(context))?;
    let pool = WorkerPool::with_batches(
        config.worker_threads,
        config.max_queue,
        sign_batch,
        run.clone(),
        notify.clone(),
    )
    .and_then(|pool| pool.with_catch_up_thread(config.max_queue, run.clone(), notify.clone()))
    .and_then(|pool| pool.with_login_thread(config.max_queue, run, notify))
    .map_err(StartError::system(context))?;
    Ok((pool, devices))
}
