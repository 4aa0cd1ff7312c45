//! Sends a request to one server, and retries it on a new connection if that is safe.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use http::header::{TRANSFER_ENCODING, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use hyper::body::Body;
use tokio::time::{Instant, Sleep, sleep};

use super::connect::Connection;
use super::frames::GoAway;
use super::lease::{BodyEnd, Lease};
use super::login::Credentials;
use super::no_response::NoResponse;
use super::pool::{InFlight, Pool};
use super::{Settings, UpstreamBody, UpstreamResponse, framing};
use crate::config::{ErrorStatus, UpstreamProtocol, UpstreamScheme};
use crate::http::body::{ContinueGate, Progress, RequestBody};
use crate::http::headers::{self, ForwardedHeaders};
use crate::http::respond::ForwardError;
use crate::http::upstream_error::UpstreamError;
use crate::observe::traces::RequestTrace;
use crate::peers::connection::ClientConnection;

/// How often a request is sent to the same server again, before the next server is tried.
const MAX_RESENDS: u8 = 3;

/// The same limit for [routine](GoAway::is_routine) closes. Each connection then serves some of the
/// waiting requests, but possibly only one.
const MAX_ROUTINE_RESENDS: u8 = 100;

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
}

/// A request that got no response, or one of `retry-statuses`.
pub(super) struct SendError {
    pub(super) failure: ForwardError,
    /// The request, if it is safe to send it to another server.
    pub(super) retry: Option<Retry>,
}

/// A request that may be sent to another server.
pub(super) enum Retry {
    /// The server has certainly not processed it.
    Unprocessed(Outgoing),
    /// The server may have processed it, but it [is repeatable](is_repeatable).
    Idempotent(Outgoing),
    /// The server has answered with one of `retry-statuses`.
    Answered(Box<Answered>),
}

/// A response that the client gets unless another server is tried.
pub(super) struct Answered {
    pub(super) response: UpstreamResponse,
    /// The request without its body, if it [is repeatable](is_repeatable).
    copy: Option<Outgoing>,
}

impl Answered {
    /// Returns the request for another server, if it is repeatable and `admit` returns it.
    pub(super) fn repeat(
        &mut self,
        admit: impl FnOnce(Retry) -> Option<Outgoing>,
    ) -> Option<Outgoing> {
        let copy = self.copy.take()?;
        let progress = copy.progress.clone();
        let Some(copy) = admit(Retry::Idempotent(copy)) else {
            progress?.release_body();
            return None;
        };
        Some(Outgoing { request: restore_body(copy.request, progress.as_ref())?, ..copy })
    }
}

/// Counts how often a request was sent to one server again.
#[derive(Default)]
struct Resends {
    routine: u8,
    other: u8,
    /// Whether the server may have processed an earlier attempt.
    may_be_processed: bool,
}

impl Resends {
    /// Counts a failed attempt, and returns whether the server gets another.
    fn admit(&mut self, is_unprocessed: bool, goaway: Option<&GoAway>) -> bool {
        if !is_unprocessed {
            !std::mem::replace(&mut self.may_be_processed, true)
        } else if goaway.is_some_and(GoAway::is_routine) {
            self.routine += 1;
            self.routine <= MAX_ROUTINE_RESENDS
        } else {
            self.other += 1;
            self.other <= MAX_RESENDS
        }
    }

    /// Returns the request for the next server.
    fn retry(&self, outgoing: Outgoing) -> Retry {
        match self.may_be_processed {
            true => Retry::Idempotent(outgoing),
            false => Retry::Unprocessed(outgoing),
        }
    }
}

/// Sends a request to one server, on the most recently used idle connection or on a new one.
///
/// The request is sent again if the server has not processed it and its body is still available.
/// If an idle connection turns out to be closed, it is also repeated once if it
/// [is repeatable](is_repeatable). Otherwise it is returned with the error, for the next server;
/// one that may have been processed only if `can_fail_over` is set.
/// Each attempt is recorded in the request's trace, if there is one.
pub(super) async fn send(
    pool: &Rc<Pool>,
    settings: &Settings,
    client: &Rc<ClientConnection>,
    mut outgoing: Outgoing,
    can_fail_over: bool,
    trace: Option<&Rc<RequestTrace>>,
) -> Result<UpstreamResponse, SendError> {
    if pool.server().url.protocol() != UpstreamProtocol::Http1 {
        outgoing.write_forwarded();
    }
    let Outgoing { mut request, mut forwarded, progress, continue_gate, timeout } = outgoing;
    let mut in_flight = InFlight::begin(pool);
    let mut only_http1 = pool.wants_http1.get() || headers::has(request.headers(), UPGRADE);
    let credentials = Credentials::from_headers(request.headers());
    let mut reused = if credentials.is_some() || pool.logins.has(client) {
        // This is rare, so the future is boxed: otherwise every request would need memory for it.
        Box::pin(pool.take_bound(settings, client, &request, credentials, only_http1)).await
    } else {
        pool.take(client, &request, only_http1)
    };
    let _reservation =
        (credentials == Some(Credentials::Initial)).then(|| pool.logins.reserve(client));
    if !pool.server().options.keeps_header_case {
        request.extensions_mut().clear();
    }
    let mut resends = Resends::default();
    loop {
        let was_pooled = reused.is_some();
        let attempt = trace.map(|trace| trace.attempt(&mut request, &pool.server().url));
        let failed = |failure| {
            if let Some(attempt) = &attempt {
                attempt.failed(&failure);
            }
            failure
        };
        let connection = match reused.take() {
            Some(connection) => connection,
            None => {
                let opened = if credentials.is_some() {
                    Box::pin(pool.open_for_login(settings, client, only_http1)).await
                } else {
                    Box::pin(pool.open(settings, client, &request, only_http1)).await
                };
                match opened {
                    Ok(connection) => connection,
                    Err(failure) => {
                        if matches!(failure, ForwardError::NoUpgrade) {
                            // The server lacks HTTP/1.1, so all further requests would fail.
                            pool.wants_http1.set(false);
                        }
                        let outgoing =
                            Outgoing { request, forwarded, progress, continue_gate, timeout };
                        let retry = Some(resends.retry(outgoing));
                        return Err(SendError { failure: failed(failure), retry });
                    }
                }
            }
        };
        if let Err(failure) = adapt_request(
            &mut request,
            &connection,
            pool.server().url.scheme(),
            continue_gate.as_ref(),
        ) {
            return Err(SendError { failure: failed(failure), retry: None });
        }
        if credentials.is_some() {
            pool.record_credentials_sent(&connection, client);
        }
        let is_reused = was_pooled || connection.is_reused();
        let is_http2 = connection.is_http2();
        let is_direct = connection.sends_directly(&request);
        if let Some(forwarded) = forwarded.take_if(|_| !is_direct) {
            forwarded.write(request.headers_mut());
        }
        let is_returned = is_direct && request.body().is_empty();
        let needs_copy = is_http2
            || ((is_reused || can_fail_over)
                && (!is_returned
                    || (can_fail_over && !pool.server().options.retry_statuses.is_empty()))
                && is_repeatable(&request, progress.as_deref()));
        let copy = needs_copy.then(|| copy_head(&request));
        if needs_copy && let Some(progress) = &progress {
            progress.keep_body();
        }
        let mut lease = Lease::new(connection, in_flight, continue_gate.clone(), progress.clone());
        if let Some(continue_gate) = continue_gate.clone() {
            hyper::ext::on_informational(&mut request, move |response| {
                if response.status() == StatusCode::CONTINUE {
                    continue_gate.open();
                }
            });
        }
        let response_timeout = timeout.unwrap_or(settings.response);
        let timer = lease.connection().response_timer.take();
        let mut timer = timer.unwrap_or_else(|| Box::pin(sleep(response_timeout)));
        let sent = {
            let response = pin!(lease.connection().send(request, forwarded.clone()));
            await_response(timer.as_mut(), response_timeout, progress.as_deref(), response).await
        };
        lease.connection().response_timer = Some(timer);
        let error = match sent {
            Ok(Ok(response)) => {
                let is_listed = ErrorStatus::is_listed(
                    &pool.server().options.retry_statuses,
                    response.status(),
                );
                let copy =
                    copy.filter(|copy| is_listed && is_repeatable(copy, progress.as_deref()));
                if let Some(progress) = progress.as_ref().filter(|_| copy.is_none()) {
                    progress.release_body();
                }
                if let Some(continue_gate) = &continue_gate {
                    continue_gate.on_response_head();
                }
                if let Some(attempt) = &attempt {
                    attempt.answered(response.status().as_u16());
                }
                if credentials.is_some() || response.status() == StatusCode::UNAUTHORIZED {
                    pool.record_response(lease.connection(), client, credentials, &response);
                }
                lease.refuses_body = progress.is_some() && refuses_body(&response);
                apply_head(&response, &mut lease, is_reused);
                if is_listed {
                    let failure = ForwardError::UpstreamStatus(response.status());
                    let copy = copy.map(|request| Outgoing {
                        request,
                        forwarded,
                        progress,
                        continue_gate,
                        timeout,
                    });
                    let answered = Box::new(Answered { response: (response, lease), copy });
                    return Err(SendError { failure, retry: Some(Retry::Answered(answered)) });
                }
                return Ok((response, lease));
            }
            Ok(Err(error)) => error,
            Err(failure) => {
                lease.connection().retire();
                return Err(SendError { failure: failed(failure), retry: None });
            }
        };
        let goaway = lease.connection().goaway();
        let is_unprocessed = error.is_unprocessed();
        // One refusal may just mean that the server has lowered its stream limit.
        if goaway.is_some() || !error.is_stream_error() || (is_unprocessed && resends.other > 0) {
            lease.connection().retire();
        }
        in_flight = lease.release();
        let is_negotiated = pool.server().url.protocol() == UpstreamProtocol::Negotiated;
        let wants_http1 = is_http2 && is_negotiated && !only_http1 && error.wants_http1();
        let may_repeat = wants_http1 || ((is_reused || can_fail_over) && error.is_closed());
        let stage = error.stage();
        let NoResponse { error, unsent, repeatable, .. } = error;
        let again = if is_unprocessed {
            unsent.or_else(|| restore_body(copy?, progress.as_ref()))
        } else {
            let copy = copy.filter(|copy| may_repeat && is_repeatable(copy, progress.as_deref()));
            repeatable.filter(|_| may_repeat).or_else(|| restore_body(copy?, progress.as_ref()))
        };
        let frame = goaway.as_ref().map(GoAway::to_string);
        let is_body_lost = is_unprocessed && again.is_none();
        let lost = is_body_lost.then_some("its body was too large to keep for a retry");
        let notes = [Some(stage), frame.as_deref(), lost];
        let failure = failed(classify_error(error, notes, progress.as_deref()));
        if wants_http1 {
            pool.wants_http1.set(true);
            only_http1 = true;
        }
        let Some(again) = again else { return Err(SendError { failure, retry: None }) };
        request = again;
        // The upstream may have closed an idle connection without any error.
        let is_transient = is_reused || (is_http2 && is_unprocessed);
        let is_resent =
            wants_http1 || (resends.admit(is_unprocessed, goaway.as_ref()) && is_transient);
        if !is_resent {
            let retry =
                resends.retry(Outgoing { request, forwarded, progress, continue_gate, timeout });
            return Err(SendError { failure, retry: Some(retry) });
        }
    }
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
    // `100 Continue` can't be received over HTTP/2, so the body is sent immediately.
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

/// Adds the body to a [copied head](copy_head). Returns `None` if it is no longer available.
fn restore_body(
    mut copy: Box<Request<RequestBody>>,
    progress: Option<&Rc<Progress>>,
) -> Option<Box<Request<RequestBody>>> {
    if let Some(progress) = progress {
        *copy.body_mut() = RequestBody::rewind(progress)?;
    }
    Some(copy)
}

/// Waits for the response head. The timeout restarts whenever the request body makes progress, and
/// does not apply while the proxy is waiting for the client.
fn await_response<F: Future>(
    mut timer: Pin<&mut Sleep>,
    limit: Duration,
    progress: Option<&Progress>,
    mut response: Pin<&mut F>,
) -> impl Future<Output = Result<F::Output, ForwardError>> {
    timer.as_mut().reset(Instant::now() + limit);
    poll_fn(move |cx| {
        if let Poll::Ready(response) = response.as_mut().poll(cx) {
            return Poll::Ready(Ok(response));
        }
        loop {
            ready!(timer.as_mut().poll(cx));
            let now = Instant::now();
            match progress.map(Progress::last_progress) {
                Some(None) => timer.as_mut().reset(now + limit),
                Some(Some(last)) if last + limit > now => timer.as_mut().reset(last + limit),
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
fn apply_head(response: &Response<UpstreamBody>, lease: &mut Lease, is_reused: bool) {
    lease.check_framing(response);
    let headers = response.headers();
    if let Some(sharing) = lease.connection().sharing() {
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
        lease.connection().set_idle_limit(limit);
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
    progress: Option<&Progress>,
) -> ForwardError {
    match (progress.and_then(Progress::failure), error) {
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
