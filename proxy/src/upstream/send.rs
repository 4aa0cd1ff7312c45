//! One attempt to send a request to one address.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use http::header::{TRANSFER_ENCODING, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::{Instant, Sleep, sleep};

use super::connect::Connection;
use super::frames::GoAway;
use super::interim::HyperInterim;
use super::lease::{BodyEnd, Lease};
use super::login::Credentials;
use super::no_response::NoResponse;
use super::pool::{InFlight, Pool};
use super::retry::{Outcome, Replay, Retries};
use super::{OnHint, Settings, UpstreamBody, UpstreamResponse, framing};
use crate::config::{ErrorStatus, UpstreamProtocol, UpstreamScheme};
use crate::http::body::{ContinueGate, Progress, RequestBody};
use crate::http::headers::{self, ForwardedHeaders};
use crate::http::respond::ForwardError;
use crate::http::upstream_error::UpstreamError;
use crate::observe::traces::RequestTrace;
use crate::peers::connection::ClientConnection;

/// A request that is ready to be sent to an upstream.
pub(crate) struct Outgoing {
    /// Boxed, because each future that it passes through would otherwise hold copies of it.
    pub(crate) request: Box<Request<RequestBody>>,
    /// Headers that belong to the request, but are not in its map.
    pub(crate) forwarded: Option<Rc<ForwardedHeaders>>,
    /// The progress of the request's body; `None` if it has none.
    pub(crate) progress: Option<Rc<Progress>>,
    /// Holds the body back while the client waits for `100 Continue`.
    pub(crate) continue_gate: Option<ContinueGate>,
    /// Overrides `timeouts.upstream-response`.
    pub(crate) timeout: Option<Duration>,
}

impl Outgoing {
    /// Completes the request's map, for code that reads all of it.
    pub(super) fn write_forwarded(&mut self) {
        if let Some(forwarded) = self.forwarded.take() {
            forwarded.write(self.request.headers_mut());
        }
    }

    /// Adds the body to a [copied head](copy_head). Returns `None` if it is no longer available.
    pub(super) fn rewind(mut self) -> Option<Self> {
        if let Some(progress) = self.progress.as_ref().filter(|_| self.request.body().is_empty()) {
            *self.request.body_mut() = RequestBody::rewind(progress)?;
        }
        Some(self)
    }
}

/// An attempt that got no response, or one of `retry-statuses`.
pub(super) struct SendError {
    pub(super) failure: ForwardError,
    pub(super) outcome: Outcome,
    /// The request, if it is available. With a `response`, it is not [rewound](Outgoing::rewind).
    pub(super) outgoing: Option<Outgoing>,
    pub(super) response: Option<UpstreamResponse>,
}

impl SendError {
    /// Creates the error for a response with one of `retry-statuses`.
    #[cold]
    fn from_listed(response: UpstreamResponse, outgoing: Option<Outgoing>) -> Box<Self> {
        let failure = ForwardError::UpstreamStatus(response.0.status());
        Box::new(Self { failure, outcome: Outcome::Status, outgoing, response: Some(response) })
    }

    pub(super) fn replay(&self) -> Replay {
        match &self.outgoing {
            Some(it) if is_repeatable(&it.request, it.progress.as_deref()) => Replay::Always,
            Some(_) => Replay::IfUnprocessed,
            None => Replay::Never,
        }
    }
}

/// Sends a request once, on the most recently used idle connection or on a new one, and records the
/// attempt in its trace. `has_other` is whether another address is left to try.
pub(super) async fn send(
    pool: &Rc<Pool>,
    settings: &Settings,
    client: &Rc<ClientConnection>,
    mut outgoing: Outgoing,
    retries: &Retries,
    has_other: bool,
    (trace, on_hint): (Option<&Rc<RequestTrace>>, OnHint<'_>),
) -> Result<UpstreamResponse, Box<SendError>> {
    if pool.server().url.protocol() != UpstreamProtocol::Http1 {
        outgoing.write_forwarded();
    }
    let in_flight = InFlight::begin(pool);
    let request = &mut *outgoing.request;
    let only_http1 = pool.wants_http1.get() || headers::has(request.headers(), UPGRADE);
    let credentials = Credentials::from_headers(request.headers());
    let pooled = if retries.is_resend() {
        None
    } else if credentials.is_some() || pool.logins.has(client) {
        // This is rare, so the future is boxed: otherwise every request would need memory for it.
        Box::pin(pool.take_bound(settings, client, request, credentials, only_http1)).await
    } else {
        pool.take(client, request, only_http1)
    };
    let _reservation =
        (credentials == Some(Credentials::Initial)).then(|| pool.logins.reserve(client));
    if !pool.server().options.keeps_header_case {
        request.extensions_mut().clear();
    }
    let attempt = trace.map(|trace| trace.attempt(request, &pool.server().url));
    let failed = |failure, outcome, outgoing| {
        if let Some(attempt) = &attempt {
            attempt.failed(&failure);
        }
        Box::new(SendError { failure, outcome, outgoing, response: None })
    };
    let was_pooled = pooled.is_some();
    let mut connection = match pooled {
        Some(connection) => connection,
        None => match open(pool, settings, client, request, credentials, only_http1).await {
            Ok(connection) => connection,
            Err(failure) => {
                let outcome = Outcome::from_connect_error(&failure);
                return Err(failed(failure, outcome, Some(outgoing)));
            }
        },
    };

    let scheme = pool.server().url.scheme();
    adapt_request(request, &connection, scheme, outgoing.continue_gate.as_ref())
        .map_err(|failure| failed(failure, Outcome::Fatal, None))?;
    if credentials.is_some() {
        pool.record_credentials_sent(&connection, client);
    }
    let is_reused = was_pooled || connection.is_reused();
    let can_fail_over = has_other && retries.may_repeat();
    let (copy, mut interim) = prepare(&mut outgoing, pool, &connection, is_reused, can_fail_over);

    let progress = outgoing.progress.as_deref();
    let response_timeout = outgoing.timeout.unwrap_or(settings.response);
    let timer = connection.response_timer.take();
    let mut timer = timer.unwrap_or_else(|| Box::pin(sleep(response_timeout)));
    let sent = {
        let on_hint = |hint| on_hint(hint, &pool.server().url);
        let mut sending =
            pin!(connection.send(outgoing.request, outgoing.forwarded.clone(), &on_hint));
        let response = pin!(poll_fn(|cx| {
            if let Some(interim) = &mut interim {
                interim.drain(cx, &on_hint)?;
            }
            sending.as_mut().poll(cx)
        }));
        await_response(timer.as_mut(), response_timeout, progress, response).await
    };
    connection.response_timer = Some(timer);
    let mut response = match sent {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => {
            let outcome = apply_error(&error, pool, &connection, is_reused, retries);
            let body_failure = progress.and_then(Progress::failure);
            let rewind = |request| Outgoing { request, ..outgoing }.rewind();
            let (failure, again) = recover_request(error, &connection, body_failure, copy, rewind);
            return Err(failed(failure, outcome, again));
        }
        Err(failure) => {
            stop_waiting(connection, &failure, progress);
            return Err(failed(failure, Outcome::Fatal, None));
        }
    };

    let is_listed = is_listed(pool, response.status());
    if let Some(progress) = progress.filter(|_| !is_listed || copy.is_none()) {
        progress.release_body();
    }
    if let Some(continue_gate) = &outgoing.continue_gate {
        continue_gate.on_response_head();
    }
    if let Some(attempt) = &attempt {
        attempt.answered(response.status().as_u16());
    }
    if let Some(progress) = progress
        && progress.is_abandoned()
        && !refuses_body(&response)
    {
        Box::pin(finish_abandoned(progress, response.body_mut())).await;
    }
    if credentials.is_some() || response.status() == StatusCode::UNAUTHORIZED {
        pool.record_response(&connection, client, credentials, &response);
    }
    let mut lease =
        Lease::new(in_flight, outgoing.continue_gate.clone(), outgoing.progress.clone());
    lease.refuses_body = progress.is_some() && refuses_body(&response);
    apply_head(&response, &mut lease, &connection, is_reused);
    lease.hold(connection, &response);
    if is_listed {
        let again = copy.map(|request| Outgoing { request, ..outgoing });
        return Err(SendError::from_listed((response, lease), again));
    }
    Ok((response, lease))
}

/// Opens a connection for a request that got no idle one.
async fn open(
    pool: &Rc<Pool>,
    settings: &Settings,
    client: &Rc<ClientConnection>,
    request: &Request<RequestBody>,
    credentials: Option<Credentials>,
    only_http1: bool,
) -> Result<Connection, ForwardError> {
    let opened = match credentials {
        Some(_) => Box::pin(pool.open_for_login(settings, client, only_http1)).await,
        None => Box::pin(pool.open(settings, client, request, only_http1)).await,
    };
    if matches!(opened, Err(ForwardError::NoUpgrade)) {
        // The server lacks HTTP/1.1, so all further requests would fail.
        pool.wants_http1.set(false);
    }
    opened
}

/// Completes a request for its connection. Returns a copy of its head if a retry could need one,
/// and the receiver of its interim responses if hyper sends it over HTTP/1.
#[inline]
fn prepare(
    outgoing: &mut Outgoing,
    pool: &Pool,
    connection: &Connection,
    is_reused: bool,
    can_fail_over: bool,
) -> (Option<Box<Request<RequestBody>>>, Option<HyperInterim>) {
    let request = &mut *outgoing.request;
    let is_direct = connection.sends_directly(request);
    if let Some(forwarded) = outgoing.forwarded.take_if(|_| !is_direct) {
        forwarded.write(request.headers_mut());
    }
    // A copy is expensive, so it is made only if a retry could need it.
    let progress = outgoing.progress.as_deref();
    let may_need_copy = match is_direct && request.body().is_empty() {
        true => can_fail_over && !pool.server().options.retry_statuses.is_empty(),
        false => can_fail_over || is_reused,
    };
    let needs_copy = connection.is_http2() || (may_need_copy && is_repeatable(request, progress));
    let copy = needs_copy.then(|| copy_head(request));
    if needs_copy && let Some(progress) = progress {
        progress.keep_body();
    }
    let mut interim = None;
    if !is_direct && !connection.is_http2() {
        interim = Some(HyperInterim::new(request, outgoing.continue_gate.clone()));
    }
    (copy, interim)
}

/// Returns why a request got no response, and the request if it can be sent again. `rewind` adds
/// the body to its head.
#[cold]
fn recover_request(
    error: NoResponse,
    connection: &Connection,
    body_failure: Option<ForwardError>,
    copy: Option<Box<Request<RequestBody>>>,
    rewind: impl FnOnce(Box<Request<RequestBody>>) -> Option<Outgoing>,
) -> (ForwardError, Option<Outgoing>) {
    let is_unprocessed = error.is_unprocessed();
    let stage = error.stage();
    let again = error.unsent.or(error.repeatable).or(copy).and_then(rewind);
    let frame = connection.goaway().as_ref().map(GoAway::to_string);
    let is_body_lost = is_unprocessed && again.is_none();
    let lost = is_body_lost.then_some("its body was too large to keep for a retry");
    let notes = [Some(stage), frame.as_deref(), lost];
    (classify_error(error.error, notes, body_failure), again)
}

/// Releases a connection whose response has timed out, or whose client has left.
#[cold]
fn stop_waiting(connection: Connection, failure: &ForwardError, progress: Option<&Progress>) {
    if !matches!(failure, ForwardError::ClientGone) {
        connection.retire();
    } else if progress.is_some_and(Progress::is_delivered) {
        connection.close_unanswered();
    }
}

/// Waits until a response that nobody will read can be dropped without ending its upload.
async fn finish_abandoned(progress: &Progress, body: &mut UpstreamBody) {
    // The head of a stream may be sent before the application reads the request.
    if body.size_hint().exact().is_none() {
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        tokio::select! {
            () = progress.await_reading() => return,
            () = discard => {}
        }
    }
    progress.await_delivery().await;
}

/// Whether `status` is one of the server's `retry-statuses`.
pub(super) fn is_listed(pool: &Pool, status: StatusCode) -> bool {
    ErrorStatus::is_listed(&pool.server().options.retry_statuses, status)
}

/// Updates the connection and its pool from an error, and classifies it.
#[cold]
fn apply_error(
    error: &NoResponse,
    pool: &Pool,
    connection: &Connection,
    is_reused: bool,
    retries: &Retries,
) -> Outcome {
    // One refusal may just mean that the server has lowered its stream limit.
    let is_refused_again = error.is_unprocessed() && retries.was_refused();
    if connection.goaway().is_some() || !error.is_stream_error() || is_refused_again {
        connection.retire();
    }
    let is_negotiated = pool.server().url.protocol() == UpstreamProtocol::Negotiated;
    if is_negotiated && connection.is_http2() && error.wants_http1() {
        pool.wants_http1.set(true);
        if !error.is_unprocessed() {
            return Outcome::Http1Required;
        }
    }
    error.outcome(connection, is_reused)
}

/// Adapts a request to the HTTP version of its connection.
pub(super) fn adapt_request(
    request: &mut Request<RequestBody>,
    connection: &Connection,
    scheme: UpstreamScheme,
    continue_gate: Option<&ContinueGate>,
) -> Result<(), ForwardError> {
    if !connection.is_http2() {
        framing::for_http1(request);
        return Ok(());
    }
    // An HTTP/2 server gets no `Expect`, so the body is sent immediately.
    if let Some(continue_gate) = continue_gate {
        continue_gate.open();
    }
    framing::for_http2(request, scheme)
}

/// Whether a request may be sent twice: it is idempotent (RFC 9110, section 9.2.2), and its body is
/// stored if it has one.
fn is_repeatable(request: &Request<RequestBody>, progress: Option<&Progress>) -> bool {
    request.method().is_idempotent() && progress.is_none_or(Progress::is_stored)
}

/// Copies a request without its body.
fn copy_head(request: &Request<RequestBody>) -> Box<Request<RequestBody>> {
    let mut copy = Box::new(Request::new(RequestBody::empty()));
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.version_mut() = request.version();
    // They hold the original case of the header names, if it is preserved.
    *copy.extensions_mut() = request.extensions().clone();
    copy
}

/// Waits for the response head. The timeout restarts whenever the request body makes progress, and
/// does not apply while the proxy is waiting for the client. If the client has left, this waits
/// only until the upstream has the request, and then fails with [`ForwardError::ClientGone`].
fn await_response<F: Future>(
    mut timer: Pin<&mut Sleep>,
    limit: Duration,
    progress: Option<&Progress>,
    mut response: Pin<&mut F>,
) -> impl Future<Output = Result<F::Output, ForwardError>> {
    timer.as_mut().reset(Instant::now() + limit);
    let mut reading = None;
    poll_fn(move |cx| {
        if let Poll::Ready(response) = response.as_mut().poll(cx) {
            return Poll::Ready(Ok(response));
        }
        if let Some(progress) = progress.filter(|it| it.is_abandoned()) {
            let reading = reading.get_or_insert_with(|| Box::pin(progress.await_reading()));
            if reading.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(ForwardError::ClientGone));
            }
        }
        loop {
            ready!(timer.as_mut().poll(cx));
            let now = Instant::now();
            match progress.map(Progress::last_progress) {
                Some(None) => timer.as_mut().reset(now + limit),
                Some(Some(last)) if last + limit > now => timer.as_mut().reset(last + limit),
                // The upstream's time to read an abandoned request may be longer than `limit`.
                _ if reading.is_some() && progress.is_some_and(Progress::is_delivered) => {
                    return Poll::Ready(Err(ForwardError::ClientGone));
                }
                _ => return Poll::Ready(Err(ForwardError::ResponseTimeout(limit))),
            }
        }
    })
}

/// Whether a response shows that the rest of the request body is unwanted (RFC 9112, section 9.5).
fn refuses_body(response: &Response<UpstreamBody>) -> bool {
    !response.status().is_success() || headers::closes_connection(response.headers())
}

/// Updates the lease from the response head: content type, body framing and keep-alive timeout.
fn apply_head(
    response: &Response<UpstreamBody>,
    lease: &mut Lease,
    connection: &Connection,
    is_reused: bool,
) {
    let headers = response.headers();
    if let Some(sharing) = connection.sharing() {
        sharing.record_response(response);
        lease.is_grpc = headers::is_grpc(headers);
        return;
    }
    if response.body().size_hint().exact().is_none() && !headers.contains_key(TRANSFER_ENCODING) {
        lease.end = if response.version() == Version::HTTP_10 {
            BodyEnd::Http10Close
        } else {
            BodyEnd::Connection
        };
    }
    // Servers repeat this header in each response, so only the first one is read.
    if !is_reused && let Some(limit) = headers.get("keep-alive").and_then(parse_idle_limit) {
        connection.set_idle_limit(limit);
    }
}

/// Reads how long a connection may be idle from `Keep-Alive: timeout=5`. The result is a little
/// less than the server's time, because a request is lost if it arrives while the server closes.
fn parse_idle_limit(value: &HeaderValue) -> Option<Duration> {
    let mut parameters =
        value.to_str().ok()?.split([',', ';']).filter_map(|part| part.split_once('='));
    let (_, seconds) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("timeout"))?;
    let timeout = Duration::from_secs(seconds.trim().trim_matches('"').parse().ok()?);
    Some(timeout.saturating_sub(Duration::from_secs(1)).max(timeout / 2))
}

fn classify_error(
    error: UpstreamError,
    notes: [Option<&str>; 3],
    body_failure: Option<ForwardError>,
) -> ForwardError {
    match (body_failure, error) {
        (Some(failure), _) => failure,
        (None, UpstreamError::Protocol(reason)) => ForwardError::UpstreamProtocol(reason),
        (None, error) => {
            let noted = notes.into_iter().flatten().fold(error, UpstreamError::with_note);
            ForwardError::UpstreamConnection(noted)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_limit_is_shorter_than_the_servers_timeout() {
        for (value, millis) in [
            ("timeout=5", Some(4000)),
            ("timeout=5, max=100", Some(4000)),
            ("max=100; Timeout=\"60\"", Some(59_000)),
            ("timeout=1", Some(500)),
            ("timeout=0", Some(0)),
            ("max=100", None),
            ("timeout=soon", None),
        ] {
            let limit = parse_idle_limit(&HeaderValue::from_static(value));
            assert_eq!(limit, millis.map(Duration::from_millis), "{value}");
        }
    }
}
