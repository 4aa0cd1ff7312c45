//! The rules of a site or route for rewriting requests and responses.

mod caching;
mod connection_headers;
mod cookies;
mod cors;
mod header_rules;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    ALLOW, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, LINK, RETRY_AFTER, SET_COOKIE,
    STRICT_TRANSPORT_SECURITY, VARY, WWW_AUTHENTICATE,
};
use http::request::Parts;
use http::{Response, StatusCode, Version};

use crate::config::{
    AddedField, ErrorStatus, HostHeader, LogTarget, MAX_ERROR_PAGE_SIZE, RouteOrder, SiteSettings,
    Template, Timeouts, UpgradeProtocol,
};
use crate::file_io;
use crate::file_loader::{FileLoader, Role};
use crate::http::compression::Compression;
use crate::http::headers::{IdentityHeaders, RequestHead};
use crate::http::respond::ForwardError;
use crate::http::variables::RequestInfo;

use connection_headers::ConnectionHeaders;
use cookies::CookieRules;
pub(crate) use cors::CorsRules;
pub(crate) use header_rules::ExpandedValues;
use header_rules::{HeaderRules, Templates};

/// The HTTP rules of a site or route.
#[derive(Default)]
pub(crate) struct HttpPolicy {
    request: HeaderRules,
    /// The part of `request` that applies to authentication services too.
    pub(crate) connection_headers: ConnectionHeaders,
    response: HeaderRules,
    /// The added headers that don't apply to errors and refusals: those with `on-success`, and
    /// those that let caches store a response.
    success: HeaderRules,
    templates: Templates,
    /// The `Host` of upstream requests, if it is not the client's.
    host_header: Option<Box<Template>>,
    error_pages: ErrorPages,
    /// The statuses of upstream responses that get an error page.
    intercepted: Vec<ErrorStatus>,
    pub(crate) cors: Option<Box<CorsRules>>,
    pub(crate) access_log: LogTarget,
    pub(crate) compression: Compression,
    pub(crate) addresses: UrlRewriteRules,
    /// The `restore-prefix` of a route.
    pub(crate) restores_prefix: bool,
    /// How long a request's or response's body may make no progress; `timeouts.stall` if absent.
    pub(crate) stall: Option<Duration>,
    upstream_response: Option<Duration>,
    pub(crate) exchange_timeout: Option<Duration>,
    tunnel_idle: Option<Duration>,
    /// The maximum length of a request's body in bytes; `limits.body-bytes` if absent.
    pub(crate) body_bytes: Option<u64>,
    pub(crate) cookies: Option<Box<CookieRules>>,
    /// Whether requests are forwarded without their body.
    pub(crate) drops_body: bool,
    /// Whether `remove-headers` names `X-Accel-Redirect`, which is then not followed.
    pub(crate) ignores_redirect_header: bool,
    pub(crate) buffers_requests: bool,
    pub(crate) buffers_responses: bool,
    /// Protocols that clients may switch to, besides WebSockets.
    pub(crate) upgrades: Vec<UpgradeProtocol>,
}

/// Error pages by status.
pub(crate) type ErrorPages = Arc<HashMap<u16, Bytes>>;

/// The headers whose URLs a site rewrites.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UrlRewriteRules {
    /// Whether `Location` is rewritten in responses.
    pub(crate) rewrites_location: bool,
    /// Whether `Destination` is rewritten in requests of WebDAV.
    pub(crate) rewrites_destination: bool,
}

impl Default for UrlRewriteRules {
    fn default() -> Self {
        Self { rewrites_location: true, rewrites_destination: false }
    }
}

/// An error page that can't be served.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}: {reason}", .path.display())]
pub struct ErrorPageError {
    path: PathBuf,
    reason: String,
}

impl HttpPolicy {
    /// Returns the rules of a site, and reads its error pages.
    #[cfg(test)]
    pub(crate) fn from_settings(site: &SiteSettings) -> Result<Self, ErrorPageError> {
        Ok(Self::new(site, error_pages(site, &FileLoader::default())?))
    }

    /// Returns the rules of a site or route.
    pub(crate) fn new(site: &SiteSettings, error_pages: ErrorPages) -> Self {
        let mut templates = Templates::default();
        // Errors would otherwise lose the upstream's header, and get none in its place.
        let is_replacement = |header: &AddedField| {
            site.route_order == RouteOrder::Listed
                && site.remove_headers.iter().any(|removed| removed.0 == header.name)
        };
        let is_for_success = |header: &AddedField| {
            header.is_for_success
                || (caching::allows_caching(header, site) && !is_replacement(header))
        };
        let (conditional, added): (Vec<_>, Vec<_>) =
            site.add_headers.iter().cloned().partition(is_for_success);
        let mut appended = vec![SET_COOKIE, VARY, LINK];
        let mut response =
            HeaderRules::new(&site.remove_headers, &added, &appended, &mut templates);
        // The rules for all responses have already replaced these.
        appended.extend(added.into_iter().map(|header| header.name));
        let mut success = HeaderRules::new(&[], &conditional, &appended, &mut templates);
        for header in &site.append_headers {
            let rules = if is_for_success(header) { &mut success } else { &mut response };
            rules.append(header, &mut templates);
        }
        if let Some(hsts) = &site.hsts {
            response.set(STRICT_TRANSPORT_SECURITY, hsts.value());
        }
        let mut request = HeaderRules::new(
            &site.remove_request_headers,
            &site.add_request_headers,
            &[],
            &mut templates,
        );
        for header in &site.append_request_headers {
            request.append(header, &mut templates);
        }
        Self {
            request,
            connection_headers: ConnectionHeaders::new(&site.add_request_headers),
            response,
            success,
            intercepted: site.intercept_errors.clone(),
            cors: site.cors.as_ref().map(|cors| Box::new(CorsRules::new(cors, &mut templates))),
            access_log: site.access_log.clone(),
            templates,
            host_header: site.host_header.as_ref().and_then(|it| it.resolve(site)).map(Box::new),
            error_pages,
            addresses: UrlRewriteRules {
                rewrites_location: site.rewrite_location,
                rewrites_destination: site.rewrite_destination,
            },
            restores_prefix: false,
            compression: Compression {
                codings: site.compress.clone(),
                min_size: site.compress_min_size,
            },
            stall: site.stall,
            upstream_response: site.upstream_response,
            exchange_timeout: site.exchange_timeout,
            tunnel_idle: site.tunnel_idle,
            body_bytes: site.body_bytes.map(|size| size as u64),
            cookies: CookieRules::new(site),
            drops_body: !site.forward_body,
            ignores_redirect_header: site
                .remove_headers
                .iter()
                .any(|it| it.0 == "x-accel-redirect"),
            buffers_requests: site.buffer_requests,
            buffers_responses: site.buffer_responses,
            upgrades: site.upgrades.clone(),
        }
    }

    pub(crate) fn error_pages(&self) -> &ErrorPages {
        &self.error_pages
    }

    /// Returns the request headers that are removed or replaced. A client could also send them as
    /// trailers.
    #[inline]
    pub(crate) fn removed_trailers(&self) -> Option<&IdentityHeaders> {
        self.request.removed_names()
    }

    /// Expands the variables in added headers. Call it before the request is changed.
    #[inline]
    pub(crate) fn expand(&self, info: &RequestInfo<'_>, request: &Parts) -> ExpandedValues {
        self.templates.expand(info, request)
    }

    /// Returns the `Host` header for the upstream, unless that gets the client's. It is boxed to
    /// keep the futures of other requests small.
    #[inline]
    pub(crate) fn host_header(
        &self,
        info: &RequestInfo<'_>,
        request: &Parts,
    ) -> Option<Box<HostHeader>> {
        let host = info.expand(self.host_header.as_deref()?, request);
        HostHeader::parse(std::str::from_utf8(&host).ok()?).map(Box::new)
    }

    /// Changes the headers of a request that is otherwise ready for the upstream.
    pub(crate) fn rewrite_request(&self, head: &mut RequestHead, expanded: &ExpandedValues) {
        self.request.apply_to_request(head, expanded);
    }

    /// Changes the headers of a response that is otherwise ready for the client, whether it comes
    /// from the upstream or from this proxy.
    pub(crate) fn rewrite_response<B>(
        &self,
        response: &mut Response<B>,
        expanded: &ExpandedValues,
    ) {
        self.response.apply(response.headers_mut(), expanded);
        if response.status().as_u16() < 400 {
            self.success.apply(response.headers_mut(), expanded);
        }
        if let Some(cors) = &self.cors {
            cors.apply(response.headers_mut(), expanded);
        }
    }

    /// Like [`Self::rewrite_response`], for an answer of access control or of a limit. That depends
    /// on the client, so no cache may store it, whatever its status.
    pub(crate) fn rewrite_refusal<B>(&self, response: &mut Response<B>, expanded: &ExpandedValues) {
        self.response.apply(response.headers_mut(), expanded);
        caching::forbid_caching(response.headers_mut());
        if let Some(cors) = &self.cors {
            cors.apply(response.headers_mut(), expanded);
        }
    }

    /// Returns the timeout for the upstream's response head, if it differs from the global one.
    pub(crate) fn response_timeout(&self, global: &Timeouts) -> Option<Duration> {
        self.upstream_response.or(self.stall.filter(|&stall| stall > global.upstream_response))
    }

    /// Returns the idle timeout of upgraded connections.
    pub(crate) fn tunnel_idle_timeout(&self, global: &Timeouts) -> Duration {
        self.tunnel_idle.unwrap_or(global.idle.max(self.stall.unwrap_or_default()))
    }

    /// Returns the longest time for which a request may make no progress, if the policy sets any.
    pub(crate) fn longest_timeout(&self) -> Option<Duration> {
        self.stall.max(self.upstream_response)
    }

    /// Returns the response for a request that the upstream did not answer.
    pub(crate) fn error_response(
        &self,
        failure: &ForwardError,
        version: Version,
    ) -> Response<Bytes> {
        let mut response = failure.response(version);
        self.apply_error_page(&mut response);
        response
    }

    /// Whether `intercept-errors` lists a status.
    #[inline]
    pub(crate) fn intercepts(&self, status: StatusCode) -> bool {
        ErrorStatus::is_listed(&self.intercepted, status)
    }

    /// Returns the error page that replaces an upstream's response. It keeps the headers that
    /// belong to the status or the session, and those that let another origin read it.
    #[cold]
    pub(crate) fn intercept<B>(&self, upstream: &Response<B>) -> Response<Bytes> {
        let failure = ForwardError::UpstreamStatus(upstream.status());
        let mut response = self.error_response(&failure, upstream.version());
        for name in [
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            ACCESS_CONTROL_ALLOW_ORIGIN,
            ACCESS_CONTROL_EXPOSE_HEADERS,
            ALLOW,
            CONTENT_RANGE,
            RETRY_AFTER,
            SET_COOKIE,
            STRICT_TRANSPORT_SECURITY,
            WWW_AUTHENTICATE,
        ] {
            for value in upstream.headers().get_all(&name) {
                response.headers_mut().append(&name, value.clone());
            }
        }
        response
    }

    /// Replaces the body of the proxy's own response by the error page for its status, if any.
    pub(crate) fn apply_error_page(&self, response: &mut Response<Bytes>) {
        if let Some(page) = self.error_pages.get(&response.status().as_u16()) {
            *response.body_mut() = page.clone();
            let html = HeaderValue::from_static("text/html; charset=utf-8");
            response.headers_mut().insert(CONTENT_TYPE, html);
        }
    }
}

/// Returns the error pages of a directory, and the directory itself, which changes when a page is
/// added or removed.
pub(crate) fn page_files(directory: &Path) -> Vec<PathBuf> {
    let listed = file_io::call(directory, |directory| {
        let paths = directory.read_dir()?.filter_map(Result::ok).map(|entry| entry.path());
        Ok(paths.filter(|path| status_of(path).is_some()).collect::<Vec<_>>())
    });
    listed.into_iter().flatten().chain([directory.to_owned()]).collect()
}

/// Loads the error pages of a site or route.
///
/// # Errors
///
/// If they can't be read, or the directory has none.
pub(crate) fn error_pages(
    site: &SiteSettings,
    files: &FileLoader<'_>,
) -> Result<ErrorPages, ErrorPageError> {
    let Some(directory) = &site.error_pages else { return Ok(Arc::default()) };
    let failed =
        |error: io::Error| ErrorPageError { path: directory.clone(), reason: error.to_string() };
    let loaded = files.load(
        Role::Other,
        directory,
        |directory| Ok(read_pages(directory)),
        |pages| pages.map_err(failed)?.map(Arc::new),
    );
    loaded.map_err(Arc::unwrap_or_clone)
}

/// Returns the status that the page is for, which is its file name.
fn status_of(page: &Path) -> Option<StatusCode> {
    let digits = page.file_name()?.to_str()?.strip_suffix(".html")?;
    let status = digits.parse::<StatusCode>().ok()?;
    (status.is_client_error() || status.is_server_error()).then_some(status)
}

/// Reads error pages such as `502.html` from a directory.
fn read_pages(directory: &Path) -> Result<HashMap<u16, Bytes>, ErrorPageError> {
    let failed = |path: &Path, reason: String| ErrorPageError { path: path.to_owned(), reason };
    let unreadable = |error: io::Error| failed(directory, error.to_string());
    let mut pages = HashMap::new();
    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let Some(status) = status_of(&path) else { continue };
        let page = keycore_files::read(&path, MAX_ERROR_PAGE_SIZE).map_err(|error| match error
            .kind()
        {
            io::ErrorKind::FileTooLarge => failed(
                &path,
                format!("an error page may be at most {} KiB", MAX_ERROR_PAGE_SIZE / 1024),
            ),
            _ => failed(&path, error.to_string()),
        })?;
        pages.insert(status.as_u16(), page.into());
    }
    if pages.is_empty() {
        return Err(failed(directory, "it contains no page named like 502.html".to_owned()));
    }
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site() -> SiteSettings {
        SiteSettings::new(
            vec!["a.example".parse().unwrap()],
            vec!["/c".into()],
            "http://b".parse().unwrap(),
        )
    }

    #[test]
    fn headers_are_removed_and_set() {
        let settings = SiteSettings {
            add_headers: vec![
                "X-A: 1".parse().unwrap(),
                "x-a: 2".parse().unwrap(),
                "B: 3".parse().unwrap(),
            ],
            remove_headers: vec!["Server".parse().unwrap()],
            hsts: Some("max-age=5".parse().unwrap()),
            ..site()
        };
        let policy = HttpPolicy::from_settings(&settings).unwrap();
        let mut headers = http::HeaderMap::new();
        for (name, value) in
            [("x-a", "old"), ("server", "s"), ("strict-transport-security", "max-age=0")]
        {
            headers.insert(name, value.parse().unwrap());
        }
        let mut response = Response::new(());
        *response.headers_mut() = headers;
        policy.rewrite_response(&mut response, &ExpandedValues::default());
        let headers = response.headers();
        let all: Vec<_> = headers.get_all("x-a").iter().collect();
        assert_eq!(all, ["1", "2"]);
        assert_eq!(
            (headers["b"].to_str().unwrap(), &headers["strict-transport-security"]),
            ("3", &HeaderValue::from_static("max-age=5"))
        );
        assert!(!headers.contains_key("server"));
    }

    #[test]
    fn a_long_stall_timeout_raises_the_other_timeouts() {
        let global = Timeouts::default();
        let timeouts = |settings| {
            let policy = HttpPolicy::from_settings(&settings).unwrap();
            (policy.response_timeout(&global), policy.tunnel_idle_timeout(&global))
        };
        let [second, hour] = [1, 3600].map(Duration::from_secs);
        assert_eq!(timeouts(SiteSettings { stall: Some(second), ..site() }), (None, global.idle));
        let long_stall = SiteSettings { stall: Some(hour), ..site() };
        assert_eq!(timeouts(long_stall.clone()), (Some(hour), hour));
        let explicit = SiteSettings {
            upstream_response: Some(second),
            tunnel_idle: Some(second),
            ..long_stall
        };
        assert_eq!(timeouts(explicit), (Some(second), second));
    }

    #[test]
    fn error_pages_are_read_once_and_must_be_there() {
        let directory = tempfile::tempdir().unwrap();
        let settings = SiteSettings { error_pages: Some(directory.path().to_owned()), ..site() };
        let error = HttpPolicy::from_settings(&settings).err().unwrap().to_string();
        assert!(error.ends_with("like 502.html"), "{error}");
        std::fs::write(directory.path().join("405.html"), "<p>no").unwrap();
        std::fs::write(directory.path().join("200.html"), "never").unwrap();
        std::fs::write(directory.path().join("502.txt"), "never").unwrap();
        let policy = HttpPolicy::from_settings(&settings).unwrap();
        let page = policy.error_response(&ForwardError::MethodNotAllowed, Version::HTTP_11);
        assert_eq!((page.status().as_u16(), &page.body()[..]), (405, &b"<p>no"[..]));
        assert_eq!(page.headers()["content-type"], "text/html; charset=utf-8");
        let page = policy.error_response(&ForwardError::BodyTimeout, Version::HTTP_11);
        assert!(page.body().starts_with(b"408"));
        std::fs::write(directory.path().join("500.html"), vec![b'x'; 300_000]).unwrap();
        assert!(HttpPolicy::from_settings(&settings).is_err());
    }
}
