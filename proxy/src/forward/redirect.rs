//! The listener for plain HTTP. It redirects clients to the same URL over HTTPS.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Body;

use super::recorder::RequestRecord;
use super::response_body::Source;
use super::target::{Target, origin_form};
use super::{Client, Forwarder};
use crate::challenges::HTTP_01_PATH;
use crate::config::HostPattern;
use crate::http::body::ClientBody;
use crate::http::headers;
use crate::http::respond::ForwardError;
use crate::sites::Site;

/// Answers a request that came over plain HTTP. Requests for unknown hosts are refused.
pub(super) fn redirect(
    client: &Client,
    port: u16,
    request: Request<ClientBody>,
    record: &mut RequestRecord,
) -> Result<Response<Source>, ForwardError> {
    let (parts, body) = request.into_parts();
    headers::check_framing(&parts.headers)?;
    let target = Target::from_request(&parts)?;
    let site = &match limited_acme_site(client, target.host, parts.uri.path()) {
        Some(site) => site,
        None => client.site_for(target.host)?,
    };
    record.set_site(site);
    let Forwarder { clients, limits, .. } = &*client.forwarder;
    clients
        .request(client.connection.remote.ip(), limits)
        .map_err(ForwardError::TooManyRequests)?;
    let host = target.host.to_ascii_lowercase();
    let challenges =
        site.challenges.as_ref().filter(|_| parts.uri.path().starts_with(HTTP_01_PATH));
    // Without `[acme]`, another process orders the cluster's certificates.
    let challenges = challenges
        .filter(|challenges| challenges.has_account() || site.certificates.lookup().is_none());
    let mut response = if let Some(challenges) = challenges {
        // For an ACME site, the CA expects the challenge response over plain HTTP, so don't
        // redirect. For other sites, another ACME client may respond over HTTPS: CAs follow
        // redirects and don't verify the certificate there.
        if let Some(key_authorization) = challenges.http_01_response(parts.uri.path()) {
            let mut response = Response::new(Source::local(Bytes::from(key_authorization)));
            let binary = HeaderValue::from_static("application/octet-stream");
            response.headers_mut().insert(CONTENT_TYPE, binary);
            return Ok(response);
        }
        let mut response = Response::new(Bytes::from_static(b"404 Not Found: no such challenge\n"));
        *response.status_mut() = StatusCode::NOT_FOUND;
        response
    } else {
        let location = location(&host, port, parts.uri);
        let safe = parts.method == Method::GET || parts.method == Method::HEAD;
        // With 301, clients may change a POST to a GET; with 308 they don't (RFC 9110, section
        // 15.4).
        let status =
            if safe { StatusCode::MOVED_PERMANENTLY } else { StatusCode::PERMANENT_REDIRECT };
        let mut response = Response::new(Bytes::from(format!("{status}: {location}\n")));
        *response.status_mut() = status;
        let invalid = |_| ForwardError::BadRequest("the request target is not a path");
        response.headers_mut().insert(LOCATION, HeaderValue::try_from(location).map_err(invalid)?);
        response
    };
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, text);
    // The body is not read, so no other request can follow on this connection.
    if !body.is_end_stream() {
        response.headers_mut().insert(http::header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response.map(Source::local))
}

/// Returns the stream or the site of other listeners whose HTTP-01 challenge this request is for.
fn limited_acme_site(client: &Client, host: &str, path: &str) -> Option<Arc<Site>> {
    let settings = client.settings.upgrade().filter(|_| path.starts_with(HTTP_01_PATH))?;
    let site = settings.sites.limited_acme_site(host)?;
    // The host `*` must not take the challenges of names that another client orders.
    let is_any = site.hosts.iter().any(HostPattern::is_any);
    (!is_any || client.site_for(host).is_err()).then(|| Arc::clone(site))
}

fn location(host: &str, port: u16, uri: Uri) -> String {
    let uri = origin_form(uri);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let path = if path.starts_with('/') { path } else { "/" };
    match port {
        443 => format!("https://{host}{path}"),
        port => format!("https://{host}:{port}{path}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_the_same_url_over_https() {
        for (port, uri, expected) in [
            (443, "/a?b=c", "https://a.example/a?b=c"),
            (8443, "/", "https://a.example:8443/"),
            (443, "http://a.example/x", "https://a.example/x"),
            (443, "*", "https://a.example/"),
            (443, "//evil.example/x", "https://a.example//evil.example/x"),
        ] {
            assert_eq!(location("a.example", port, uri.parse().unwrap()), expected);
        }
    }
}
