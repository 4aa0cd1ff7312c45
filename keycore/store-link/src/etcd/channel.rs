//! A gRPC client for etcd. It keeps one connection to one member, and fails over to the next member
//! when that one does not answer.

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
use prost::{DecodeError, Message};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::endpoint::Endpoint;
use super::messages::{RangeRequest, cluster_id};
use crate::adaptive_timeout::AdaptiveTimeout;
use crate::credentials::Tls;
use crate::printable::printable;
use crate::resolver::{Resolver, connect_any};
use crate::stored_value::UnknownValue;

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// A connection that was idle for this long is replaced, because a firewall may have dropped it
/// silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The HTTP/2 flow-control window per stream, in bytes.
const WINDOW_SIZE: u32 = 2 << 20;

/// Maximum response size in bytes.
const MAX_RESPONSE_SIZE: usize = 256 << 20;

/// A gRPC method of etcd.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rpc {
    Range,
    Txn,
    Status,
}

impl Rpc {
    fn path(self) -> &'static str {
        match self {
            Self::Range => "etcdserverpb.KV/Range",
            Self::Txn => "etcdserverpb.KV/Txn",
            Self::Status => "etcdserverpb.Maintenance/Status",
        }
    }
}

/// A connection to one of several etcd members. Calls run concurrently on it.
pub(super) struct Channel {
    targets: Vec<Arc<Target>>,
    tls: Option<Arc<Tls>>,
    timeouts: Arc<AdaptiveTimeout>,
    /// The id of the pinned etcd cluster, or 0 if any cluster is accepted.
    cluster_id: Arc<AtomicU64>,
    open: Mutex<Option<Connection>>,
    /// The number of the next connection, which also selects its endpoint.
    next: AtomicUsize,
}

struct Target {
    endpoint: Endpoint,
    resolver: Resolver,
}

struct Connection {
    number: usize,
    sender: SendRequest<Bytes>,
    last_used: Instant,
    task: ConnectionTask,
}

/// The reason why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CallError {
    /// No member gave a usable response. The request may or may not have been applied.
    Unanswered(String),
    /// Like `Unanswered`, and at least one member does not belong to the pinned etcd cluster.
    OtherCluster(String),
    /// A member returned an error that the other members would return too.
    Refused(Status),
}

/// A member's cluster id differs from the pinned one.
#[derive(Debug, thiserror::Error)]
#[error("it belongs to a different etcd cluster (id {actual:x} instead of {pinned:x})")]
struct ClusterMismatch {
    actual: u64,
    pinned: u64,
}

/// The status of a gRPC call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Status {
    code: u32,
    pub(super) message: String,
}

/// The reason why etcd refused a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StatusKind {
    /// The storage quota is exhausted. etcd still answers reads.
    Full,
    /// A limit of etcd's configuration is too low.
    Limit,
    PermissionDenied,
    /// The requested revision is no longer retained.
    Compacted,
    /// Any other error, which may concern only this member: for example, it is a learner, lags in
    /// applying its log, or has lost its quorum.
    Other,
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
            timeouts: Arc::default(),
            cluster_id: Arc::default(),
            open: Mutex::new(None),
            next: AtomicUsize::new(0),
        }
    }

    /// Returns a second channel to the same etcd cluster, with its own connection.
    pub(super) fn with_new_connection(&self) -> Self {
        Self {
            targets: self.targets.clone(),
            tls: self.tls.clone(),
            timeouts: Arc::clone(&self.timeouts),
            cluster_id: Arc::clone(&self.cluster_id),
            open: Mutex::new(None),
            next: AtomicUsize::new(0),
        }
    }

    /// Returns each endpoint's name, with a channel that uses only that endpoint and accepts any
    /// etcd cluster.
    pub(super) fn endpoint_channels(&self) -> impl Iterator<Item = (String, Self)> {
        self.targets.iter().map(|target| {
            let targets = vec![Arc::clone(target)];
            let cluster_id = Arc::default();
            (
                target.endpoint.to_string(),
                Self { targets, cluster_id, ..self.with_new_connection() },
            )
        })
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    /// Restricts the channel to members of this etcd cluster.
    pub(super) fn pin(&self, cluster_id: u64) {
        self.cluster_id.store(cluster_id, Ordering::Relaxed);
    }

    pub(super) fn timeouts(&self) -> &AdaptiveTimeout {
        &self.timeouts
    }

    pub(super) fn tls(&self) -> Option<&Tls> {
        self.tls.as_deref()
    }

    /// Waits until all endpoint names are resolved. Later calls report resolution errors.
    pub(super) async fn resolve_names(&self) {
        for target in &self.targets {
            drop(target.resolver.wait().await);
        }
    }

    /// Calls a method. If a member does not answer within `time_limit`, or returns an error that is
    /// not known to be final, its connection is closed with all pending calls, and the next member
    /// is tried. `message` must therefore be idempotent.
    pub(super) async fn call(
        &self,
        rpc: Rpc,
        message: &[u8],
        time_limit: Duration,
    ) -> Result<Bytes, CallError> {
        let message = frame(message)?;
        let mut reasons: Vec<String> = Vec::new();
        let mut has_other_cluster = false;
        // One attempt more than there are endpoints, because the open connection may be stale.
        for _ in 0..=self.targets.len() {
            let reason = match self.attempt(rpc, &message, time_limit).await {
                Err(CallError::Unanswered(reason)) => reason,
                Err(CallError::OtherCluster(reason)) => {
                    has_other_cluster = true;
                    reason
                }
                outcome => return outcome,
            };
            if !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }
        let reasons = reasons.join("; ");
        Err(match has_other_cluster {
            true => CallError::OtherCluster(reasons),
            false => CallError::Unanswered(reasons),
        })
    }

    async fn attempt(
        &self,
        rpc: Rpc,
        message: &Bytes,
        time_limit: Duration,
    ) -> Result<Bytes, CallError> {
        let (number, sender) = self.connection().await?;
        let endpoint = &self.target(number).endpoint;
        let time_limit = self.timeouts.scale(time_limit);
        let response = timeout(time_limit, exchange(sender, endpoint, rpc, message.clone())).await;
        let error = match response {
            Ok(Ok(Ok(response))) => match self.check_cluster(&response) {
                Ok(()) => return Ok(response),
                Err(error) => error,
            },
            Ok(Ok(Err(status))) if status.kind() != StatusKind::Other => {
                return Err(CallError::Refused(status));
            }
            Ok(Ok(Err(status))) => io::Error::other(status.message),
            Ok(Err(error)) => error,
            Err(_) => io::Error::other(format!("no answer within {} ms", time_limit.as_millis())),
        };
        self.close(number).await;
        Err(CallError::from_member(endpoint, &error))
    }

    /// Returns the open connection, or connects to the next endpoint.
    async fn connection(&self) -> Result<(usize, SendRequest<Bytes>), CallError> {
        let mut open = self.open.lock().await;
        if let Some(open) = &mut *open
            && !open.task.0.is_finished()
            && open.last_used.elapsed() < IDLE_TIMEOUT
        {
            open.last_used = Instant::now();
            return Ok((open.number, open.sender.clone()));
        }
        *open = None;
        // Increment first, so that if this call is cancelled, the next one tries another member.
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let failed = |error| CallError::from_member(&self.target(number).endpoint, &error);
        let (sender, task) = self.connect(number).await.map_err(failed)?;
        *open =
            Some(Connection { number, sender: sender.clone(), last_used: Instant::now(), task });
        Ok((number, sender))
    }

    /// Closes connection `number`, if it is still open.
    async fn close(&self, number: usize) {
        let mut open = self.open.lock().await;
        if open.as_ref().is_some_and(|open| open.number == number) {
            *open = None;
        }
    }

    fn target(&self, number: usize) -> &Target {
        &self.targets[number % self.targets.len()]
    }

    /// Opens connection `number`, and checks the member's cluster before it gets any write.
    async fn connect(&self, number: usize) -> io::Result<(SendRequest<Bytes>, ConnectionTask)> {
        let Target { endpoint, resolver } = self.target(number);
        let mut addresses = resolver.addresses().await?;
        // Each round prefers a different address, because the previous one may accept connections
        // without responding.
        let preferred = number / self.targets.len() % addresses.len();
        addresses.rotate_left(preferred);
        let connected = async {
            let (sender, task) = connect(endpoint, &addresses, self.tls()).await?;
            if self.cluster_id() != 0 {
                let range = RangeRequest { serializable: true, ..RangeRequest::from_key("/hsm/") };
                let range = frame(&range.encode_to_vec()).unwrap_or_default();
                // This read can fail if the etcd role lacks permission for the key. Later responses
                // are checked too.
                if let Ok(response) = exchange(sender.clone(), endpoint, Rpc::Range, range).await? {
                    self.check_cluster(&response)?;
                }
            }
            Ok((sender, task))
        };
        let limit = self.timeouts.scale(CONNECT_TIMEOUT);
        let timed_out =
            |_| io::Error::other(format!("no connection within {} ms", limit.as_millis()));
        timeout(limit, connected).await.map_err(timed_out)?
    }

    fn check_cluster(&self, response: &[u8]) -> io::Result<()> {
        match (self.cluster_id(), cluster_id(response)) {
            (pinned @ 1.., Ok(actual)) if actual != pinned => {
                Err(io::Error::other(ClusterMismatch { actual, pinned }))
            }
            _ => Ok(()),
        }
    }
}

impl Status {
    /// Classifies the status. etcd uses the codes `INVALID_ARGUMENT`, `RESOURCE_EXHAUSTED` and
    /// `OUT_OF_RANGE` for several errors each, which differ only in their message.
    pub(super) fn kind(&self) -> StatusKind {
        const PERMISSION_DENIED: u32 = 7;
        const LIMITS: [&str; 3] =
            ["too many operations", "request is too large", "larger than max"];
        if self.code == PERMISSION_DENIED {
            StatusKind::PermissionDenied
        } else if self.message.contains("database space exceeded") {
            StatusKind::Full
        } else if LIMITS.iter().any(|limit| self.message.contains(limit)) {
            StatusKind::Limit
        } else if self.message.contains("has been compacted") {
            StatusKind::Compacted
        } else {
            StatusKind::Other
        }
    }

    /// Parses the status from the headers or trailers of a response.
    fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
        let message = headers.get("grpc-message").map(HeaderValue::as_bytes).unwrap_or_default();
        Some(Self { code, message: printable(&percent_decoded(message)) })
    }
}

impl CallError {
    fn from_member(endpoint: &Endpoint, error: &io::Error) -> Self {
        let reason = format!("{endpoint}: {error}");
        match error.get_ref() {
            Some(cause) if cause.is::<ClusterMismatch>() => Self::OtherCluster(reason),
            _ => Self::Unanswered(reason),
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unanswered(reason) | Self::OtherCluster(reason) => f.write_str(reason),
            Self::Refused(status) => f.write_str(&status.message),
        }
    }
}

impl From<DecodeError> for CallError {
    fn from(_: DecodeError) -> Self {
        Self::Unanswered("the response is not a valid etcd response".to_owned())
    }
}

impl From<UnknownValue> for CallError {
    fn from(_: UnknownValue) -> Self {
        Self::Unanswered(
            "the cluster's keys are not in the format that this version uses".to_owned(),
        )
    }
}

/// The task that drives a connection. Dropping it fails all calls on the connection.
struct ConnectionTask(JoinHandle<()>);

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn connect(
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    tls: Option<&Tls>,
) -> io::Result<(SendRequest<Bytes>, ConnectionTask)> {
    let stream = connect_any(addresses).await?;
    match tls {
        Some(tls) if endpoint.is_tls => {
            handshake(tls.connect(&endpoint.host, &[b"h2"], stream).await?).await
        }
        _ => handshake(stream).await,
    }
}

async fn handshake<T>(stream: T) -> io::Result<(SendRequest<Bytes>, ConnectionTask)>
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(WINDOW_SIZE)
        .initial_connection_window_size(2 * WINDOW_SIZE)
        .enable_push(false)
        .handshake(stream)
        .await
        .map_err(io::Error::other)?;
    let task = tokio::spawn(async {
        // Errors are reported by the calls on the connection.
        let _closed = connection.await;
    });
    Ok((sender, ConnectionTask(task)))
}

/// Sends a request, and returns the response message or the error status.
async fn exchange(
    sender: SendRequest<Bytes>,
    endpoint: &Endpoint,
    rpc: Rpc,
    message: Bytes,
) -> io::Result<Result<Bytes, Status>> {
    let uri = format!("{endpoint}/{}", rpc.path());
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
    if let Some(status) = Status::from_headers(response.headers()) {
        return Ok(Err(status));
    }
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(part) = body.data().await {
        let part = part.map_err(io::Error::other)?;
        body.flow_control().release_capacity(part.len()).map_err(io::Error::other)?;
        bytes.extend_from_slice(&part);
        if bytes.len() > MAX_RESPONSE_SIZE {
            return Err(io::Error::other("the answer is too long"));
        }
    }
    let trailers = body.trailers().await.map_err(io::Error::other)?.unwrap_or_default();
    match Status::from_headers(&trailers) {
        None => Err(io::Error::other("the response has no grpc-status")),
        Some(Status { code: 0, .. }) => unframe(bytes),
        Some(status) => Ok(Err(status)),
    }
}

/// Adds gRPC's framing: a zero byte for "not compressed", then the length.
fn frame(message: &[u8]) -> Result<Bytes, CallError> {
    let length = u32::try_from(message.len())
        .map_err(|_| CallError::Unanswered("the message exceeds 4 GiB".to_owned()))?;
    Ok([&[0], &length.to_be_bytes()[..], message].concat().into())
}

fn unframe(response: Vec<u8>) -> io::Result<Result<Bytes, Status>> {
    let response = Bytes::from(response);
    match response.split_first_chunk() {
        Some((&[0, a, b, c, d], message))
            if u32::from_be_bytes([a, b, c, d]) as usize == message.len() =>
        {
            Ok(Ok(response.slice(5..)))
        }
        _ => Err(io::Error::other("the response is not a single gRPC message")),
    }
}

fn percent_decoded(text: &[u8]) -> String {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, after)) = rest.split_first() {
        let escaped = after.first_chunk::<2>().filter(|_| byte == b'%');
        let escaped = escaped.and_then(|digits| str::from_utf8(digits).ok());
        match escaped.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                decoded.push(byte);
                rest = &after[2..];
            }
            None => {
                decoded.push(byte);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_read_with_its_message() {
        let mut headers = HeaderMap::new();
        assert_eq!(Status::from_headers(&headers), None);
        headers.insert("grpc-status", HeaderValue::from_static("8"));
        headers.insert("grpc-message", HeaderValue::from_static("100%25 full%E2%80%A6 5%"));
        let message = "100% full… 5%".to_owned();
        assert_eq!(Status::from_headers(&headers), Some(Status { code: 8, message }));
    }

    #[test]
    fn errors_with_the_same_code_are_distinguished() {
        for (code, message, kind) in [
            (8, "etcdserver: mvcc: database space exceeded", StatusKind::Full),
            (8, "etcdserver: too many requests", StatusKind::Other),
            (11, "etcdserver: mvcc: required revision has been compacted", StatusKind::Compacted),
            (11, "etcdserver: mvcc: required revision is a future revision", StatusKind::Other),
        ] {
            assert_eq!(Status { code, message: message.to_owned() }.kind(), kind, "{message}");
        }
    }

    #[test]
    fn only_a_single_complete_message_is_accepted() {
        assert_eq!(unframe(frame(b"abc").unwrap().to_vec()).unwrap().unwrap(), &b"abc"[..]);
        for invalid in [&b""[..], &[0, 0, 0, 0], &[0, 0, 0, 0, 2, 1], &[1, 0, 0, 0, 0]] {
            assert!(unframe(invalid.to_vec()).is_err(), "{invalid:?}");
        }
    }
}
