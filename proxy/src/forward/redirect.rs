//! Redirects requests without TLS to the same URL over HTTPS, and answers ACME challenges.

use std::rc::Rc;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Response, StatusCode, Uri};

use super::Client;
use super::response_body::Source;
use super::site_handle::SiteHandle;
use super::target::origin_form;
use crate::challenges::HTTP_01_PATH;
use crate::config::Redirect;
use crate::http::authority::host_and_port;
use crate::http::respond::ForwardError;
use crate::http::variables;
use crate::sites::Site;

/// Returns the site that may order `host`, if the request is for an HTTP-01 challenge.
pub(super) fn challenged_site(
    client: &Client,
    host: &str,
    request: &Parts,
) -> Option<Rc<SiteHandle>> {
    if !request.uri.path().starts_with(HTTP_01_PATH) {
        return None;
    }
    let settings = client.settings.upgrade()?;
    let is_foreign = settings.sites.shares_challenges(host)
        && client.site_for(host).is_ok_and(|site| site.has_solver(request));
    let site = settings.sites.ordering_site(host).filter(|_| !is_foreign)?;
    Some(settings.site_handles.get(site))
}

/// Answers the HTTP-01 challenge for a name that `site` orders.
pub(super) fn answer_challenge(site: &Site, request: &Parts, has_body: bool) -> Response<Source> {
    let answer = site
        .challenges
        .as_ref()
        .and_then(|it| it.http_01_response(&site.acme_directory, request.uri.path()));
    let Some(key_authorization) = answer else {
        let text = Bytes::from_static(b"404 Not Found: no such challenge\n");
        return text_response(StatusCode::NOT_FOUND, text, has_body);
    };
    let mut response = Response::new(Source::local(Bytes::from(key_authorization)));
    let binary = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(CONTENT_TYPE, binary);
    response
}

/// Returns the redirect to HTTPS on `port`.
pub(super) fn to_https(
    authority: &str,
    port: u16,
    request: &Parts,
    has_body: bool,
) -> Result<Response<Source>, ForwardError> {
    let host = host_and_port(authority).0;
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let location = location(&host, port, variables::sent_uri(request).clone());
    let status = Redirect::permanent_status(&request.method);
    let mut response = text_response(status, format!("{status}: {location}\n").into(), has_body);
    let invalid = |_| ForwardError::BadRequest("the request target is not a path");
    let location = HeaderValue::from_bytes(location.as_bytes()).map_err(invalid)?;
    response.headers_mut().insert(LOCATION, location);
    Ok(response)
}

fn text_response(status: StatusCode, text: Bytes, request_has_body: bool) -> Response<Source> {
    let mut response = Response::new(Source::local(text));
    *response.status_mut() = status;
    let media_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, media_type);
    // The body is not read, so no other request can follow on this connection.
    if request_has_body {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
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
    fn a_target_in_utf8_is_redirected() {
        let request = http::Request::get("/grüße").body(()).unwrap().into_parts().0;
        let response = to_https("a.example", 443, &request, false).unwrap();
        assert_eq!(response.headers()[LOCATION].as_bytes(), "https://a.example/grüße".as_bytes());
    }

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
