//! Follows an upstream's `X-Accel-Redirect` into an `internal` route, as nginx does.

use std::time::Duration;

use http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_RANGE, CONTENT_TYPE, EXPIRES, SET_COOKIE,
};
use http::{HeaderMap, HeaderName, Response, StatusCode, Uri};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tracing::warn;

use super::{RequestContext, apply_timeouts, finish, log_failure, refuse, respond};
use crate::forward::access::AccessRequest;
use crate::forward::admission::{admit_redirect, is_plain};
use crate::forward::recorder::RequestRecord;
use crate::forward::response_body::Source;
use crate::http::body::ClientBody;
use crate::http::headers::{self, RequestHead};
use crate::http::path;
use crate::http::policy::HttpPolicy;
use crate::http::respond::ForwardError;
use crate::sites::resolution::Resolution;
use crate::sites::routes::HeldEntries;

const X_ACCEL_REDIRECT: &str = "x-accel-redirect";

/// The headers with which the upstream describes the target.
const DESCRIPTIVE: [HeaderName; 4] = [CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE, EXPIRES];

/// The ASCII characters that a URI can't contain. Applications often send a file's name unencoded.
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'<').add(b'>').add(b'`');

/// The reason why a header is not followed.
#[derive(Clone, Copy)]
enum Obstacle {
    Invalid,
    NoRoute,
    Repeated,
}

/// The result of [`follow`].
pub(super) enum Redirected {
    /// The target's response, with all header rules applied.
    Followed(Response<Source>),
    /// The upstream's response, for a load balancer that may follow the header itself.
    PassedOn(Response<Source>),
}

#[inline]
pub(super) fn is_requested(response: &Response<Source>, policy: &HttpPolicy) -> bool {
    response.headers().keys().any(|name| name.as_str() == X_ACCEL_REDIRECT)
        && response.status() != StatusCode::SWITCHING_PROTOCOLS
        && !policy.ignores_redirect_header
}

/// Copies a request before it is changed for the upstream.
#[inline(never)]
pub(super) fn copy_request(request: &RequestHead) -> Box<RequestHead> {
    Box::new(request.with_uri(request.uri.clone()))
}

/// Answers with the target that `redirecting` names. `request` is `None` if the site has no internal
/// route. `stall` is set to the target's timeout, if it has one.
pub(super) async fn follow(
    first: &RequestContext<'_>,
    record: &RequestRecord,
    request: Option<Box<RequestHead>>,
    redirecting: Box<Response<Source>>,
    stall: &mut Duration,
) -> Result<Redirected, ForwardError> {
    let RequestContext { client, site, info, .. } = *first;
    let held = HeldEntries::default();
    let resolved = match request {
        Some(request) => {
            resolve(first, &request, redirecting.headers(), &held).await.map(|it| (request, it))
        }
        None => Err(Obstacle::NoRoute),
    };
    let (request, (head, resolution)) = match resolved {
        Ok(resolved) => resolved,
        Err(Obstacle::NoRoute) if client.forgery_filter.is_for_load_balancer() => {
            return Ok(Redirected::PassedOn(*redirecting));
        }
        Err(obstacle) => return Err(report(first, redirecting.headers(), obstacle)),
    };
    // The target may need the upstream's connection.
    let mut kept = redirecting.map(drop).into_parts().0.headers;
    headers::detach(&mut kept);
    if let Some(grant) = &first.permit.grant {
        grant.add_to_response(&mut kept);
    }
    let add_cookies = |response: &mut Response<Source>| {
        for cookie in kept.get_all(SET_COOKIE) {
            response.headers_mut().append(SET_COOKIE, cookie.clone());
        }
    };

    let access = AccessRequest { client, site, info, record };
    let permit = match admit_redirect(access, resolution, &head, first.permit).await {
        Ok(permit) => permit,
        Err(refusal) => {
            let mut response =
                refuse(client, site, info, &request, &ClientBody::default(), *refusal)?;
            add_cookies(&mut response);
            return Ok(Redirected::Followed(response));
        }
    };
    let policy = site.policy_of(permit.route());
    apply_timeouts(client, policy, stall);
    let expanded = permit.response_policy().expand(info, &head);
    let context = RequestContext {
        permit: &permit,
        policy,
        expanded: &expanded,
        charge: None,
        kept_headers: Some(&kept),
        ..*first
    };
    let result = match respond(&context, head, ClientBody::default()).await {
        Ok(again) if is_requested(&again, policy) => {
            Err(report(first, again.headers(), Obstacle::Repeated))
        }
        result => result,
    };
    let mut response = result.unwrap_or_else(|failure| {
        let failure = log_failure(client, Some(site.name()), failure);
        policy.error_response(&failure, request.version).map(Source::local)
    });
    add_cookies(&mut response);
    finish(client, permit.grant.as_deref(), &mut response, |response| {
        permit.response_policy().rewrite_response(response, &expanded);
    });
    Ok(Redirected::Followed(response))
}

/// Gives the target's response the descriptive headers among the `kept` ones. An error page must not
/// be saved under the file's name.
#[cold]
pub(super) fn describe(response: &mut Response<Source>, kept: &HeaderMap) {
    if !response.status().is_success() && response.status() != StatusCode::NOT_MODIFIED {
        return;
    }
    // The type of a response with several ranges has their boundary.
    let is_multipart = response.status() == StatusCode::PARTIAL_CONTENT
        && !response.headers().contains_key(CONTENT_RANGE);
    for name in DESCRIPTIVE {
        if is_multipart && name == CONTENT_TYPE {
            continue;
        }
        // Django applications leave the type to the file by sending an empty one.
        let mut values = kept.get_all(&name).iter().filter(|value| !value.is_empty()).peekable();
        if values.peek().is_some() {
            response.headers_mut().remove(&name);
        }
        for value in values {
            response.headers_mut().append(&name, value.clone());
        }
    }
}

/// Returns the request for the target with its resolution, or the reason why there is none.
async fn resolve<'a>(
    first: &RequestContext<'a>,
    request: &RequestHead,
    response: &HeaderMap,
    held: &'a HeldEntries,
) -> Result<(RequestHead, Resolution<'a>), Obstacle> {
    let RequestContext { client, site, .. } = *first;
    let mut head = request.with_uri(target(&request.uri, response).ok_or(Obstacle::Invalid)?);
    head.make_get();
    match site.resolve(&mut head, is_plain(client, site), &client.forwarder.files, held).await {
        Ok(resolution) if resolution.is_internal() => Ok((head, resolution)),
        Ok(_) => Err(Obstacle::NoRoute),
        Err(_) => Err(Obstacle::Invalid),
    }
}

/// Returns `uri` with the path and query of the header.
fn target(uri: &Uri, response: &HeaderMap) -> Option<Uri> {
    let mut values = response.get_all(X_ACCEL_REDIRECT).iter();
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let target = percent_encode(value.as_bytes(), NOT_IN_URI).to_string();
    let path = target.split('?').next()?;
    // The path may contain a name that the client chose.
    if !path.starts_with('/') || path::may_have_dot_segments(path) {
        return None;
    }
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.try_into().ok()?);
    Uri::from_parts(parts).ok()
}

/// Logs a header that is not followed, without its query, which may be a credential.
fn report(first: &RequestContext<'_>, response: &HeaderMap, obstacle: Obstacle) -> ForwardError {
    let reason = match obstacle {
        Obstacle::Invalid => {
            "the upstream's X-Accel-Redirect is not one path without . or .. segments"
        }
        Obstacle::NoRoute => {
            "the upstream's X-Accel-Redirect leads to no route with internal = true"
        }
        Obstacle::Repeated => "the target of an X-Accel-Redirect answered with another one",
    };
    if let Some(suppressed) = first.client.forwarder.redirect_log.admit() {
        let value = response.get(X_ACCEL_REDIRECT).map_or(&b""[..], |value| value.as_bytes());
        let value = String::from_utf8_lossy(value);
        let path = value.split('?').next().unwrap_or_default();
        warn!(site = first.site.name(), ?path, suppressed, "{reason}");
    }
    ForwardError::InternalRedirect(reason)
}
