//! Calls of etcd's methods: gRPC on one warm connection to one member, and to the next one when
//! that does not answer.

use core::fmt;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use core::time::Duration;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::endpoint::Endpoint;
use super::messages::{Range, cluster_id};
use super::protobuf::Malformed;
use crate::credentials::Tls;
use crate::printable::printable;
use crate::resolver::{Resolver, connect_any};
use crate::adaptive_timeout::Slowdown;
use crate::stored_value::UnknownValue;

/// Time limit for a connection with its TLS handshake.
const CONNECT: Duration = Duration::from_millis(500);

/// A connection that was unused for so long is not trusted: a firewall may have forgotten it, and
/// then nothing tells that it is dead.
const IDLE: Duration = Duration::from_secs(20);

/// Most bytes that etcd sends before they are taken, of one answer.
const WINDOW: u32 = 2 << 20;

/// The reason for giving up a member whose cluster id differs.
pub(super) const OTHER_CLUSTER: &str = "it belongs to a different etcd cluster";

/// Longest answer in bytes.
const LONGEST: usize = 256 << 20;

/// A gRPC method of etcd.
#[derive(Debug, Clone, Copy)]
pub(super) enum Call {
    Range,
    Txn,
    Status,
}

impl Call {
    fn path(self) -> &'static str {
        match self {
            Self::Range => "etcdserverpb.KV/Range",
            Self::Txn => "etcdserverpb.KV/Txn",
            Self::Status => "etcdserverpb.Maintenance/Status",
        }
    }
}

/// A connection to one of several members of etcd. Calls run on it at the same time.
pub(super) struct Channel {
    targets: Vec<Arc<Target>>,
    tls: Option<Arc<Tls>>,
    slowdown: Arc<Slowdown>,
    /// The id of the only etcd cluster that gets calls; 0 for any.
    cluster_id: Arc<AtomicU64>,
    open: Mutex<Option<Connection>>,
    /// The number of the next connection. It also says to which endpoint that goes.
    next: AtomicUsize,
}

struct Target {
    endpoint: Endpoint,
    resolver: Resolver,
}

struct Connection {
    number: usize,
    sender: SendRequest<Bytes>,
    used: Instant,
    task: Task,
}

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    /// No member gave an answer that can be used. What was asked may be done, or not.
    Unanswered(String),
    /// A member refused, and the others would, too.
    Refused(Status),
}

/// The end of a gRPC call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Status {
    code: u32,
    pub(super) message: String,
}

impl Channel {
    pub(super) fn new(endpoints: &[Endpoint], tls: Option<Tls>) -> Self {
        let target = |endpoint: &Endpoint| {
            let resolver = Resolver::new(&endpoint.host, endpoint.port);
            Arc::new(Target { endpoint: endpoint.clone(), resolver })
        };
        Self {
            targets: endpoints.iter().map(target).collect(),
            tls: tls.map(Arc::new),
            slowdown: Arc::default(),
            cluster_id: Arc::default(),
            open: Mutex::new(None),
            next: AtomicUsize::new(0),
        }
    }

    /// A second channel to the same etcd cluster, with a connection of its own.
    pub(super) fn another(&self) -> Self {
        Self {
            targets: self.targets.clone(),
            tls: self.tls.clone(),
            slowdown: Arc::clone(&self.slowdown),
            cluster_id: Arc::clone(&self.cluster_id),
            open: Mutex::new(None),
            next: AtomicUsize::new(0),
        }
    }

    /// The name of each endpoint, and a channel to it alone that accepts any etcd cluster.
    pub(super) fn for_each_endpoint(&self) -> impl Iterator<Item = (String, Self)> {
        self.targets.iter().map(|target| {
            let (targets, cluster_id) = (vec![Arc::clone(target)], Arc::default());
            (target.endpoint.to_string(), Self { targets, cluster_id, ..self.another() })
        })
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    /// From now on, only members of this etcd cluster are used.
    pub(super) fn pin(&self, cluster_id: u64) {
        self.cluster_id.store(cluster_id, Ordering::Relaxed);
    }

    pub(super) fn slowdown(&self) -> &Slowdown {
        &self.slowdown
    }

    pub(super) fn tls(&self) -> Option<&Tls> {
        self.tls.as_deref()
    }

    /// Waits for the addresses of all endpoints. Calls report a name that has none.
    pub(super) async fn resolve_names(&self) {
        for target in &self.targets {
            drop(target.resolver.wait().await);
        }
    }

    /// Calls a method. A member that is silent for `patience` is given up, with all calls that wait
    /// for it, and the next one is asked: so `message` must be one that may be done twice.
    pub(super) async fn call(
        &self,
        call: Call,
        message: &[u8],
        patience: Duration,
    ) -> Result<Bytes, Failure> {
        let message = frame(message)?;
        let mut reasons: Vec<String> = Vec::new();
        // One more than there are endpoints, for the warm connection may be an old one.
        for _ in 0..=self.targets.len() {
            match self.attempt(call, &message, patience).await {
                Err(Failure::Unanswered(reason)) if reasons.contains(&reason) => {}
                Err(Failure::Unanswered(reason)) => reasons.push(reason),
                decided => return decided,
            }
        }
        Err(Failure::Unanswered(reasons.join("; ")))
    }

    async fn attempt(
        &self,
        call: Call,
        message: &Bytes,
        patience: Duration,
    ) -> Result<Bytes, Failure> {
        let (number, sender) = self.connection().await?;
        let (endpoint, patience) = (&self.target(number).endpoint, self.slowdown.scale(patience));
        let answer = timeout(patience, exchange(sender, endpoint, call, message.clone())).await;
        let reason = match answer {
            Ok(Ok(Ok(answer))) => match self.check_cluster(&answer) {
                Ok(()) => return Ok(answer),
                Err(error) => error.to_string(),
            },
            Ok(Ok(Err(status))) if !status.is_of_one_member() => {
                return Err(Failure::Refused(status));
            }
            Ok(Ok(Err(status))) => status.message,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {} ms", patience.as_millis()),
        };
        let reason = format!("{endpoint}: {reason}");
        self.give_up(number).await;
        Err(Failure::Unanswered(reason))
    }

    /// The warm connection, or a new one to the next endpoint.
    async fn connection(&self) -> Result<(usize, SendRequest<Bytes>), Failure> {
        let mut open = self.open.lock().await;
        if let Some(open) = &mut *open
            && !open.task.0.is_finished()
            && open.used.elapsed() < IDLE
        {
            open.used = Instant::now();
            return Ok((open.number, open.sender.clone()));
        }
        *open = None;
        // Counted before it is tried: if the caller stops waiting, the next one tries another.
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, task) = self.connect(number).await.map_err(|error| {
            Failure::Unanswered(format!("{}: {error}", self.target(number).endpoint))
        })?;
        *open = Some(Connection { number, sender: sender.clone(), used: Instant::now(), task });
        Ok((number, sender))
    }

    /// Closes a connection, unless that has been done.
    async fn give_up(&self, number: usize) {
        let mut open = self.open.lock().await;
        if open.as_ref().is_some_and(|open| open.number == number) {
            *open = None;
        }
    }

    fn target(&self, number: usize) -> &Target {
        &self.targets[number % self.targets.len()]
    }

    /// Opens connection `number`, and checks the member's cluster before it gets any write.
    async fn connect(&self, number: usize) -> io::Result<(SendRequest<Bytes>, Task)> {
        let Target { endpoint, resolver } = self.target(number);
        let mut addresses = resolver.addresses().await?;
        // Each round prefers another address: the last one may have accepted and stayed silent.
        let preferred = number / self.targets.len() % addresses.len();
        addresses.rotate_left(preferred);
        let connected = async {
            let (sender, task) = connect(endpoint, &addresses, self.tls()).await?;
            if self.cluster_id() != 0 {
                let range = Range { first: "/hsm/", serializable: true, ..Range::default() };
                let range = frame(&range.encode()).unwrap_or_default();
                // A role may not read this key. The answers to later calls are checked as well.
                if let Ok(answer) = exchange(sender.clone(), endpoint, Call::Range, range).await? {
                    self.check_cluster(&answer)?;
                }
            }
            Ok((sender, task))
        };
        let limit = self.slowdown.scale(CONNECT);
        let late = |_| io::Error::other(format!("no connection within {} ms", limit.as_millis()));
        timeout(limit, connected).await.map_err(late)?
    }

    fn check_cluster(&self, answer: &[u8]) -> io::Result<()> {
        match (self.cluster_id(), cluster_id(answer)) {
            (pinned @ 1.., Ok(found)) if found != pinned => Err(io::Error::other(format!(
                "{OTHER_CLUSTER} (id {found:x} instead of {pinned:x})"
            ))),
            _ => Ok(()),
        }
    }
}

impl Status {
    /// Whether another member may answer better: this one has no contact with the others, say.
    /// The codes are `CANCELLED`, `UNKNOWN`, `DEADLINE_EXCEEDED`, `INTERNAL` and `UNAVAILABLE`.
    fn is_of_one_member(&self) -> bool {
        matches!(self.code, 1 | 2 | 4 | 13 | 14)
    }

    /// The status in the headers or trailers of an answer.
    fn of(headers: &HeaderMap) -> Option<Self> {
        let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
        let message = headers.get("grpc-message").map(HeaderValue::as_bytes).unwrap_or_default();
        Some(Self { code, message: printable(&percent_decoded(message)) })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unanswered(reason) => f.write_str(reason),
            Self::Refused(status) => f.write_str(&status.message),
        }
    }
}

impl From<Malformed> for Failure {
    fn from(_: Malformed) -> Self {
        Self::Unanswered("the response is not a valid etcd response".to_owned())
    }
}

impl From<UnknownValue> for Failure {
    fn from(_: UnknownValue) -> Self {
        Self::Unanswered(
            "the cluster's keys are not in the format that this version uses".to_owned(),
        )
    }
}

/// The task that reads and writes a connection. Without it, all calls on the connection end.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn connect(
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    tls: Option<&Tls>,
) -> io::Result<(SendRequest<Bytes>, Task)> {
    let stream = connect_any(addresses).await?;
    match tls {
        Some(tls) if endpoint.is_tls => {
            begin(tls.connect(&endpoint.host, &[b"h2"], stream).await?).await
        }
        _ => begin(stream).await,
    }
}

async fn begin<T>(stream: T) -> io::Result<(SendRequest<Bytes>, Task)>
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(WINDOW)
        .initial_connection_window_size(2 * WINDOW)
        .enable_push(false)
        .handshake(stream)
        .await
        .map_err(io::Error::other)?;
    let task = tokio::spawn(async {
        // Calls on the connection tell how it ended.
        let _ended = connection.await;
    });
    Ok((sender, Task(task)))
}

/// Sends a message and awaits the answer, or the status that came instead.
async fn exchange(
    sender: SendRequest<Bytes>,
    endpoint: &Endpoint,
    call: Call,
    message: Bytes,
) -> io::Result<Result<Bytes, Status>> {
    let uri = format!("{endpoint}/{}", call.path());
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::try_from(uri).map_err(io::Error::other)?;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    let mut sender = sender.ready().await.map_err(io::Error::other)?;
    let (response, mut body) = sender.send_request(request, false).map_err(io::Error::other)?;
    body.send_data(message, true).map_err(io::Error::other)?;
    let response = response.await.map_err(io::Error::other)?;
    if response.status() != StatusCode::OK {
        return Err(io::Error::other(format!("HTTP status {}", response.status())));
    }
    // A call that failed at once has no body, and its status is in the headers.
    if let Some(status) = Status::of(response.headers()) {
        return Ok(Err(status));
    }
    let mut body = response.into_body();
    let mut answer = Vec::new();
    while let Some(part) = body.data().await {
        let part = part.map_err(io::Error::other)?;
        body.flow_control().release_capacity(part.len()).map_err(io::Error::other)?;
        answer.extend_from_slice(&part);
        if answer.len() > LONGEST {
            return Err(io::Error::other("the answer is too long"));
        }
    }
    let trailers = body.trailers().await.map_err(io::Error::other)?.unwrap_or_default();
    match Status::of(&trailers) {
        None => Err(io::Error::other("the response has no grpc-status")),
        Some(Status { code: 0, .. }) => unframe(answer),
        Some(status) => Ok(Err(status)),
    }
}

/// gRPC's frame: a byte for "not compressed", the length, the message.
fn frame(message: &[u8]) -> Result<Bytes, Failure> {
    let length = u32::try_from(message.len())
        .map_err(|_| Failure::Unanswered("the message exceeds 4 GiB".to_owned()))?;
    Ok([&[0], &length.to_be_bytes()[..], message].concat().into())
}

fn unframe(answer: Vec<u8>) -> io::Result<Result<Bytes, Status>> {
    let answer = Bytes::from(answer);
    match answer.split_first_chunk() {
        Some((&[0, a, b, c, d], message))
            if u32::from_be_bytes([a, b, c, d]) as usize == message.len() =>
        {
            Ok(Ok(answer.slice(5..)))
        }
        _ => Err(io::Error::other("the response is not a single gRPC message")),
    }
}

fn percent_decoded(text: &[u8]) -> String {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, after)) = rest.split_first() {
        let escaped = after.first_chunk::<2>().filter(|_| byte == b'%');
        let escaped = escaped.and_then(|digits| str::from_utf8(digits).ok());
        match escaped.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                plain.push(byte);
                rest = &after[2..];
            }
            None => {
                plain.push(byte);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&plain).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_read_with_its_message() {
        let mut headers = HeaderMap::new();
        assert_eq!(Status::of(&headers), None);
        headers.insert("grpc-status", HeaderValue::from_static("8"));
        headers.insert("grpc-message", HeaderValue::from_static("100%25 full%E2%80%A6 5%"));
        let message = "100% full… 5%".to_owned();
        assert_eq!(Status::of(&headers), Some(Status { code: 8, message }));
    }

    #[test]
    fn only_a_whole_message_is_an_answer() {
        assert_eq!(unframe(frame(b"abc").unwrap().to_vec()).unwrap().unwrap(), &b"abc"[..]);
        for junk in [&b""[..], &[0, 0, 0, 0], &[0, 0, 0, 0, 2, 1], &[1, 0, 0, 0, 0]] {
            assert!(unframe(junk.to_vec()).is_err(), "{junk:?}");
        }
    }
}
