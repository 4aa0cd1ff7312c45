//! Applies the access control of a site or route to a request.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    CONTENT_LENGTH, EXPECT, HOST, HeaderName, HeaderValue, IF_MATCH, IF_MODIFIED_SINCE,
    IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, RANGE,
    SET_COOKIE, TRAILER,
};
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use hyper::body::Body;
use tokio::time::timeout;

use super::Client;
use super::recorder::RequestRecord;
use super::response_body::Source;
use crate::access::ForwardAuth;
use crate::http::body::{RequestBody, StallTimer};
use crate::http::headers::{self, Framing, RequestHead};
use crate::http::policy::HttpPolicy;
use crate::http::respond::{self, ForwardError};
use crate::http::variables::RequestInfo;
use crate::sites::Site;
use crate::sites::resolution::AccessCheck;
use crate::upstream::{Outgoing, is_connection_based};

/// The size limit of the body of an authentication service's response, in bytes.
const MAX_BODY_SIZE: usize = 256 * 1024;

/// The outcome of access control, unless it is an error.
pub(super) enum Decision {
    /// The grant is present if a service was asked.
    Allow(Option<Grant>),
    /// The client gets this response instead, such as a redirect to a sign-in page.
    Respond(Response<Bytes>),
}

/// The additions of the authentication service to a request that it allowed.
pub(super) struct Grant {
    request_headers: HeaderMap,
    cookies: Vec<HeaderValue>,
}

impl Grant {
    /// Replaces the grant of an earlier service, but keeps its cookies.
    pub(super) fn after(mut self, earlier: Option<Box<Self>>) -> Self {
        self.cookies.splice(..0, earlier.into_iter().flat_map(|earlier| earlier.cookies));
        self
    }

    /// Adds the copied headers to a request that is otherwise ready for the upstream.
    pub(super) fn add_to_request(&self, head: &mut RequestHead) {
        self.request_headers.keys().for_each(|name| head.remove(name));
        self.request_headers.iter().for_each(|(name, value)| head.append(name, value.clone()));
    }

    /// Adds the service's cookies, with which it refreshes sessions.
    pub(super) fn add_to_response(&self, headers: &mut HeaderMap) {
        for cookie in &self.cookies {
            headers.append(SET_COOKIE, cookie.clone());
        }
    }
}

/// The client and the site of a request that access control decides on.
#[derive(Clone, Copy)]
pub(super) struct AccessRequest<'r, 'a> {
    pub(super) client: &'r Client,
    pub(super) site: &'a Site,
    pub(super) info: &'r RequestInfo<'r>,
    pub(super) record: &'r RequestRecord,
}

/// Checks the client's password, and then asks the authentication service. The request's body is
/// not touched. `policy` is that of the request's own route.
pub(super) async fn authorize(
    check: &AccessCheck<'_>,
    policy: &HttpPolicy,
    request: AccessRequest<'_, '_>,
    head: &RequestHead,
) -> Result<Decision, ForwardError> {
    let AccessRequest { client, info, record, .. } = request;
    let access = check.access;
    let address = client.connection.remote.ip();
    if access.exempts(address) {
        return Ok(Decision::Allow(None));
    }
    if let Some(basic_auth) = &access.basic_auth {
        let user = basic_auth.check(&head.headers, address).await?;
        record.set_user(Arc::clone(info.user.get_or_init(|| user)));
    }
    let Some(service) = &access.forward_auth else { return Ok(Decision::Allow(None)) };
    let subrequest = subrequest(service, check, policy, request, head)?;
    let response = send(service, client, subrequest)
        .await
        .map_err(|cause| ForwardError::AuthService(Box::new(cause)))?;
    Ok(decide(service, response, info, head))
}

/// Builds the request to the service: a GET with the client's headers, and with headers that
/// describe the client's request.
fn subrequest(
    service: &ForwardAuth,
    check: &AccessCheck<'_>,
    policy: &HttpPolicy,
    request: AccessRequest<'_, '_>,
    head: &RequestHead,
) -> Result<Request<RequestBody>, ForwardError> {
    let AccessRequest { client, site, info, .. } = request;
    let authority = check.canonical_authority(info)?;
    let target = &check.canonical_target()?;
    let mut subrequest = head.subrequest(service.target.clone());
    subrequest.prepare(Framing::AsSent, false, client.forwarding.headers_for(&authority)?, false);
    for name in [CONTENT_LENGTH, EXPECT, TRAILER] {
        subrequest.remove(&name);
    }
    // These refer to the client's resource, not to the service's.
    for name in [IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, IF_RANGE, RANGE] {
        subrequest.remove(&name);
    }
    // The service authenticates for this hop, so unlike the upstream it gets these credentials.
    // Other clients share its connections, so NTLM would log them in as well.
    for credentials in head.headers.get_all(PROXY_AUTHORIZATION) {
        if !is_connection_based(credentials) {
            subrequest.append(&PROXY_AUTHORIZATION, credentials.clone());
        }
    }
    if let Some(identity) = info.identity {
        subrequest.write_certificate(identity);
    }
    for policy in [policy, site.policy_of(check.route)] {
        policy.connection_headers.apply(&mut subrequest, info, head);
    }
    if let Some(host) = service.servers.host() {
        subrequest.set(HOST, host.0.clone());
    }
    let method = head.method.as_str();
    // Services read either the `X-Forwarded` or the `X-Original` headers, so both must be ours.
    for (name, value) in [
        ("x-forwarded-method", method),
        ("x-forwarded-uri", target),
        ("x-original-method", method),
        ("x-original-uri", target),
        ("x-original-url", &format!("{}://{authority}{target}", client.connection.scheme())),
        ("x-real-ip", &client.connection.remote.ip().to_canonical().to_string()),
    ] {
        let name = HeaderName::from_static(name);
        let value = HeaderValue::from_bytes(value.as_bytes())
            .map_err(|_| ForwardError::BadRequest("the path is not valid"))?;
        subrequest.set(name, value);
    }
    Ok(subrequest.into_request(RequestBody::empty()))
}

/// Returns the service's complete response.
async fn send(
    service: &ForwardAuth,
    client: &Client,
    request: Request<RequestBody>,
) -> Result<Response<Bytes>, ForwardError> {
    let outgoing = Outgoing {
        request: Box::new(request),
        forwarded: None,
        progress: None,
        continue_gate: None,
        timeout: None,
    };
    let upstreams = &client.forwarder.upstreams;
    let ((response, lease), sticky_cookie) =
        upstreams.send(&service.servers, &client.connection, outgoing, None, &|_, _| {}).await?;
    let (mut head, incoming) = response.into_parts();
    let challenges: Vec<_> = head.headers.get_all(PROXY_AUTHENTICATE).iter().cloned().collect();
    let prepared = if head.status.is_informational() {
        Err(ForwardError::UpstreamProtocol("it switched to a protocol that was not requested"))
    } else {
        headers::prepare_response(&mut head.headers, incoming.size_hint().exact(), head.status)
    };
    let length = prepared.inspect_err(|failure| lease.log_failure(failure))?;
    for challenge in challenges {
        head.headers.append(PROXY_AUTHENTICATE, challenge);
    }
    headers::detach(&mut head.headers);
    head.version = Version::HTTP_11;
    if let Some(cookie) =
        sticky_cookie.and_then(|cookie| HeaderValue::from_bytes(cookie.as_bytes()).ok())
    {
        head.headers.append(SET_COOKIE, cookie);
    }
    let limit = client.forwarder.timeouts.upstream_response;
    let body = read_body(Source::upstream(incoming, lease).with_length(length), limit).await?;
    Ok(Response::from_parts(head, body))
}

/// Reads a whole body within the time `limit`.
async fn read_body(mut source: Source, limit: Duration) -> Result<Bytes, ForwardError> {
    let mut stall = StallTimer::new(limit);
    let read = async {
        let mut body = Vec::new();
        while let Some(frame) = poll_fn(|cx| source.poll(cx, &mut stall, MAX_BODY_SIZE)).await {
            let frame =
                frame.map_err(|_| ForwardError::UpstreamProtocol("its response is incomplete"))?;
            body.extend_from_slice(frame.data_ref().map_or(&[][..], |data| &data[..]));
            if body.len() > MAX_BODY_SIZE {
                return Err(ForwardError::UpstreamProtocol("its response has more than 256 KiB"));
            }
        }
        Ok(Bytes::from(body))
    };
    let result = timeout(limit, read).await.unwrap_or(Err(ForwardError::ResponseTimeout(limit)));
    if let (Err(failure), Source::Upstream(body)) = (&result, &source)
        && let Some(lease) = &body.lease
    {
        lease.log_failure(failure);
    }
    result
}

/// Interprets the service's response. Only a 2xx status allows the request.
fn decide(
    service: &ForwardAuth,
    response: Response<Bytes>,
    info: &RequestInfo<'_>,
    request: &Parts,
) -> Decision {
    let cookies = response.headers().get_all(SET_COOKIE).iter().cloned().collect();
    let mut grant = Grant { request_headers: HeaderMap::new(), cookies };
    if response.status().is_success() {
        for header in &service.copied_headers {
            let values = response.headers().get_all(&header.from).iter();
            for value in values.filter(|value| !value.is_empty()) {
                grant.request_headers.append(&header.to, value.clone());
            }
        }
        return Decision::Allow(Some(grant));
    }
    match &service.redirect {
        Some(target) if response.status() == StatusCode::UNAUTHORIZED => {
            let mut redirect = respond::redirect(StatusCode::FOUND, &info.url(target, request));
            grant.add_to_response(redirect.headers_mut());
            Decision::Respond(redirect)
        }
        _ => Decision::Respond(response),
    }
}
