//! Decides which requests may share an HTTP/2 connection.
//!
//! Streams affect each other in ways that a server does not announce. It may close the connection
//! because of one request's headers or resets, or let one unread upload use up the connection's
//! window. So a connection serves one client at a time, unless connections are scarce.

use std::cell::Cell;
use std::rc::Rc;

use http::header::CONTENT_TYPE;
use http::uri::{Authority, PathAndQuery};
use http::{Request, Response};
use hyper::body::Body;

use super::frames::Peer;
use crate::http::body::RequestBody;
use crate::http::headers::loops::FIRST_PASS_LINE;
use crate::peers::connection::ClientConnection;

/// The maximum number of simultaneous requests on a connection.
pub(super) const MAX_STREAMS: u32 = 100;

/// The size of a header list that all common servers accept (RFC 9113, section 6.5.2).
pub(super) const MAX_SAFE_HEADER_LIST: usize = 8 * 1024;

/// The same for one encoded header. nginx closes the connection above 8 KiB, and did so above
/// 4 KiB before version 1.19.7.
const MAX_SAFE_HEADER: usize = 4 * 1024;

/// The size that a header adds to a list, besides its name and value.
const HEADER_OVERHEAD: usize = 32;

/// The largest body that does not count as an upload. It is also the window that a connection in
/// use must have left for another body.
const MAX_SMALL_BODY: u16 = 16 * 1024;

/// The number of reset streams that retires a connection. Servers close a connection with many
/// resets as an attack (CVE-2023-44487), the strictest after 20.
const MAX_RESETS: usize = 10;

/// The properties of a request that decide which connection it can use.
#[derive(Clone, Copy)]
pub(super) struct Demand {
    /// The client whose other requests may use the same connection. `None` for an upload, which
    /// could starve them.
    owner: Option<*const ClientConnection>,
    has_body: bool,
    pub(super) is_grpc: bool,
    /// The size of the header list, or `usize::MAX` if a single header is too large.
    header_bytes: usize,
}

impl Demand {
    pub(super) fn new(client: &Rc<ClientConnection>, request: &Request<RequestBody>) -> Self {
        let kind = request.headers().get(CONTENT_TYPE);
        let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let length = request.body().size_hint().upper();
        // gRPC calls have no length, and their clients expect them to be multiplexed.
        let is_upload = !is_grpc && length.is_none_or(|length| length > u64::from(MAX_SMALL_BODY));
        Self {
            owner: (!is_upload).then_some(Rc::as_ptr(client)),
            has_body: !request.body().is_empty(),
            is_grpc,
            header_bytes: header_bytes(request),
        }
    }

    /// Returns the demand of a request that must use the connection of its client's login.
    pub(super) fn for_login(client: &Rc<ClientConnection>) -> Self {
        Self { owner: Some(Rc::as_ptr(client)), has_body: false, is_grpc: false, header_bytes: 0 }
    }

    pub(super) fn is_upload(self) -> bool {
        self.owner.is_none()
    }

    /// Whether the headers are larger than `limit`.
    pub(super) fn exceeds(self, limit: usize) -> bool {
        self.header_bytes > limit
    }
}

/// The requests with which a request may share a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    SameClient,
    AnyClient,
}

/// The use of one HTTP/2 connection.
#[derive(Default)]
pub(super) struct Sharing {
    pub(super) peer: Rc<Peer>,
    /// The owner of all current requests, if they have the same one.
    owner: Cell<Option<*const ClientConnection>>,
    /// Whether the current request has headers for which the server may close the connection.
    is_exclusive: Cell<bool>,
    resets: Cell<usize>,
}

impl Sharing {
    /// Whether a request may join the connection's current `streams`.
    pub(super) fn admits(&self, demand: Demand, scope: Scope, streams: usize) -> bool {
        let is_same_client = demand.owner.is_some() && self.owner.get() == demand.owner;
        let may_join = streams == 0
            || ((is_same_client || scope == Scope::AnyClient)
                && !self.is_exclusive.get()
                && !demand.exceeds(self.header_limit()));
        // A reset stream may still occupy the server, or wait in h2 with an unsent body.
        let used = streams + self.resets.get();
        let window = if used == 0 { 1 } else { i64::from(MAX_SMALL_BODY) };
        may_join
            && used < self.stream_limit()
            && (!demand.has_body || self.peer.send_window() >= window)
    }

    /// Records that a request joins the connection's current `streams`.
    pub(super) fn add(&self, demand: Demand, streams: usize) {
        if streams == 0 {
            self.owner.set(demand.owner);
            self.is_exclusive.set(demand.exceeds(self.header_limit()));
        } else if self.owner.get() != demand.owner {
            self.owner.set(None);
        }
    }

    /// Records the head of a response. A server that has refused large headers may fail the next
    /// request on the connection, as gRPC's C library does.
    pub(super) fn record_response<B>(&self, response: &Response<B>) {
        // gRPC has its status in the head only if the call ended without a message.
        let may_be_refusal =
            || response.status().as_u16() >= 400 || response.headers().contains_key("grpc-status");
        if self.is_exclusive.get() && may_be_refusal() {
            self.resets.set(MAX_RESETS);
        }
    }

    /// Records that a stream ended before its request and response were complete.
    pub(super) fn record_reset(&self) {
        let resets = if self.is_exclusive.get() { MAX_RESETS } else { self.resets.get() + 1 };
        self.resets.set(resets);
    }

    /// Whether the connection must not get further requests.
    pub(super) fn is_exhausted(&self) -> bool {
        self.peer.has_sent_goaway() || self.resets.get() >= MAX_RESETS.min(self.stream_limit())
    }

    /// Returns the size of the largest header list that can't endanger the connection.
    pub(super) fn header_limit(&self) -> usize {
        let announced = self.peer.limits().map_or(usize::MAX, |limits| limits.header_bytes);
        announced.min(MAX_SAFE_HEADER_LIST)
    }

    fn stream_limit(&self) -> usize {
        match self.peer.limits().map_or(0, |limits| limits.streams) {
            limit @ (0 | 1) => limit,
            // hyper delays the request that takes the last stream. If a GOAWAY arrives meanwhile,
            // it does not report whether the request was sent.
            limit => (limit - 1).min(MAX_STREAMS as usize),
        }
    }
}

/// Returns an upper bound for the size of a request's header list in HTTP/2.
fn header_bytes(request: &Request<RequestBody>) -> usize {
    let uri = request.uri();
    let pseudo = [
        (":method", request.method().as_str()),
        (":scheme", "https"),
        (":authority", uri.authority().map_or("", Authority::as_str)),
        (":path", uri.path_and_query().map_or("/", PathAndQuery::as_str)),
    ];
    let pseudo = pseudo.into_iter().map(|(name, value)| (name, value.as_bytes()));
    let headers = request.headers().iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    let mut total = FIRST_PASS_LINE.len() + HEADER_OVERHEAD;
    for (name, value) in pseudo.chain(headers) {
        if is_too_large(name.as_bytes()) || is_too_large(value) {
            return usize::MAX;
        }
        total += name.len() + value.len() + HEADER_OVERHEAD;
    }
    total
}

/// Whether a name or value may exceed [`MAX_SAFE_HEADER`] on the wire. hyper always uses the
/// Huffman code, in which a rare byte takes up to four (RFC 7541, appendix B).
fn is_too_large(text: &[u8]) -> bool {
    let is_rare = |byte: &&u8| !byte.is_ascii_alphanumeric() && !b" %&*,-./:;=_".contains(byte);
    text.len() > MAX_SAFE_HEADER / 4
        && text.len() + 3 * text.iter().filter(is_rare).count() > MAX_SAFE_HEADER
}
