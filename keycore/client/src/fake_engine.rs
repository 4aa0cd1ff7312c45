//! A scripted engine on a real socket, for testing the pool and the blocking client. It returns the
//! message as its signature, so tests notice a reply that reaches the wrong call.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use hsm_hosts::fake_engine::{RequestFrame, hello, next_request};
use keycore_wire::{
    ClusterState, Contact, Done, Limits, MachineList, Position, RandomBytes, Refusal, RefusalCode,
    Reply, Request, Role, Secret, SessionGrant, SessionToken, Signature, UnixMillis, UserId,
};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::Instant;

use crate::endpoint::Endpoint;
use crate::members::Distance;

pub(crate) const PASSWORD: &str = "the right password";

/// State that all engines of a cluster share.
#[derive(Default)]
pub(crate) struct Cluster {
    tokens: RefCell<HashSet<Vec<u8>>>,
    pub(crate) passwords_tried: Cell<u32>,
    pub(crate) resumes: Cell<u32>,
    pub(crate) hash_time: Cell<Duration>,
    pub(crate) token_lifetime: Cell<u32>,
}

impl Cluster {
    pub(crate) fn new() -> Rc<Self> {
        let cluster = Self::default();
        cluster.token_lifetime.set(3600);
        Rc::new(cluster)
    }

    pub(crate) fn end_all_sessions(&self) {
        self.tokens.borrow_mut().clear();
    }
}

/// How an engine reacts to a request.
pub(crate) enum Action {
    /// Replies like a real engine.
    Reply,
    /// Replies normally after a delay. The delays of concurrent requests overlap.
    Delay(Duration),
    Refuse(RefusalCode),
    Duplicate,
    /// Sends these bytes instead of a frame.
    Bytes(Vec<u8>),
    /// Sends a frame with this body.
    Body(Vec<u8>),
    Ignore,
}

impl Action {
    /// Answers `StoreHealth` like an engine with a shared store.
    pub(crate) fn contact(is_in_contact: bool) -> Self {
        let status = keycore_wire::StoreStatus {
            signs_for_secs: Some(3600),
            is_in_contact,
            ..keycore_wire::StoreStatus::default()
        };
        let mut body = Vec::new();
        Reply::encode(&Ok(Reply::StoreStatus(status)), &mut body);
        Self::Body(body)
    }

    /// Refuses like an engine whose device is down.
    pub(crate) fn device_unavailable() -> Self {
        let mut body = Vec::new();
        let refusal = Refusal::device_unavailable(&"main".parse().unwrap(), "as scripted");
        Reply::encode(&Err(refusal), &mut body);
        Self::Body(body)
    }
}

/// An engine of a generated test.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GeneratedEngine {
    pub(crate) distance: Distance,
    /// How long a signature takes, which the pool counts as a cost.
    pub(crate) latency: Duration,
    /// The refusal of all signatures.
    pub(crate) refusal: Option<RefusalCode>,
}

impl GeneratedEngine {
    /// Generates up to 16 engines, of which at least one signs.
    pub(crate) fn cluster() -> impl Strategy<Value = Vec<Self>> {
        let distances = vec![Distance::Near, Distance::OtherMachine, Distance::OtherZone];
        let mut codes = RefusalCode::ALL.to_vec();
        codes.retain(|code| code.is_retryable() && code.blame() == keycore_wire::Blame::Engine);
        let refusal = prop::option::weighted(0.9, prop::sample::select(codes));
        let engine = (prop::sample::select(distances), 0..40_u64, refusal).prop_map(
            |(distance, millis, refusal)| Self {
                distance,
                latency: Duration::from_millis(millis),
                refusal,
            },
        );
        (prop::collection::vec(engine, 1..=16), any::<prop::sample::Index>()).prop_map(
            |(mut engines, signer)| {
                signer.get_mut(&mut engines).refusal = None;
                engines
            },
        )
    }

    pub(crate) fn reply(self, request: &Request<'_>) -> Action {
        match (request, self.refusal) {
            (Request::TlsSign(_), Some(code)) => Action::Refuse(code),
            (Request::TlsSign(_), None) => Action::Delay(self.latency),
            _ => Action::Reply,
        }
    }
}

type Script = Box<dyn FnMut(&Request<'_>) -> Action>;

pub(crate) struct Behaviour {
    pub(crate) script: RefCell<Script>,
    pub(crate) requests: RefCell<Vec<&'static str>>,
    pub(crate) max_in_flight: Cell<u16>,
    pub(crate) connections: Cell<usize>,
    pub(crate) reads: Cell<usize>,
    /// The position in replies.
    pub(crate) position: Cell<Position>,
    /// The position in the last request.
    pub(crate) seen: Cell<Position>,
    /// Connections that were accepted at a lower value get no replies.
    epoch: Cell<usize>,
}

impl Behaviour {
    pub(crate) fn count(&self, name: &str) -> usize {
        self.requests.borrow().iter().filter(|request| **request == name).count()
    }
}

pub(crate) struct FakeEngine {
    pub(crate) endpoint: Endpoint,
    pub(crate) behaviour: Rc<Behaviour>,
    cluster: Rc<Cluster>,
    frozen: watch::Sender<bool>,
    server: Option<JoinHandle<()>>,
    connections: Rc<RefCell<Vec<JoinHandle<()>>>>,
}

impl FakeEngine {
    pub(crate) fn start(dir: &Path, name: &str, cluster: &Rc<Cluster>) -> Self {
        let mut engine = Self::stopped(dir, name, cluster);
        engine.restart();
        engine
    }

    /// Creates an engine without starting it.
    pub(crate) fn stopped(dir: &Path, name: &str, cluster: &Rc<Cluster>) -> Self {
        Self {
            endpoint: Endpoint::Unix(dir.join(name)),
            behaviour: Rc::new(Behaviour {
                script: RefCell::new(Box::new(|_| Action::Reply)),
                requests: RefCell::default(),
                max_in_flight: Cell::new(256),
                connections: Cell::new(0),
                reads: Cell::new(0),
                position: Cell::default(),
                seen: Cell::default(),
                epoch: Cell::new(0),
            }),
            cluster: Rc::clone(cluster),
            frozen: watch::Sender::new(false),
            server: None,
            connections: Rc::default(),
        }
    }

    pub(crate) fn script(&self, script: impl FnMut(&Request<'_>) -> Action + 'static) {
        *self.behaviour.script.borrow_mut() = Box::new(script);
    }

    /// Makes the engine report this position.
    pub(crate) fn set_position(&self, restored_at: u64, revision: u64) -> Position {
        let history = keycore_wire::History { cluster: 1, restored_at };
        let position = Position { history, revision };
        self.behaviour.position.set(position);
        position
    }

    /// Simulates SIGSTOP or SIGCONT. A frozen engine loses no data, but does not reply.
    pub(crate) fn freeze(&self, frozen: bool) {
        self.frozen.send_replace(frozen);
    }

    /// Refuses every TLS signature with `code`, and answers all other requests.
    pub(crate) fn refuse_signatures(&self, code: RefusalCode) {
        self.script(move |request| match request {
            Request::TlsSign(_) => Action::Refuse(code),
            _ => Action::Reply,
        });
    }

    /// Simulates a firewall that has lost its state: only new connections work.
    pub(crate) fn silence_connections(&self) {
        self.behaviour.epoch.update(|epoch| epoch + 1);
    }

    /// Simulates SIGKILL.
    pub(crate) fn kill(&mut self) {
        for task in self.server.take().into_iter().chain(self.connections.borrow_mut().drain(..)) {
            task.abort();
        }
        let Endpoint::Unix(path) = &self.endpoint else {
            unreachable!("it listens at a Unix socket")
        };
        let _ = std::fs::remove_file(path);
    }

    pub(crate) fn restart(&mut self) {
        let Endpoint::Unix(path) = &self.endpoint else {
            unreachable!("it listens at a Unix socket")
        };
        let listener = UnixListener::bind(path).unwrap();
        let behaviour = Rc::clone(&self.behaviour);
        let cluster = Rc::clone(&self.cluster);
        let frozen = self.frozen.subscribe();
        let connections = Rc::clone(&self.connections);
        self.freeze(false);
        self.server = Some(spawn_local(async move {
            loop {
                wait_until_resumed(&frozen).await;
                let Ok((stream, _)) = listener.accept().await else { return };
                let behaviour = Rc::clone(&behaviour);
                let cluster = Rc::clone(&cluster);
                let frozen = frozen.clone();
                connections.borrow_mut().push(spawn_local(async move {
                    behaviour.connections.set(behaviour.connections.get() + 1);
                    serve(stream, &behaviour, &cluster, &frozen).await;
                    behaviour.connections.set(behaviour.connections.get() - 1);
                }));
            }
        }));
    }
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.kill();
    }
}

async fn wait_until_resumed(frozen: &watch::Receiver<bool>) {
    let _ = frozen.clone().wait_for(|frozen| !frozen).await;
}

async fn serve(
    stream: UnixStream,
    behaviour: &Behaviour,
    cluster: &Rc<Cluster>,
    frozen: &watch::Receiver<bool>,
) {
    let (mut read, mut write) = stream.into_split();
    let (replies, mut to_write) = mpsc::unbounded_channel::<Vec<u8>>();
    let writer_frozen = frozen.clone();
    let writer = spawn_local(async move {
        while let Some(bytes) = to_write.recv().await {
            wait_until_resumed(&writer_frozen).await;
            if write.write_all(&bytes).await.is_err() {
                return;
            }
        }
    });
    let mut bytes = Vec::with_capacity(64 * 1024);
    let mut user = User::default();
    let epoch = behaviour.epoch.get();
    loop {
        wait_until_resumed(frozen).await;
        if epoch != behaviour.epoch.get() {
            bytes.clear();
        }
        while let Some(frame) = next_request(&mut bytes) {
            if let Some(position) = frame.position() {
                behaviour.seen.set(position);
            }
            for (delay, bytes) in handle_request(behaviour, cluster, &mut user, &frame) {
                if delay.is_zero() {
                    let _ = replies.send(bytes);
                    continue;
                }
                // As in a real engine, other replies overtake a slow one.
                let replies = replies.clone();
                let due = tokio::time::sleep_until(Instant::now() + delay);
                spawn_local(async move {
                    due.await;
                    let _ = replies.send(bytes);
                });
            }
        }
        match read.read_buf(&mut bytes).await {
            Ok(1..) => behaviour.reads.set(behaviour.reads.get() + 1),
            _ => break,
        }
    }
    writer.abort();
}

#[derive(Default)]
struct User {
    token: Option<Vec<u8>>,
}

fn handle_request(
    behaviour: &Behaviour,
    cluster: &Cluster,
    user: &mut User,
    frame: &RequestFrame,
) -> Vec<(Duration, Vec<u8>)> {
    let request = frame.decode();
    behaviour.requests.borrow_mut().push(request.name());
    let action = (behaviour.script.borrow_mut())(&request);
    let mut reply = Vec::new();
    let mut reply_delay = Duration::ZERO;
    let mut times = 1;
    let position = behaviour.position.get();
    match action {
        Action::Ignore => return Vec::new(),
        Action::Bytes(bytes) => return vec![(reply_delay, bytes)],
        Action::Body(body) => return vec![(reply_delay, frame.raw_reply(&body, position))],
        Action::Refuse(code) => Reply::encode(&Err(Refusal::new(code, "as scripted")), &mut reply),
        Action::Reply => {}
        Action::Delay(delay) => reply_delay = delay,
        Action::Duplicate => times = 2,
    }
    if reply.is_empty() {
        if let Request::Login(_) = request {
            reply_delay += cluster.hash_time.get();
        }
        Reply::encode(&reply_to(behaviour, cluster, user, &request), &mut reply);
    }
    (0..times).map(|_| (reply_delay, frame.raw_reply(&reply, position))).collect()
}

fn reply_to(
    behaviour: &Behaviour,
    cluster: &Cluster,
    user: &mut User,
    request: &Request<'_>,
) -> Result<Reply, Refusal> {
    let grant = |token: &[u8]| {
        Reply::SessionGrant(SessionGrant {
            user: UserId([1; 16]),
            role: Role::CryptoUser,
            token: SessionToken(Secret::new(token.to_vec())),
            expires_at: UnixMillis(0),
            lifetime_secs: cluster.token_lifetime.get(),
        })
    };
    match request {
        Request::Hello(_) => {
            let limits = Limits { max_frame: 70_000, max_in_flight: behaviour.max_in_flight.get() };
            return Ok(hello(ClusterState::Active, limits));
        }
        _ if behaviour.seen.get().history.supersedes(behaviour.position.get().history) => {
            return Err(Refusal::new(RefusalCode::Superseded, "the cluster was restored"));
        }
        Request::ContinueSession(earlier) => {
            let token = earlier.token.0.expose().to_vec();
            cluster.tokens.borrow_mut().insert(token.clone());
            return Ok(grant(user.token.insert(token)));
        }
        Request::Ping(_) => return Ok(Reply::Done(Done)),
        Request::Login(login) => {
            cluster.passwords_tried.set(cluster.passwords_tried.get() + 1);
            if login.password.expose() != PASSWORD.as_bytes() {
                return Err(Refusal::new(
                    RefusalCode::BadCredentials,
                    "wrong user name or password",
                ));
            }
            let token = cluster.passwords_tried.get().to_be_bytes().to_vec();
            cluster.tokens.borrow_mut().insert(token.clone());
            user.token = Some(token.clone());
            return Ok(grant(&token));
        }
        Request::Resume(resume) => {
            cluster.resumes.set(cluster.resumes.get() + 1);
            let token = resume.token.0.expose();
            if !cluster.tokens.borrow().contains(token) {
                return Err(Refusal::new(RefusalCode::SessionEnded, "no such session"));
            }
            user.token = Some(token.to_vec());
            return Ok(grant(token));
        }
        _ => {}
    }
    let Some(token) = &user.token else {
        return Err(Refusal::new(RefusalCode::NotLoggedIn, "log in first"));
    };
    if !cluster.tokens.borrow().contains(token) {
        return Err(Refusal::new(RefusalCode::SessionEnded, "the session ended"));
    }
    match request {
        Request::TlsSign(sign) => Ok(Reply::Signature(Signature { bytes: sign.message.to_vec() })),
        Request::Random(random) => {
            Ok(Reply::RandomBytes(RandomBytes { bytes: vec![4; usize::from(random.length)] }))
        }
        Request::StoreHealth(_) => Ok(Reply::StoreStatus(keycore_wire::StoreStatus::default())),
        Request::ListDevices(_) => Ok(Reply::DeviceList(keycore_wire::DeviceList::default())),
        Request::ListMachines(_) => Ok(Reply::MachineList(MachineList {
            own: 0,
            revision: 1,
            contact: Contact::Alone,
            machines: Vec::new(),
        })),
        Request::FindKey(_) => Err(Refusal::new(RefusalCode::NotFound, "no such key")),
        Request::DeleteKey(_) | Request::UserDelete(_) => Ok(Reply::Done(Done)),
        other => Err(Refusal::new(RefusalCode::UnknownOperation, other.name())),
    }
}
