//! A site's rules for rewriting requests and responses.

mod variables;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, STRICT_TRANSPORT_SECURITY};
use http::{Response, StatusCode, Version};

use crate::config::{AddedField, RemovedField, SiteSettings, UpgradeProtocol};
use crate::http::compression::Compression;
use crate::http::respond::ForwardError;

pub(crate) use variables::RequestInfo;
use variables::Value;

/// The largest error page in bytes. All error pages are held in memory.
const MAX_PAGE_SIZE: usize = 256 * 1024;

/// A site's rules for HTTP.
#[derive(Default)]
pub struct HttpPolicy {
    request: HeaderRules<Value>,
    response: HeaderRules<HeaderValue>,
    error_pages: HashMap<u16, Bytes>,
    pub(crate) compression: Compression,
    pub(crate) addresses: AddressRules,
    /// How long a request's or response's body may make no progress; `timeouts.stall` if absent.
    pub(crate) stall: Option<Duration>,
    /// Protocols that clients may switch to, besides WebSockets.
    pub(crate) upgrades: Vec<UpgradeProtocol>,
}

/// Which addresses a site rewrites.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AddressRules {
    /// Whether `Location` is rewritten in responses.
    pub(crate) rewrites_location: bool,
    /// Whether `Destination` is rewritten in requests of WebDAV.
    pub(crate) rewrites_destination: bool,
}

impl Default for AddressRules {
    fn default() -> Self {
        Self { rewrites_location: true, rewrites_destination: false }
    }
}

/// Headers to remove, followed by headers to set.
struct HeaderRules<V> {
    removed: Vec<HeaderName>,
    /// Each name occurs once, with all its values.
    added: Vec<(HeaderName, Vec<V>)>,
}

impl<V> Default for HeaderRules<V> {
    fn default() -> Self {
        Self { removed: Vec::new(), added: Vec::new() }
    }
}

/// An error page that can't be served.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", .path.display())]
pub struct ErrorPageError {
    path: PathBuf,
    reason: String,
}

impl HttpPolicy {
    /// Returns the rules of a site. Reads its error pages.
    ///
    /// # Errors
    ///
    /// If the error pages can't be read, or the directory has none.
    pub(crate) fn from_settings(site: &SiteSettings) -> Result<Self, ErrorPageError> {
        let mut response =
            HeaderRules::new(&site.remove_headers, &site.add_headers, HeaderValue::clone);
        if let Some(hsts) = &site.hsts {
            response.added.push((STRICT_TRANSPORT_SECURITY, vec![hsts.0.clone()]));
        }
        Ok(Self {
            request: HeaderRules::new(
                &site.remove_request_headers,
                &site.add_request_headers,
                Value::parse,
            ),
            response,
            addresses: AddressRules {
                rewrites_location: site.rewrite_location,
                rewrites_destination: site.rewrite_destination,
            },
            compression: Compression {
                codings: site.compress.clone(),
                min_size: site.compress_min_size,
            },
            stall: site.stall,
            upgrades: site.upgrades.clone(),
            error_pages: site
                .error_pages
                .as_deref()
                .map_or_else(|| Ok(HashMap::new()), read_pages)?,
        })
    }

    /// Changes the headers of a request that is otherwise ready for the upstream.
    pub(crate) fn rewrite_request(&self, headers: &mut HeaderMap, info: RequestInfo<'_>) {
        self.request.apply(headers, |value| value.for_request(info));
    }

    /// Changes the headers of a response that is otherwise ready for the client, whether it comes
    /// from the upstream or from this proxy.
    pub(crate) fn rewrite_response(&self, headers: &mut HeaderMap) {
        self.response.apply(headers, |value| Some(value.clone()));
    }

    /// Returns the response for a request that the upstream did not answer.
    pub(crate) fn failure(&self, failure: &ForwardError, version: Version) -> Response<Bytes> {
        let mut response = failure.response(version);
        if let Some(page) = self.error_pages.get(&response.status().as_u16()) {
            *response.body_mut() = page.clone();
            let html = HeaderValue::from_static("text/html; charset=utf-8");
            response.headers_mut().insert(CONTENT_TYPE, html);
        }
        response
    }
}

impl<V> HeaderRules<V> {
    fn new(
        removed: &[RemovedField],
        added: &[AddedField],
        convert: impl Fn(&HeaderValue) -> V,
    ) -> Self {
        let mut by_name: Vec<(HeaderName, Vec<V>)> = Vec::new();
        for AddedField { name, value } in added {
            match by_name.iter_mut().find(|(known, _)| known == name) {
                Some((_, values)) => values.push(convert(value)),
                None => by_name.push((name.clone(), vec![convert(value)])),
            }
        }
        Self { removed: removed.iter().map(|field| field.0.clone()).collect(), added: by_name }
    }

    fn apply(&self, headers: &mut HeaderMap, value_of: impl Fn(&V) -> Option<HeaderValue>) {
        for name in &self.removed {
            remove(headers, name);
        }
        for (name, values) in &self.added {
            remove(headers, name);
            for value in values.iter().filter_map(&value_of) {
                headers.append(name, value);
            }
        }
    }
}

/// Removes a header in every spelling. CGI and similar interfaces treat `_` and `-` alike.
fn remove(headers: &mut HeaderMap, name: &HeaderName) {
    let is_same_name = |other: &HeaderName| {
        let other = other.as_str();
        let name = name.as_str();
        let same = |(a, b): (u8, u8)| a == b || matches!((a, b), (b'-' | b'_', b'-' | b'_'));
        other.len() == name.len() && other.bytes().zip(name.bytes()).all(same)
    };
    let spellings: Vec<HeaderName> =
        headers.keys().filter(|other| is_same_name(other)).cloned().collect();
    for other in spellings {
        headers.remove(other);
    }
}

/// Returns the error pages of a directory, and the directory itself, which changes when a page is
/// added or removed.
pub(crate) fn page_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().filter_map(Result::ok);
    let pages = entries.map(|entry| entry.path()).filter(|path| status_of(path).is_some());
    pages.chain([directory.to_owned()]).collect()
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
        let page =
            keycore_files::read(&path, MAX_PAGE_SIZE).map_err(|error| match error.kind() {
                io::ErrorKind::FileTooLarge => failed(
                    &path,
                    format!("an error page may be at most {} KiB", MAX_PAGE_SIZE / 1024),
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
        let mut headers = HeaderMap::new();
        for (name, value) in
            [("x-a", "old"), ("server", "s"), ("strict-transport-security", "max-age=0")]
        {
            headers.insert(name, value.parse().unwrap());
        }
        policy.rewrite_response(&mut headers);
        let all: Vec<_> = headers.get_all("x-a").iter().collect();
        assert_eq!(all, ["1", "2"]);
        assert_eq!(
            (headers["b"].to_str().unwrap(), &headers["strict-transport-security"]),
            ("3", &HeaderValue::from_static("max-age=5"))
        );
        assert!(!headers.contains_key("server"));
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
        let page = policy.failure(&ForwardError::MethodNotAllowed, Version::HTTP_11);
        assert_eq!((page.status().as_u16(), &page.body()[..]), (405, &b"<p>no"[..]));
        assert_eq!(page.headers()["content-type"], "text/html; charset=utf-8");
        let page = policy.failure(&ForwardError::BodyTimeout, Version::HTTP_11);
        assert!(page.body().starts_with(b"408"));
        std::fs::write(directory.path().join("500.html"), vec![b'x'; 300_000]).unwrap();
        assert!(HttpPolicy::from_settings(&settings).is_err());
    }
}
