//! Forwards a request to its site's upstream, and returns the response.

mod internal_redirect;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ALLOW, ALT_SVC, CONTENT_LENGTH, EXPECT, HOST, HeaderValue, MAX_FORWARDS, SET_COOKIE,
    STRICT_TRANSPORT_SECURITY, UPGRADE,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use tracing::debug;

use super::access::{AccessRequest, Grant};
use super::activity::{InFlight, PendingUpload};
use super::admission::{Permit, Refusal, admit, count_for_client};
use super::deadline::Deadline;
use super::http1::refusal::is_hyper_error_status;
use super::recorder::RequestRecord;
use super::redirect;
use super::response_body::{ResponseBody, Source, grpc};
use super::site_handle::SiteHandle;
use super::stream::StreamState;
use super::stream::content_length;
use super::target::{Target, add_missing_host, log_refused, origin_form};
use super::tunnel::Tunnel;
use super::url_rewrite::UrlRewriter;
use super::{Client, Role, buffering, no_content, waiting_upload};
use crate::config::{Redirect, UpstreamUrl};
use crate::http::body::{ClientBody, ContinueGate, Progress, RequestBody};
use crate::http::compression::AcceptedCoding;
use crate::http::headers::{self, ForwardedHeaders, Framing, RequestHead};
use crate::http::policy::{ExpandedValues, HttpPolicy};
use crate::http::respond::{self, ForwardError};
use crate::http::variables::RequestInfo;
use crate::metrics::ServerError;
use crate::observe::upstream_record::UpstreamRecord;
use crate::peers::connection::Protocol;
use crate::sites::Site;
use crate::sites::resolution::Answer;
use crate::sites::routes::{HeldEntries, RouteEntry};
use crate::uploads::Charge;
use crate::upstream::{Outgoing, ServerGroup, UpstreamResponse, Upstreams};
use internal_redirect::Redirected;

/// Answers one request. `stream` is `None` for HTTP/1.
pub(super) async fn exchange(
    client: Rc<Client>,
    (mut head, body): (Box<Parts>, ClientBody),
    stream: Option<&StreamState>,
) -> Result<Response<ResponseBody>, Infallible> {
    let has_body = !body.is_end_stream();
    let (client, in_flight, mut record) = begin(client, &mut head, has_body);
    let _upload = has_body.then(|| PendingUpload::begin(&client.activity));
    let version = head.version;
    let is_grpc = has_body && version >= Version::HTTP_2 && headers::is_grpc(&head.headers);
    let mut stall = client.forwarder.timeouts.stall;
    let mut response = match forward(&client, (head, body), stream, &mut record, &mut stall).await {
        Ok(response) => response,
        Err(failure) => {
            log_failure(&client, record.site_name(), failure).response(version).map(Source::local)
        }
    };
    no_content::enforce(&mut response);
    client.announce_close(&mut response);
    if is_hyper_error_status(response.status()) && response.body().is_end() {
        client.activity.mark_ambiguous_response();
    }
    if !client.activity.is_client_gone() && !stream.is_some_and(StreamState::is_cancelled) {
        record.set_status(response.status().as_u16());
    }
    if is_grpc {
        grpc::translate_refusal(&mut response);
    }
    let is_error = response.status().as_u16() >= 400;
    let response = response.map(|source| ResponseBody::new(source, stall, in_flight, record));
    if has_body && version == Version::HTTP_2 && is_error {
        // Clients such as curl stop sending when they see the head of an error response, even if
        // they declared a longer body. h2 then resets the stream, and the rest of the response is
        // lost. So send the first chunk of the body together with the head.
        let (head, body) = response.into_parts();
        return Ok(Response::from_parts(head, body.prefetch().await));
    }
    Ok(response)
}

/// Boxes the head, because each future that it passes through would otherwise hold copies of it.
pub(super) fn split<B>(request: Request<B>) -> (Box<Parts>, B) {
    let (head, body) = request.into_parts();
    (Box::new(head), body)
}

/// Records a request that the client cancelled before it was processed.
pub(super) fn cancelled(client: Rc<Client>, request: &mut Parts) {
    begin(client, request, false);
}

/// Identifies the client, marks the request as in flight, and starts its record.
fn begin(
    client: Rc<Client>,
    request: &mut Parts,
    has_body: bool,
) -> (Rc<Client>, InFlight, RequestRecord) {
    let client = client.for_request(&request.headers);
    let in_flight = InFlight::begin(&client.activity, has_body);
    if let Some(uri) = client.activity.original_uri(&request.uri) {
        request.uri = uri;
    }
    if request.version == Version::HTTP_10 {
        add_missing_host(&client, request);
    }
    if has_body && client.activity.is_within_request() {
        detach(request);
    }
    let record = client.recorder.begin(&client.connection, request);
    (client, in_flight, record)
}

/// Copies the head of an upload out of hyper's read buffer, which the record would keep alive.
fn detach(request: &mut Parts) {
    headers::detach(&mut request.headers);
    if let Some(target) = request.uri.path_and_query().filter(|_| request.uri.authority().is_none())
        && let Ok(copy) = PathAndQuery::try_from(target.as_str())
    {
        request.uri = copy.into();
    }
}

/// Handles a request in this order: refuses it if it is ambiguous, finds its site, applies the
/// checks of its routes, and gets the response of its destination. `stall` is set to the timeout of
/// the site or route, if it has one.
async fn forward(
    client: &Client,
    request: (Box<Parts>, ClientBody),
    stream: Option<&StreamState>,
    record: &mut RequestRecord,
    stall: &mut Duration,
) -> Result<Response<Source>, ForwardError> {
    let (mut parts, mut body) = request;
    check_headers(client, &parts.headers).inspect_err(|_| log_refused(client, &parts, record))?;
    let is_final_hop = parts.method == Method::OPTIONS && !may_be_forwarded(&mut parts.headers);
    let target =
        Target::from_request(&parts).inspect_err(|_| log_refused(client, &parts, record))?;

    let site = client.site_for(target.host);
    // A CDN that redirects to HTTPS delivers HTTP-01 challenges over TLS.
    if let Some(ordering) = redirect::challenged_site(client, target.host, &parts)
        && Box::pin(ordering.orders(target.host)).await
    {
        record_site(client, &ordering, record);
        count_for_client(client)?;
        return Ok(redirect::answer_challenge(&ordering, &parts, !body.is_end_stream()));
    }
    let site = &site?;
    record_site(client, site, record);
    let site: &Site = site;
    if let Role::Plain { port } = client.role
        && !site.plain.serves_any()
    {
        count_for_client(client)?;
        let port = site.plain.redirect_port.unwrap_or(port);
        return redirect::to_https(target.authority, port, &parts, !body.is_end_stream());
    }
    if is_final_hop {
        return Ok(options());
    }

    let forwarded = client.forwarding.headers_for(target.authority)?;
    let host_is_sent = target.host_is_sent;
    // This comes first, so that neither routes nor variables see forged values.
    let mut parts = client.forgery_filter.apply(parts)?;
    let mut info = RequestInfo::new(&client.connection, forwarded.authority(), site.name());
    info.identity = client.identity(site);
    check_loop(site, &info)?;
    site.prepare(&info, &mut parts);
    filter_trailers(site, &mut body);

    let request = AccessRequest { client, site, info: &info, record };
    let charge = waiting_upload::charge(&mut body, site.name());
    let held = HeldEntries::default();
    let admitted = {
        let admitting = pin!(admit(request, &mut parts, body.size_hint().lower(), &held));
        await_admission(client, site, charge.as_ref(), admitting).await
    };
    let permit = match admitted {
        Ok(permit) => permit,
        Err(refusal) => {
            if let Refusal::Denied { policy, .. } = &*refusal {
                client.recorder.select_log(record, &policy.access_log);
            }
            let response = refuse(client, site, &info, &parts, &body, *refusal);
            record.set_fields(&info, &parts);
            return response;
        }
    };

    let policy = site.policy_of(permit.route());
    check_upgrade(client, policy, &parts, &body)?;
    apply_timeouts(client, policy, stall);
    let version = parts.version;
    // A page has another policy, but no request for an upstream.
    let expanded = permit.response_policy().expand(&info, &parts);
    record_permit(client, &permit, &info, &parts, record);
    let servers = record.upstream();
    let servers = servers.as_deref();
    let context = RequestContext {
        client,
        site,
        permit: &permit,
        policy,
        info: &info,
        expanded: &expanded,
        forwarded: &forwarded,
        host_is_sent,
        servers,
        stream,
        charge: charge.as_ref(),
        kept_headers: None,
    };
    let may_redirect = site.routes.has_internal() && matches!(permit.answer(), Answer::Upstream(_));
    let copy = may_redirect.then(|| internal_redirect::copy_request(&parts));
    let result = 'answer: {
        let redirecting = match respond(&context, parts, body).await {
            Ok(response) if internal_redirect::is_requested(&response, policy) => {
                Box::new(response)
            }
            result => break 'answer result,
        };
        let following = internal_redirect::follow(&context, record, copy, redirecting, stall);
        match Box::pin(following).await {
            Ok(Redirected::Followed(response)) => {
                record.set_request_id(&info);
                return Ok(response);
            }
            Ok(Redirected::PassedOn(response)) => Ok(response),
            Err(failure) => Err(failure),
        }
    };
    let mut response = match result {
        Ok(response) => response,
        Err(failure) => {
            let is_dropped = servers.is_some_and(|it| it.is_deliberate_drop.get());
            record.error = is_dropped.then_some(ServerError::Dropped);
            let failure = log_failure(client, Some(site.name()), failure);
            policy.error_response(&failure, version).map(Source::local)
        }
    };
    // The body of a fixed response may be the first to use it.
    record.set_request_id(&info);
    finish(client, permit.grant.as_deref(), &mut response, |response| {
        permit.response_policy().rewrite_response(response, &expanded);
    });
    Ok(response)
}

/// Refuses ambiguous or too many headers.
#[inline]
fn check_headers(client: &Client, headers: &HeaderMap) -> Result<(), ForwardError> {
    headers::check_request(headers)?;
    if headers::exceeds_count(headers, client.forwarder.limits.headers) {
        return Err(ForwardError::TooManyHeaders);
    }
    Ok(())
}

/// Assigns a request to the metrics and the access log of its site.
#[inline]
fn record_site(client: &Client, site: &Rc<SiteHandle>, record: &mut RequestRecord) {
    record.set_site(site);
    client.recorder.select_log(record, &site.http.access_log);
}

/// Refuses a client that has one of the site's own certificates. An endpoint can lead back here
/// through any address, and would lend its clients this identity.
#[inline]
fn check_loop(site: &Site, info: &RequestInfo<'_>) -> Result<(), ForwardError> {
    if let Some(leaf) = info.identity.and_then(|identity| identity.chain().first())
        && site.own_certificates.iter().any(|own| own[..] == leaf[..])
    {
        return Err(ForwardError::Loop);
    }
    Ok(())
}

/// Removes the trailers that the site would not accept as headers.
#[inline]
fn filter_trailers(site: &Site, body: &mut ClientBody) {
    if let Some(identity) = &site.identity_headers {
        *body = std::mem::take(body).without_trailers(identity);
    }
    if site.drops_underscore_headers {
        *body = std::mem::take(body).without_trailers(&headers::IdentityHeaders::Unusual);
    }
}

/// Waits for [`admit`], unless the upload is refused first: it fills its window while an
/// authentication service decides, too.
#[inline]
fn await_admission<'a>(
    client: &Client,
    site: &'a Site,
    charge: Option<&Rc<Charge>>,
    mut admitting: Pin<&mut impl Future<Output = Result<Permit<'a>, Box<Refusal<'a>>>>>,
) -> impl Future<Output = Result<Permit<'a>, Box<Refusal<'a>>>> {
    poll_fn(move |cx| match waiting_upload::check(client, charge, cx) {
        Ok(()) => admitting.as_mut().poll(cx),
        Err(error) => {
            let policy = site.policy_of(None);
            let refusal = Refusal::Denied { policy, answer: Err(error), grant: None };
            Poll::Ready(Err(Box::new(refusal)))
        }
    })
}

/// Refuses an upgrade with a body, unless the policy lists its protocol or it is ignored.
#[inline]
fn check_upgrade(
    client: &Client,
    policy: &HttpPolicy,
    request: &Parts,
    body: &ClientBody,
) -> Result<(), ForwardError> {
    if !body.is_end_stream()
        && headers::has(&request.headers, UPGRADE)
        && listed_upgrade(policy, request).is_none()
        && !offers_h2c(client, request)
    {
        return Err(ForwardError::BadRequest("an upgrade with a body"));
    }
    Ok(())
}

/// Gives the connection and `stall` the timeouts of a site or route that has its own.
#[inline]
fn apply_timeouts(client: &Client, policy: &HttpPolicy, stall: &mut Duration) {
    if let Some(timeout) = policy.longest_timeout() {
        client.activity.extend_stall_timeout(timeout);
        *stall = policy.stall.unwrap_or(*stall);
    }
}

/// Records an admitted request for its route, before it is changed for the upstream.
#[inline]
fn record_permit(
    client: &Client,
    permit: &Permit<'_>,
    info: &RequestInfo<'_>,
    request: &Parts,
    record: &mut RequestRecord,
) {
    if !permit.is_unrouted() {
        client.recorder.select_log(record, permit.access_log());
    }
    record.set_fields(info, request);
    if matches!(permit.answer(), Answer::Handler(_)) {
        record.error = Some(ServerError::Deliberate);
    }
}

/// Returns the response to a request that was not admitted.
#[cold]
fn refuse(
    client: &Client,
    site: &Site,
    info: &RequestInfo<'_>,
    request: &Parts,
    body: &ClientBody,
    refusal: Refusal<'_>,
) -> Result<Response<Source>, ForwardError> {
    let (policy, answer, grant) = match (refusal, client.role) {
        (Refusal::Denied { policy, answer, grant }, _) => (policy, answer, grant),
        (Refusal::WithoutTls(error), _) => return Err(error),
        (Refusal::NeedsTls, Role::Plain { port }) => {
            let port = site.plain.redirect_port.unwrap_or(port);
            return redirect::to_https(info.authority, port, request, !body.is_end_stream());
        }
        (Refusal::NeedsTls, Role::Forward) => return Err(ForwardError::Misdirected),
    };
    let response = answer.unwrap_or_else(|failure| {
        policy.error_response(&log_failure(client, Some(info.site), failure), request.version)
    });
    let mut response = response.map(Source::local);
    finish(client, grant.as_deref(), &mut response, |response| {
        policy.rewrite_refusal(response, &policy.expand(info, request));
    });
    Ok(response)
}

/// Sets the headers of a routed response. `apply_rules` applies those of its site or route.
#[inline]
fn finish(
    client: &Client,
    grant: Option<&Grant>,
    response: &mut Response<Source>,
    apply_rules: impl FnOnce(&mut Response<Source>),
) {
    if let Some(alt_svc) = &client.alt_svc {
        // Added before the site's header rules run, so that they can remove it.
        response.headers_mut().insert(ALT_SVC, alt_svc.clone());
    }
    if let Some(grant) = grant {
        grant.add_to_response(response.headers_mut());
    }
    apply_rules(response);
    if !client.connection.is_https() {
        remove_https_headers(response.headers_mut());
    }
}

/// Removes the response headers that clients can trust only over HTTPS (RFC 6797, section 7.2; RFC
/// 7838, section 9.2).
fn remove_https_headers(headers: &mut HeaderMap) {
    // Comparing all names costs less than two lookups.
    if headers.keys().any(|name| name == STRICT_TRANSPORT_SECURITY || name == ALT_SVC) {
        headers.remove(STRICT_TRANSPORT_SECURITY);
        headers.remove(ALT_SVC);
    }
}

/// Whether a client without TLS offers to switch to HTTP/2, as Java's does by default.
/// The offer is ignored, and never reaches the upstream.
fn offers_h2c(client: &Client, request: &Parts) -> bool {
    matches!(client.role, Role::Plain { .. })
        && headers::requested_protocol(&request.headers).is_some_and(|protocol| protocol == "h2c")
}

/// Decrements `Max-Forwards` (RFC 9110, section 7.6.2), and returns whether the request may be
/// forwarded. Non-numeric values are ignored.
fn may_be_forwarded(headers: &mut HeaderMap) -> bool {
    let remaining = headers
        .get(MAX_FORWARDS)
        .and_then(|remaining| remaining.to_str().ok()?.trim().parse::<u32>().ok());
    match remaining {
        Some(0) => false,
        Some(remaining) => {
            headers.insert(MAX_FORWARDS, HeaderValue::from(remaining - 1));
            true
        }
        None => true,
    }
}

/// Answers an OPTIONS request that is not forwarded.
fn options() -> Response<Source> {
    let mut response = Response::new(Source::local(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(ALLOW, respond::FORWARDED_METHODS);
    response
}

/// The client, site and route of an admitted request.
struct RequestContext<'a> {
    client: &'a Client,
    site: &'a Site,
    permit: &'a Permit<'a>,
    /// The route's policy, or else the site's.
    policy: &'a HttpPolicy,
    info: &'a RequestInfo<'a>,
    /// The values of the header rules.
    expanded: &'a ExpandedValues,
    forwarded: &'a Rc<ForwardedHeaders>,
    /// See [`Target::host_is_sent`].
    host_is_sent: bool,
    /// Records which servers were tried, for logs and traces. `None` if neither needs it.
    servers: Option<&'a UpstreamRecord>,
    /// `None` for HTTP/1, whose clients get no Early Hints.
    stream: Option<&'a StreamState>,
    /// `None` if the request has no large body.
    charge: Option<&'a Rc<Charge>>,
    /// After an internal redirect, the headers of the response that asked for it.
    kept_headers: Option<&'a HeaderMap>,
}

impl RequestContext<'_> {
    /// Returns how long a body may make no progress.
    #[inline]
    fn stall_timeout(&self) -> Duration {
        self.policy.stall.unwrap_or(self.client.forwarder.timeouts.stall)
    }
}

/// Gets the response from the request's destination.
async fn respond(
    context: &RequestContext<'_>,
    mut parts: RequestHead,
    body: ClientBody,
) -> Result<Response<Source>, ForwardError> {
    let RequestContext { client, site, permit, policy, info, .. } = *context;
    let accepted = policy.compression.accepted(&mut parts);
    if let Some(identity) = &site.identity_headers {
        // The authentication service replaces the credentials that access control has checked.
        parts.remove_identity(identity, &[]);
    }
    let mut response = match permit.answer() {
        Answer::Upstream(upstream) => {
            if let Some(target) = permit.rewritten() {
                *parts.uri_mut() = target.clone().into();
            }
            to_upstream(context, upstream, parts, body).await?
        }
        Answer::Handler(handler) => {
            let policy = permit.response_policy();
            let rewritten = permit.rewritten().cloned();
            handler.respond(info, policy, &mut parts.into_parts(), rewritten).map(Source::local)
        }
        Answer::File(server, located) => server.respond(located, policy, &parts).map(Source::file),
        Answer::Directory => {
            let status = Redirect::permanent_status(&parts.method);
            let target = permit.rewritten().map_or("/", PathAndQuery::as_str);
            return Ok(respond::redirect(status, target.as_bytes()).map(Source::local));
        }
    };
    if let Some(headers) = context.kept_headers {
        internal_redirect::describe(&mut response, headers);
    }
    Ok(match accepted {
        Some(accepted) => compressed(client, policy, &accepted, response),
        None => response,
    })
}

fn compressed(
    client: &Client,
    policy: &HttpPolicy,
    accepted: &AcceptedCoding,
    mut response: Response<Source>,
) -> Response<Source> {
    let compression = &policy.compression;
    let status = response.status();
    // For HEAD, `Content-Length` is the length of the body that GET would return.
    let declared_length = content_length(response.headers());
    let length = declared_length.or_else(|| response.body().length().filter(|&length| length > 0));
    match compression.apply(accepted, status, response.headers_mut(), length, || {
        client.forwarder.compressors.take(Arc::as_ptr(&client.activity).addr())
    }) {
        Some((encoder, slot)) => response.map(|source| source.compressed(encoder, slot)),
        None => response,
    }
}

/// Logs why a request was not forwarded, and returns the most specific error known.
fn log_failure(client: &Client, site: Option<&str>, failure: ForwardError) -> ForwardError {
    let failure = match (failure, client.activity.violation()) {
        (ForwardError::ClientGone, Some(violation)) => ForwardError::BadRequest(violation),
        (failure, _) => failure,
    };
    if failure.is_refusal() {
        client.report_refusal(site, failure.status(), &failure);
    } else {
        let status = failure.status().as_u16();
        debug!(client = %client.connection.remote, status, reason = %failure, "request not \
            forwarded");
    }
    failure
}

/// Prepares a request for `upstream`, sends it, and converts the response.
async fn to_upstream(
    context: &RequestContext<'_>,
    upstream: &Arc<ServerGroup>,
    mut parts: RequestHead,
    mut body: ClientBody,
) -> Result<Response<Source>, ForwardError> {
    let RequestContext { client, permit, policy, info, servers, charge, stream, .. } = *context;
    let own_host = policy.host_header(info, &parts);
    let mut rewriter = UrlRewriter {
        site: info.authority,
        is_https: client.connection.is_https(),
        route: permit.route().map(|entry| &entry.route),
        host_header: upstream.host().or(own_host.as_deref()),
    };
    let upgrade = take_upgrade(context, &mut parts, &body);
    if policy.drops_body || policy.buffers_requests {
        receive_body(context, upstream, &mut parts, &mut body, upgrade.as_ref()).await?;
    }
    let expects_continue = !body.is_end_stream() && headers::expects_continue(&parts.headers);
    rewrite_head(context, upstream, &mut rewriter, &mut parts, &body, upgrade.as_ref());
    let outgoing = into_outgoing(context, parts, body, expects_continue);

    let upstreams = &client.forwarder.upstreams;
    let mut deadline = policy.exchange_timeout.map(Deadline::new);
    let answered = {
        let progress = outgoing.progress.clone();
        let on_hint = |hint, server: &UpstreamUrl| forward_hint(context, rewriter, hint, server);
        let sending =
            pin!(upstreams.send(upstream, &client.connection, outgoing, servers, &on_hint));
        let answered =
            await_head(context, upstream, progress.as_ref(), &mut deadline, sending).await?;
        if let Some(stream) = stream {
            stream.record_response();
        }
        if let (Some(charge), Some(progress)) = (charge, &progress)
            && !progress.has_ended()
        {
            waiting_upload::watch(client, charge, progress);
        }
        answered
    };
    to_client(context, rewriter, answered, upgrade, deadline)
}

/// Returns the upgrade that the client requests, if its protocol is allowed.
#[inline]
fn take_upgrade(
    context: &RequestContext<'_>,
    parts: &mut RequestHead,
    body: &ClientBody,
) -> Option<Upgrade> {
    let client = parts.take_upgrade()?;
    let websocket = asks_for_websocket(parts, body).then_some(headers::WEBSOCKET);
    let protocol = websocket.or_else(|| listed_upgrade(context.policy, parts))?;
    let idle = context.policy.tunnel_idle_timeout(&context.client.forwarder.timeouts);
    Some(Upgrade { client, protocol, idle })
}

/// Reads a body that the policy drops or buffers, and replaces it by the one for the upstream.
async fn receive_body(
    context: &RequestContext<'_>,
    upstream: &Arc<ServerGroup>,
    parts: &mut RequestHead,
    body: &mut ClientBody,
    upgrade: Option<&Upgrade>,
) -> Result<(), ForwardError> {
    let RequestContext { client, permit, policy, charge, .. } = *context;
    let stall = context.stall_timeout();
    let limit = permit.body_limit;
    if policy.drops_body {
        if let Some(charge) = charge {
            charge.release();
        }
        Box::pin(buffering::request::discard(std::mem::take(body), stall, limit)).await?;
        parts.remove(&CONTENT_LENGTH);
        parts.remove(&EXPECT);
    }
    if policy.buffers_requests
        && !body.is_end_stream()
        && upgrade.is_none()
        && buffering::request::is_allowed(&parts.headers, upstream)
    {
        if let Some(charge) = charge {
            charge.release();
        }
        let streamed = std::mem::take(body);
        *body = Box::pin(buffering::request::buffer(client, parts, streamed, stall, limit)).await?;
    }
    Ok(())
}

/// Gives a request the target and the headers that the upstream gets.
#[inline]
fn rewrite_head(
    context: &RequestContext<'_>,
    upstream: &ServerGroup,
    rewriter: &mut UrlRewriter<'_>,
    head: &mut RequestHead,
    body: &ClientBody,
    upgrade: Option<&Upgrade>,
) {
    let RequestContext { permit, policy, info, expanded, forwarded, host_is_sent, .. } = *context;
    if policy.addresses.rewrites_destination {
        rewriter.rewrite_destination(head, upstream.has_tls());
    }
    let framing = framing_of(&head.method, body);
    head.prepare(framing, upgrade.is_some(), Rc::clone(forwarded), host_is_sent);
    if let Some(upgrade) = upgrade {
        head.set(UPGRADE, upgrade.protocol.clone());
    }
    if let Some(prefix) = permit.route().and_then(RouteEntry::local_prefix) {
        head.set(headers::X_FORWARDED_PREFIX, prefix.clone());
    }
    if let Some(identity) = info.identity {
        head.write_certificate(identity);
    }
    policy.rewrite_request(head, expanded);
    if let Some(grant) = &permit.grant {
        grant.add_to_request(head);
    }
    if let Some(host) = rewriter.host_header {
        head.set(HOST, host.0.clone());
        // With `host-header = "$host"`, the upstream's URLs for the site are public ones already.
        if upstream.host().is_none() && rewriter.is_site(host.as_str()) {
            rewriter.host_header = None;
        }
    }
    *head.uri_mut() = origin_form(std::mem::take(head.uri_mut()));
}

/// Joins the rewritten head with its body, and starts to track the upload.
#[inline]
fn into_outgoing(
    context: &RequestContext<'_>,
    mut parts: RequestHead,
    mut body: ClientBody,
    expects_continue: bool,
) -> Outgoing {
    let RequestContext { client, permit, policy, charge, stream, .. } = *context;
    let timeout = policy.response_timeout(&client.forwarder.timeouts);
    if body.is_end_stream() {
        return Outgoing {
            forwarded: parts.take_forwarded(),
            request: Box::new(parts.into_request(RequestBody::empty())),
            progress: None,
            continue_gate: None,
            timeout,
        };
    }
    if let Some(names) = policy.removed_trailers() {
        body = body.without_trailers(names);
    }
    let continue_gate = expects_continue.then(ContinueGate::default);
    let stall = context.stall_timeout();
    let (body, progress) =
        RequestBody::streaming(body, stall, permit.body_limit, continue_gate.clone());
    if let Some(charge) = charge {
        progress.set_charge(charge);
    }
    // A gRPC client cancels a call in order to stop it, and its server expects that.
    if let Some(stream) = stream
        && !headers::is_grpc(&parts.headers)
    {
        stream.protect_upload(&progress);
    }
    Outgoing {
        forwarded: parts.take_forwarded(),
        request: Box::new(parts.into_request(body)),
        progress: Some(progress),
        continue_gate,
        timeout,
    }
}

/// Waits for the head of the response. Fails if the upload is refused, if the client has left and
/// no body remains to be delivered, or at the deadline.
#[inline]
fn await_head<T>(
    context: &RequestContext<'_>,
    upstream: &ServerGroup,
    progress: Option<&Rc<Progress>>,
    deadline: &mut Option<Deadline>,
    mut sending: Pin<&mut impl Future<Output = Result<T, ForwardError>>>,
) -> impl Future<Output = Result<T, ForwardError>> {
    poll_fn(move |cx| {
        let RequestContext { client, charge, .. } = *context;
        // A request that the upstream has in full may have had its effect.
        if charge.is_some() && progress.is_some_and(|it| !it.has_ended()) {
            waiting_upload::check(client, charge, cx)?;
        }
        if client.activity.is_client_gone() {
            // Without a body to deliver, nothing keeps the request going.
            let progress = progress.ok_or(ForwardError::ClientGone)?;
            progress.abandon(client.activity.departure())?;
        }
        match (sending.as_mut().poll(cx), &mut *deadline) {
            (Poll::Pending, Some(deadline)) => {
                Poll::Ready(Err(Upstreams::overdue(upstream, ready!(deadline.poll(cx)))))
            }
            (polled, _) => polled,
        }
    })
}

/// Applies the policy to an upstream's response, and adds the sticky cookie.
#[inline]
fn to_client(
    context: &RequestContext<'_>,
    rewriter: UrlRewriter<'_>,
    ((mut head, lease), cookie): (UpstreamResponse, Option<String>),
    upgrade: Option<Upgrade>,
    deadline: Option<Deadline>,
) -> Result<Response<Source>, ForwardError> {
    let RequestContext { client, policy, .. } = *context;
    if policy.addresses.rewrites_location {
        rewriter.rewrite_response(head.headers_mut(), lease.upstream());
    }
    if policy.restores_prefix {
        rewriter.restore_prefix(head.headers_mut());
    }
    if let Some(cookies) = &policy.cookies {
        cookies.apply(head.headers_mut());
    }
    let mut response = from_upstream(client, (head, lease), upgrade)?;
    if policy.intercepts(response.status()) {
        response = policy.intercept(&response).map(Source::local);
    } else if let Some(deadline) = deadline {
        response = response.map(|source| source.with_deadline(deadline));
    }
    if let Some(cookie) = cookie.and_then(|cookie| HeaderValue::from_bytes(cookie.as_bytes()).ok())
    {
        response.headers_mut().append(SET_COOKIE, cookie);
    }
    if policy.buffers_responses && buffering::response::is_allowed(response.headers()) {
        let stall = context.stall_timeout();
        return Ok(response.map(|source| source.buffered(&client.forwarder, stall)));
    }
    Ok(response)
}

/// Queues a hint of `server` for the client, with the same rules as a response.
#[cold]
fn forward_hint(
    context: &RequestContext<'_>,
    rewriter: UrlRewriter<'_>,
    hint: HeaderMap,
    server: &UpstreamUrl,
) {
    let RequestContext { policy, expanded, stream: Some(stream), .. } = *context else { return };
    stream.hints.push(hint, |hint| {
        if policy.addresses.rewrites_location {
            rewriter.rewrite_links(hint.headers_mut(), server);
        }
        if policy.restores_prefix {
            rewriter.restore_prefix_of_links(hint.headers_mut());
        }
        policy.rewrite_response(hint, expanded);
    });
}

/// A protocol upgrade requested by the client.
struct Upgrade {
    client: OnUpgrade,
    protocol: HeaderValue,
    /// The idle timeout of the tunnel.
    idle: Duration,
}

/// Converts an upstream response into the response to the client. `upgrade` is set if the client
/// requested one.
fn from_upstream(
    client: &Client,
    (mut response, lease): UpstreamResponse,
    upgrade: Option<Upgrade>,
) -> Result<Response<Source>, ForwardError> {
    let status = response.status();
    let switched = status == StatusCode::SWITCHING_PROTOCOLS;
    let upgrade = upgrade.filter(|_| switched);
    let is_requested = upgrade
        .as_ref()
        .is_some_and(|upgrade| headers::has_switched_to(response.headers(), &upgrade.protocol));
    let length = response.body().size_hint().exact();
    let prepared = if switched && !is_requested {
        Err(ForwardError::UpstreamProtocol("it switched to a protocol that was not requested"))
    } else if switched && client.activity.is_within_request() {
        Err(ForwardError::UpstreamProtocol(
            "it switched protocols before the request body was complete",
        ))
    } else {
        headers::prepare_response(response.headers_mut(), length, status)
    };
    let length = prepared.inspect_err(|failure| lease.log_failure(failure))?;
    if client.connection.protocol == Protocol::Http2 && response.body().headers_share_buffer() {
        headers::detach(response.headers_mut());
    }
    if response.version() == Version::HTTP_2 {
        // The HTTP/1 parser has already done this.
        headers::trim_values(response.headers_mut());
    }
    *response.version_mut() = Version::HTTP_11;
    if let Some(Upgrade { client: on_upgrade, protocol, idle }) = upgrade {
        response.headers_mut().insert(UPGRADE, protocol);
        let upstream = hyper::upgrade::on(&mut *response);
        client.activity.mark_upgraded();
        client.tunnel.replace(Some(Tunnel { client: on_upgrade, upstream, lease, idle }));
        return Ok(response.map(|_| Source::local(Bytes::new())));
    }
    Ok(response.map(|incoming| Source::upstream(incoming, lease).with_length(length)))
}

fn framing_of(method: &Method, body: &ClientBody) -> Framing {
    if body.is_end_stream() {
        match *method {
            Method::POST | Method::PUT | Method::PATCH => Framing::Empty,
            _ => Framing::AsSent,
        }
    } else if body.size_hint().exact().is_some() {
        Framing::AsSent
    } else {
        Framing::Chunked
    }
}

fn asks_for_websocket(request: &Parts, body: &ClientBody) -> bool {
    request.method == Method::GET
        && body.is_end_stream()
        && headers::wants_websocket(&request.headers)
}

/// Returns the protocol that the client wants to switch to, if the policy lists it. Such requests
/// may have a body, as those of `docker exec` do.
fn listed_upgrade(policy: &HttpPolicy, request: &Parts) -> Option<HeaderValue> {
    let requested =
        headers::requested_protocol(&request.headers).filter(|_| !policy.upgrades.is_empty())?;
    policy.upgrades.iter().any(|listed| listed.allows(requested)).then(|| requested.clone())
}
