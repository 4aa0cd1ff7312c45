//! Builds the response for a file, with preconditions and ranges (RFC 9110, sections 13 and 14).

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{
    ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderName,
    IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, LAST_MODIFIED,
    RANGE, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_range_header::{RangeUnsatisfiableError, parse_range_header};

use super::body::{FileBody, FileStream};
use super::lookup::{Content, Representation};
use crate::http::policy::HttpPolicy;

/// The part of a file that a request asks for.
enum Requested {
    All,
    Part(Range<u64>),
    Unsatisfiable,
}

/// Returns the response to a GET or HEAD request. `varies` is whether `Accept-Encoding` could have
/// selected another file.
pub(super) fn for_file(
    file: &Representation,
    content_type: &HeaderValue,
    request: &Parts,
    policy: &HttpPolicy,
    varies: bool,
) -> Response<FileBody> {
    if fails_precondition(file, &request.headers) {
        return error(StatusCode::PRECONDITION_FAILED, policy);
    }
    let mut response = Response::new(FileBody::Complete(Bytes::new()));
    let headers = response.headers_mut();
    headers.reserve(8);
    headers.insert(ETAG, file.etag.clone());
    if let Some(last_modified) = &file.last_modified {
        headers.insert(LAST_MODIFIED, last_modified.clone());
    }
    if varies {
        headers.insert(VARY, const { HeaderValue::from_static("accept-encoding") });
    }
    if is_not_modified(file, &request.headers) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return response;
    }
    headers.insert(CONTENT_TYPE, content_type.clone());
    headers.insert(ACCEPT_RANGES, const { HeaderValue::from_static("bytes") });
    if let Some(coding) = file.coding {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding.name()));
    }
    let length = file.version.length;
    let range = match requested(file, request) {
        Requested::All => {
            headers.insert(CONTENT_LENGTH, file.content_length.clone());
            0..length
        }
        Requested::Part(range) => {
            headers.insert(CONTENT_LENGTH, (range.end - range.start).into());
            set_content_range(headers, &format!("{}-{}", range.start, range.end - 1), length);
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            range
        }
        Requested::Unsatisfiable => {
            let mut response = error(StatusCode::RANGE_NOT_SATISFIABLE, policy);
            set_content_range(response.headers_mut(), "*", length);
            return response;
        }
    };
    if request.method != Method::HEAD {
        *response.body_mut() = match &file.content {
            Content::Small(bytes) => {
                FileBody::Complete(bytes.slice(range.start as usize..range.end as usize))
            }
            Content::Large(open) => {
                let stream = FileStream::new(Arc::clone(open), range, file.path.clone());
                FileBody::Stream(Box::new(stream))
            }
        };
    }
    response
}

/// Returns an error response, with the site's error page if it has one.
pub(super) fn error(status: StatusCode, policy: &HttpPolicy) -> Response<FileBody> {
    let mut response = Response::new(Bytes::from(format!("{status}\n")));
    *response.status_mut() = status;
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, text);
    policy.apply_error_page(&mut response);
    response.map(FileBody::Complete)
}

fn fails_precondition(file: &Representation, request: &HeaderMap) -> bool {
    if request.contains_key(IF_MATCH) {
        return !tags(request, IF_MATCH).any(|tag| tag == b"*" || tag == file.etag.as_bytes());
    }
    request
        .get(IF_UNMODIFIED_SINCE)
        .and_then(|date| compare(file, date))
        .is_some_and(Ordering::is_gt)
}

fn is_not_modified(file: &Representation, request: &HeaderMap) -> bool {
    if request.contains_key(IF_NONE_MATCH) {
        return tags(request, IF_NONE_MATCH).any(|tag| {
            tag == b"*" || tag.strip_prefix(b"W/").unwrap_or(tag) == file.etag.as_bytes()
        });
    }
    request.get(IF_MODIFIED_SINCE).and_then(|date| compare(file, date)).is_some_and(Ordering::is_le)
}

/// Evaluates `Range` and `If-Range`. A request for several ranges or an invalid one gets the whole
/// file, as RFC 9110 allows.
fn requested(file: &Representation, request: &Parts) -> Requested {
    let is_current = |validator: &HeaderValue| {
        *validator == file.etag || compare(file, validator) == Some(Ordering::Equal)
    };
    let header = request.headers.get(RANGE).filter(|_| {
        request.method == Method::GET && request.headers.get(IF_RANGE).is_none_or(is_current)
    });
    let Some(text) = header.and_then(|value| value.to_str().ok()) else { return Requested::All };
    let ranges = parse_range_header(text).and_then(|ranges| ranges.validate(file.version.length));
    match ranges.as_deref() {
        Ok([range]) => Requested::Part(*range.start()..range.end() + 1),
        // Players ask for `bytes=0-` without knowing that a file is empty.
        Err(RangeUnsatisfiableError::Unsatisfiable) if file.version.length > 0 => {
            Requested::Unsatisfiable
        }
        _ => Requested::All,
    }
}

fn set_content_range(headers: &mut HeaderMap, range: &str, length: u64) {
    // This can't fail: the text is ASCII.
    if let Ok(value) = HeaderValue::try_from(format!("bytes {range}/{length}")) {
        headers.insert(CONTENT_RANGE, value);
    }
}

/// Returns the entity tags in a header. A tag with a comma is split, but it is none of ours.
fn tags(request: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = request.get_all(name).into_iter();
    values.flat_map(|value| value.as_bytes().split(|&byte| byte == b',')).map(<[u8]>::trim_ascii)
}

/// Compares a file's modification time with a date. `None` if either is unknown.
fn compare(file: &Representation, date: &HeaderValue) -> Option<Ordering> {
    Some(file.modified?.cmp(&httpdate::parse_http_date(date.to_str().ok()?).ok()?))
}
