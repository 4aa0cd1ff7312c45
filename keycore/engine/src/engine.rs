//! The engine's interface for the daemon: opening it, connections, and their requests, which go to
//! the pipeline.

use core::ops::ControlFlow;

use keycore_audit::{AuditError, Log, Peer};
use keycore_store::Store;
use keycore_wire::{
    ClusterState, MAX_OWN_KEY, MAX_UNSEAL_PART, Position, Refusal, RefusalCode, Reply, Request,
    TlsSignTimed, VERSION_WITH_POSITIONS,
};

use crate::cluster::identity;
use crate::denial::Denial;
use crate::error::OpenError;
use crate::options::{Now, Options};
use crate::pipeline::{self, Executor, PipelineOutcome};
use crate::self_test;
use crate::session::audit_writer;
use crate::session::connection::Connection;
use crate::session::job::{Answer, Cost, DeviceRoute, Finished, Job, LoopLoad, Step};
use crate::session::refusal_throttle::ConnectionThrottle;
use crate::session::{Caller, Session, SessionChange};
use crate::state::Engine;
use crate::store::unseal_secret::UnsealSecret;

/// Maximum length in bytes of a request that is queued for a worker before login. Logins, resumes
/// and activations are shorter. The limit keeps unauthenticated clients from exhausting memory with
/// queued requests.
const MAX_JOB_LEN_BEFORE_LOGIN: usize = 1024;

impl Engine {
    /// Opens the engine of one replica.
    ///
    /// `store` serves the control plane and cache misses. `watcher_store`, another handle of the
    /// same store, reads the changes by other replicas. If the store is empty, the cluster is
    /// uninitialized. Without an unseal secret, or if custodians unseal the cluster, the engine
    /// stays sealed until it gets the secret or the shares.
    ///
    /// All self-tests run first. If one fails, the engine stays sealed and only reports what
    /// failed: [`Engine::failed_self_test`].
    ///
    /// # Errors
    ///
    /// [`OpenError`]: the store can't be read, the secret does not open its cluster, or the audit
    /// log does not match its anchor in the store.
    pub fn open(
        store: Box<dyn Store>,
        watcher_store: Box<dyn Store>,
        log: Log,
        unseal: impl Into<Option<UnsealSecret>>,
        options: Options,
        now: Now,
    ) -> Result<Self, OpenError> {
        let engine = Self::new(store, watcher_store, log, unseal.into(), options, now)?;
        self_test::at_start(&engine.self_tests, &engine.audit, now);
        if engine.failed_self_test().is_none() {
            engine.load_cluster_view(now)?;
        }
        match engine.audit_rollback() {
            None => Ok(engine),
            Some(rollback) => Err(OpenError::AuditRolledBack(rollback.clone())),
        }
    }

    /// Adds a connection.
    pub fn connect(&self, peer: Peer) -> Connection {
        self.connection_counts.on_open();
        Connection {
            number: self.connections.fetch_add(1, core::sync::atomic::Ordering::Relaxed) + 1,
            peer,
            hello: false,
            has_positions: false,
            session: None,
            registration: None,
            tie: None,
            throttle: ConnectionThrottle::default(),
            max_frame: self.options.max_frame as usize,
        }
    }

    /// Handles the body of one request frame, with its position if it has one. Cheap requests are
    /// answered immediately, and with [`LoopLoad::Idle`] so are RSA-2048 signatures and long AES
    /// and MAC requests. All others become a job.
    pub fn begin(
        &self,
        connection: &mut Connection,
        now: Now,
        body: &[u8],
        load: LoopLoad,
    ) -> Step {
        let (body, seen) = match Position::split(body) {
            _ if !connection.has_positions => (body, None),
            Some((body, seen)) => (body, Some(seen)),
            None => {
                let refusal = Refusal::new(RefusalCode::Malformed, "the request has no position");
                return Step::Answer(self.refuse(connection, now, refusal));
            }
        };
        let request = match Request::decode(body) {
            Ok(request) => request,
            Err(refusal) => return Step::Answer(self.refuse(connection, now, refusal)),
        };
        let is_hello = matches!(request, Request::Hello(_));
        if is_hello == connection.hello {
            let refusal = Refusal::new(
                RefusalCode::HelloExpected,
                "hello must be the first request, and be sent only once",
            );
            return Step::Answer(self.refuse(connection, now, refusal));
        }
        // A ping does not count as a use of the session.
        if let Some(registration) =
            connection.registration.as_ref().filter(|_| !matches!(request, Request::Ping(_)))
            && registration.touch(now, self.session_limits(now))
        {
            connection.session = connection.session.map(Session::into_idle_expired);
        }
        let caller = Caller { seen, ..connection.caller() };
        let tls_key = match &request {
            Request::TlsSign(sign) | Request::TlsSignTimed(TlsSignTimed(sign)) => Some(sign.key),
            _ => None,
        };
        match pipeline::serve(
            self,
            &request,
            &caller,
            None,
            now,
            Executor::EventLoop(&mut connection.throttle, load),
        ) {
            PipelineOutcome::Deferred(_)
                if caller.session.is_none()
                    && body.len() > self.max_len_before_login(&request)
                    && !self.backups.uploads.has(caller.connection) =>
            {
                let max = self.max_len_before_login(&request);
                let detail = format!("before login this request is limited to {max} bytes");
                Step::Answer(self.refuse(
                    connection,
                    now,
                    Refusal::new(RefusalCode::Malformed, detail),
                ))
            }
            PipelineOutcome::Deferred(cost) => {
                // A change may block on the network or on another replica's lock, so it must not
                // occupy the last worker, which signatures need.
                let cost = if cost == Cost::Change { Cost::Heavy } else { cost };
                let refresh = self.is_behind(seen).then(|| self.refreshes.next());
                Step::Job(Job { tls_key, refresh, ..Job::new(body, caller, cost) })
            }
            PipelineOutcome::DeferredToBatch(request) => {
                let job = Job::new(body, caller, Cost::Signature);
                Step::Job(Job { tls_key, batch: Some(request), ..job })
            }
            PipelineOutcome::DeferredToDevice(route) => {
                Step::Job(Job::new(body, caller, Cost::Signature).with_device(route))
            }
            PipelineOutcome::Finished(finished) => {
                let answer = self.finish(connection, finished);
                if let Ok(Reply::Hello(hello)) = &answer.result {
                    connection.hello = true;
                    connection.has_positions = hello.version == VERSION_WITH_POSITIONS;
                }
                Step::Answer(Answer { close: !connection.hello, ..answer })
            }
        }
    }

    /// Returns the maximum length in bytes of a request that may be queued before login.
    fn max_len_before_login(&self, request: &Request<'_>) -> usize {
        match request {
            // Requests by the pre-officer, who has no password yet.
            Request::ClusterCsr(_)
            | Request::ClusterCsrFor(_)
            | Request::SetClusterCertificate(_)
                if self.cluster_state() == ClusterState::Initialized =>
            {
                identity::MAX_REQUEST
            }
            Request::UnsealCluster(_) if self.cluster_state() == ClusterState::Sealed => {
                MAX_UNSEAL_PART + 16
            }
            // An ML-DSA signature alone exceeds the usual limit.
            Request::SignedLogin(_) => MAX_JOB_LEN_BEFORE_LOGIN + MAX_OWN_KEY,
            _ => MAX_JOB_LEN_BEFORE_LOGIN,
        }
    }

    /// Runs a job on the event loop, if [`Self::begin`] would answer its request with
    /// [`LoopLoad::Idle`], if a batch has computed its signature, or if it only has to verify a
    /// device's signature cheaply. Otherwise returns the job.
    pub fn run_inline(&self, connection: &mut Connection, now: Now, job: Job) -> Step {
        let executor = Executor::EventLoop(&mut connection.throttle, LoopLoad::Idle);
        match self.serve_job(&job, now, executor) {
            Ok(PipelineOutcome::Finished(finished)) => {
                Step::Answer(self.finish(connection, finished))
            }
            Ok(PipelineOutcome::DeferredToDevice(route)) => Step::Job(job.with_device(route)),
            _ => Step::Job(job),
        }
    }

    /// Runs a job on a worker thread. May take seconds, and may block on a device.
    pub fn run(&self, job: Job, now: Now) -> Finished {
        match self.run_or_defer(job, now) {
            ControlFlow::Break(finished) => finished,
            ControlFlow::Continue(job) => self.run(job, now),
        }
    }

    /// Like [`Self::run`], but returns the job if it turns out to need a device. It then has
    /// a [`Job::device`]. It is returned once more if the device's signature is wrong. A job that
    /// [needs a catch-up](Job::needs_catch_up) is returned after that, and has not run yet.
    pub fn run_or_defer(&self, mut job: Job, now: Now) -> ControlFlow<Finished, Job> {
        if let (Some(refresh), Some(seen)) = (job.refresh.take(), &mut job.caller.seen) {
            if self.catch_up_with(*seen, refresh, now) {
                seen.revision = 0;
            }
            return ControlFlow::Continue(job);
        }
        if self.sealing_keys.get().is_none() {
            // Another replica may have initialized the cluster a moment ago. If following fails,
            // the request finds the cluster uninitialized.
            let _best_effort = self.follow(now);
        }
        if let Some(DeviceRoute { device, signature: Some(request) }) = &job.device {
            job.set_device_result(self.devices.call(device, request.message.clone()));
        }
        let executor = if job.device.is_some() { Executor::Device } else { Executor::Worker };
        ControlFlow::Break(match self.serve_job(&job, now, executor) {
            Ok(PipelineOutcome::Finished(finished)) => finished,
            Ok(PipelineOutcome::DeferredToDevice(route)) if job.device.is_none() => {
                return ControlFlow::Continue(job.with_device(route));
            }
            Ok(_) => Finished::refused(Denial::internal("a job was deferred").refusal),
            Err(refusal) => Finished::refused(refusal),
        })
    }

    fn serve_job(
        &self,
        job: &Job,
        now: Now,
        executor: Executor<'_>,
    ) -> Result<PipelineOutcome, Refusal> {
        let request = Request::decode(&job.body)?;
        Ok(pipeline::serve(self, &request, &job.caller, Some(job), now, executor))
    }

    /// Updates the connection after a job, and returns the answer.
    pub fn finish(&self, connection: &mut Connection, finished: Finished) -> Answer {
        let before = connection.session.is_some();
        match finished.session {
            SessionChange::Keep => {}
            SessionChange::Begin(session, registration) => {
                if connection.session.is_none_or(|before| before.id != session.id) {
                    connection.tie = None;
                }
                connection.session = Some(session);
                connection.registration = Some(registration);
            }
            // If the connection has switched sessions meanwhile, the tie is dropped, which ends the
            // tied session as a disconnect would.
            SessionChange::Tie(tie) => {
                if connection.session.is_some_and(|session| session.id == tie.session()) {
                    connection.tie = Some(tie);
                }
            }
            SessionChange::IdleExpired(session) => {
                connection.session.get_or_insert(session);
            }
            SessionChange::Renew(session) => {
                if connection.session.is_some_and(|current| current.id == session.id) {
                    connection.session = Some(session);
                    if let Some(registration) = &connection.registration {
                        registration.renew(session);
                    }
                }
            }
            SessionChange::End(id) => {
                if connection.session.is_some_and(|session| session.id == id) {
                    connection.session = None;
                    connection.registration = None;
                    connection.tie = None;
                }
            }
        }
        self.connection_counts.on_login_change(before, connection.session.is_some());
        self.answer(connection, finished.result, finished.revision)
    }

    /// Returns an answer whose position has at least this revision.
    fn answer(
        &self,
        connection: &Connection,
        result: Result<Reply, Refusal>,
        revision: u64,
    ) -> Answer {
        let position = connection.has_positions.then(|| {
            let applied = self.position();
            Position { revision: applied.revision.max(revision), ..applied }
        });
        Answer { result, close: false, position }
    }

    /// Refuses a request that does not reach the pipeline (queues are full, too many in flight, not
    /// decodable), and counts it for the audit log. If the hello has not completed, the daemon must
    /// close the connection.
    pub fn refuse(&self, connection: &mut Connection, now: Now, refusal: Refusal) -> Answer {
        let due = connection.throttle.count(now);
        if let Some(unrecorded) =
            due.and_then(|unrecorded| self.audit.admit_refusal(now, unrecorded))
        {
            let detail = pipeline::throttled_detail(&refusal.detail, unrecorded);
            let entry =
                audit_writer::entry("-", &connection.caller(), now, Some(&refusal), &detail);
            // The request is refused in any case. If the log can't be written, the next request
            // that needs it is refused for that.
            let _recorded = self.audit.append(&entry);
        }
        if connection.hello {
            self.answer(connection, Err(refusal), 0)
        } else {
            Answer::closing(refusal)
        }
    }

    /// Removes a closed connection. If it was not the client that closed it, call
    /// [`Connection::keep_session_on_close`] first.
    #[expect(clippy::needless_pass_by_value, reason = "the connection is closed")]
    pub fn disconnect(&self, connection: Connection, now: Now) {
        self.backups.uploads.disconnect(connection.number);
        self.messages.abandon(connection.number);
        self.connection_counts.on_close(connection.session.is_some());
        let Some(unrecorded) = connection.throttle.unrecorded().checked_sub(1) else { return };
        if let Some(unrecorded) = self.audit.admit_refusal(now, unrecorded) {
            let detail =
                format!("{} requests more were refused since the last record", unrecorded + 1);
            let refusal = Refusal::new(RefusalCode::Malformed, "");
            let entry =
                audit_writer::entry("-", &connection.caller(), now, Some(&refusal), &detail);
            let _recorded = self.audit.append(&entry);
        }
    }

    /// Performs periodic cleanup. Deletes rotated keys whose grace period is over (unless they are
    /// no longer destroyable), keys whose deletion is due, and the keys of ended sessions. Ends
    /// sessions that were tied to clients which have died. After a clock jump nothing is deleted
    /// (`store/clock.rs`).
    ///
    /// The daemon calls it every few seconds. With nothing to delete it costs a few queries.
    ///
    /// # Errors
    ///
    /// A message for the engine's log if something could not be deleted, or if this machine's clock
    /// differs from most others. The next call tries again.
    pub fn run_maintenance(&self, now: Now) -> Result<(), String> {
        self.probe_store();
        self.messages.expire(now);
        if self.sealing_keys.get().is_none()
            || self.left_behind().is_some()
            || self.audit.check_ready().is_err()
        {
            return Ok(());
        }
        self.end_handover(now)
            .and_then(|()| self.expire_prepared_shares(now))
            .and_then(|()| self.end_untied_sessions(now))
            .and_then(|()| self.correct_deletion_dates(now))
            .and_then(|()| self.delete_retired(now))
            .and_then(|()| self.delete_scheduled(now))
            .and_then(|()| self.delete_ended_session_keys(now))
            .and_then(|()| self.clock.problem().map_or(Ok(()), Err))
            .map_err(|denial| format!("{} {}", denial.refusal, denial.reason))
    }

    /// Writes the buffered records of the audit log. The daemon calls it every 50 ms. It also tries
    /// again after a failure.
    ///
    /// # Errors
    ///
    /// [`AuditError`]. Until a later call succeeds, requests are refused with `AuditUnavailable`.
    pub fn flush_audit(&self) -> Result<(), AuditError> {
        self.audit.flush()
    }

    /// Measures the audit log and its disk. Returns warnings if records will be deleted or the disk
    /// will be full soon, and reports them to clients until the next call. The daemon calls it
    /// every second.
    pub fn check_audit_space(&self) -> Vec<keycore_audit::SpaceWarning> {
        self.audit.check_space(&self.options.audit_retention)
    }

    /// Waits until the audit log is on disk. The daemon calls it at shutdown.
    ///
    /// # Errors
    ///
    /// As [`Engine::flush_audit`].
    pub fn sync_audit(&self) -> Result<(), AuditError> {
        self.audit.sync()
    }
}

impl Finished {
    fn refused(refusal: Refusal) -> Self {
        Self { result: Err(refusal), session: SessionChange::Keep, revision: 0 }
    }
}
