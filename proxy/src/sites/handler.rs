//! Destinations that the proxy answers itself.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Response, StatusCode};

use crate::config::{Redirect, SiteSettings, Template};
use crate::files::FileServer;
use crate::http::policy::HttpPolicy;
use crate::http::respond::{self, ForwardError};
use crate::http::variables::RequestInfo;
use crate::peers::connection::ClientConnection;
use crate::upstream::ServerGroup;

/// Answers requests inside the proxy. It is called on the worker's thread, so it must not block.
#[derive(Clone)]
pub struct Handler(Arc<Kind>);

enum Kind {
    Function(Box<HandlerFn>),
    Redirect(Redirect),
    Fixed(FixedResponse),
    Files(FileServer),
}

type HandlerFn = dyn Fn(&ClientConnection, &Parts) -> Response<Bytes> + Send + Sync;

/// The response of a `respond:` destination.
struct FixedResponse {
    status: StatusCode,
    body: Option<Template>,
    /// Escapes the values of variables, which the client controls, for the body's media type.
    escape: fn(&[u8], &mut Vec<u8>),
}

impl Handler {
    /// Creates a handler that calls `answer` for each request. The request's body is discarded.
    pub fn new(
        answer: impl Fn(&ClientConnection, &Parts) -> Response<Bytes> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Kind::Function(Box::new(answer))))
    }

    pub(super) fn redirect(redirect: Redirect) -> Self {
        Self(Arc::new(Kind::Redirect(redirect)))
    }

    /// Creates a handler that responds with `status` and the `body` of the settings.
    pub(super) fn fixed(status: StatusCode, settings: &SiteSettings) -> Self {
        // Browsers use the last of several types.
        let mut headers = settings.append_headers.iter().rev().chain(&settings.add_headers);
        let header = headers.find(|header| header.name == CONTENT_TYPE);
        let media_type = header.and_then(|header| header.value.to_str().ok()).unwrap_or_default();
        let has = |name| media_type.to_ascii_lowercase().contains(name);
        let escape: fn(&[u8], &mut Vec<u8>) = if has("html") || has("xml") {
            escape_markup
        } else if has("json") || has("javascript") || has("ecmascript") {
            escape_json
        } else {
            |value, out| out.extend_from_slice(value)
        };
        Self(Arc::new(Kind::Fixed(FixedResponse { status, body: settings.body.clone(), escape })))
    }

    pub(super) fn files(server: FileServer) -> Self {
        Self(Arc::new(Kind::Files(server)))
    }

    /// Returns the same destination with other settings. `fallback` is the upstream that they name.
    pub(super) fn with_settings(
        &self,
        settings: &SiteSettings,
        fallback: Option<Arc<ServerGroup>>,
    ) -> Self {
        match &*self.0 {
            Kind::Fixed(fixed) => Self::fixed(fixed.status, settings),
            Kind::Files(server) => Self::files(server.with_settings(settings, fallback)),
            Kind::Function(_) | Kind::Redirect(_) => self.clone(),
        }
    }

    /// Returns the file server, which must answer in place of [`Self::respond`].
    pub(crate) fn file_server(&self) -> Option<&FileServer> {
        match &*self.0 {
            Kind::Files(server) => Some(server),
            _ => None,
        }
    }

    pub(super) fn redirects(&self) -> bool {
        matches!(*self.0, Kind::Redirect(_))
    }

    /// Returns the response to a request.
    #[cfg(test)]
    pub(crate) fn answer(&self, connection: &ClientConnection, request: &Parts) -> Response<Bytes> {
        let info = RequestInfo::new(connection, "", "");
        self.respond(&info, &HttpPolicy::default(), &mut request.clone(), None)
    }

    /// Returns the response to a request, whose route may have `rewritten` its target.
    pub(crate) fn respond(
        &self,
        info: &RequestInfo<'_>,
        policy: &HttpPolicy,
        request: &mut Parts,
        rewritten: Option<PathAndQuery>,
    ) -> Response<Bytes> {
        match &*self.0 {
            Kind::Function(answer) => {
                if let Some(target) = rewritten {
                    request.uri = target.into();
                }
                answer(info.connection, request)
            }
            Kind::Redirect(redirect) => {
                let Some(mut location) = info.location(redirect.address(), request) else {
                    let failure = ForwardError::BadRequest("the path is ambiguous");
                    return policy.error_response(&failure, request.version);
                };
                if redirect.keeps_path() {
                    let target = rewritten.as_ref().or(request.uri.path_and_query());
                    // `OPTIONS *` has no path.
                    let path = target.map(PathAndQuery::as_str).filter(|path| *path != "*");
                    location.extend_from_slice(path.unwrap_or("/").as_bytes());
                }
                respond::redirect(redirect.status(&request.method), &location)
            }
            Kind::Fixed(fixed) => fixed.respond(info, policy, request),
            // Files need a worker. No public function returns such a handler.
            Kind::Files(_) => {
                let mut response = Response::default();
                *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
                response
            }
        }
    }
}

impl fmt::Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handler(…)")
    }
}

impl FixedResponse {
    fn respond(
        &self,
        info: &RequestInfo<'_>,
        policy: &HttpPolicy,
        request: &Parts,
    ) -> Response<Bytes> {
        let body = match &self.body {
            Some(body) => info.expand_with(body, request, self.escape),
            None if self.status.as_u16() >= 400 => format!("{}\n", self.status).into_bytes(),
            None => Vec::new(),
        };
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = self.status;
        if !response.body().is_empty() {
            let text = HeaderValue::from_static("text/plain; charset=utf-8");
            response.headers_mut().insert(CONTENT_TYPE, text);
        }
        if self.body.is_none() {
            policy.apply_error_page(&mut response);
        }
        response
    }
}

fn escape_markup(value: &[u8], out: &mut Vec<u8>) {
    for byte in String::from_utf8_lossy(value).bytes() {
        match byte {
            b'<' | b'>' | b'&' | b'"' | b'\'' => out.extend(format!("&#{byte};").bytes()),
            _ => out.push(byte),
        }
    }
}

/// Escapes a value for a string of JSON or JavaScript, including a template literal.
fn escape_json(value: &[u8], out: &mut Vec<u8>) {
    for c in String::from_utf8_lossy(value).chars() {
        if matches!(c, '"' | '\'' | '\\' | '`' | '$' | '{') || keycore_files::is_unprintable(c) {
            for unit in c.encode_utf16(&mut [0; 2]) {
                out.extend(format!("\\u{unit:04x}").bytes());
            }
        } else {
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_values_are_utf8_and_stay_inside_their_string() {
        let text = "`${a}\"'\\\t\u{e9}\u{202e}\u{e0041}";
        let mut escaped = Vec::new();
        escape_json(&[text.as_bytes(), b"\xff"].concat(), &mut escaped);
        let escaped = String::from_utf8(escaped).unwrap();
        assert!(!escaped.contains(['`', '$', '{', '\'', '\u{202e}', '\u{e0041}']), "{escaped}");
        let parsed: String = serde_json::from_str(&format!("\"{escaped}\"")).unwrap();
        assert_eq!(parsed, format!("{text}\u{fffd}"));

        let mut escaped = Vec::new();
        escape_markup(b"<\xff", &mut escaped);
        assert_eq!(escaped, "&#60;\u{fffd}".as_bytes());
    }
}
