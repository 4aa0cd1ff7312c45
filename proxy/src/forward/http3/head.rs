//! Decodes HTTP/3 field sections into requests (RFC 9114, sections 4.2 and 4.3).

use bytes::Bytes;
use http::header::{HOST, TE};
use http::uri::{Authority, Parts, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version};

use super::error::Error;
use super::qpack;
use crate::forward::raw_target::{illegal_positions, percent_encode};
use crate::http::headers::{is_connection_specific, trim_values};

/// Decodes a request head of at most `max` bytes.
pub(super) fn request(section: &[u8], max: usize) -> Result<Request<()>, Error> {
    let mut method = None;
    let mut target = Parts::default();
    let mut fields = HeaderMap::new();
    qpack::decode(section, max, |name, value| match name {
        [b':', ..] if !fields.is_empty() => {
            Err(Error::Malformed("a pseudo-header follows a regular header"))
        }
        b":method" => set(&mut method, Method::from_bytes(value).ok()),
        b":scheme" => set(&mut target.scheme, Scheme::try_from(value).ok()),
        b":authority" => set(&mut target.authority, Authority::try_from(value).ok()),
        b":path" => set(&mut target.path_and_query, path(value)),
        _ => add(&mut fields, name, value),
    })?;
    trim_values(&mut fields);
    let method = method.ok_or(Error::Malformed("it has no method"))?;
    if target.authority.is_none() {
        let host = fields.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        target.authority = Some(host.ok_or(Error::Malformed("it has no host"))?);
    }
    if method != Method::CONNECT && target.scheme.is_none() {
        return Err(Error::Malformed("it has no scheme"));
    }
    let mut request = Request::new(());
    *request.uri_mut() = Uri::from_parts(target).map_err(|_| Error::Malformed("it has no path"))?;
    *request.method_mut() = method;
    *request.headers_mut() = fields;
    *request.version_mut() = Version::HTTP_3;
    Ok(request)
}

/// Reads the trailers of a request.
pub(super) fn trailers(section: &[u8], max: usize) -> Result<HeaderMap, Error> {
    let mut fields = HeaderMap::new();
    qpack::decode(section, max, |name, value| add(&mut fields, name, value))?;
    Ok(fields)
}

fn set<T>(field: &mut Option<T>, value: Option<T>) -> Result<(), Error> {
    let value = value.ok_or(Error::Malformed("a pseudo-header field is invalid"))?;
    field
        .replace(value)
        .map_or(Ok(()), |_| Err(Error::Malformed("a pseudo-header field is repeated")))
}

/// Parses a path, and percent-encodes illegal characters as for the other HTTP versions.
fn path(text: &[u8]) -> Option<PathAndQuery> {
    // `PathAndQuery` would silently drop a fragment.
    if (!text.starts_with(b"/") && text != b"*") || text.contains(&b'#') {
        return None;
    }
    PathAndQuery::from_maybe_shared(Bytes::from(percent_encode(
        text,
        illegal_positions(text, false, true),
    )))
    .ok()
}

fn add(fields: &mut HeaderMap, name: &[u8], value: &[u8]) -> Result<(), Error> {
    let name = HeaderName::from_lowercase(name).ok().filter(|_| !name.contains(&b'"'));
    let (Some(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) else {
        return Err(Error::Malformed("a header contains an invalid character"));
    };
    let accepts_trailers =
        || name == TE && value.as_bytes().trim_ascii().eq_ignore_ascii_case(b"trailers");
    if is_connection_specific(&name) && !accepts_trailers() {
        return Err(Error::Malformed("it has a header that is only allowed in HTTP/1"));
    }
    fields.try_append(name, value).map(drop).map_err(|_| Error::TooLarge)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::http2::hpack::write_integer;

    fn read(lines: &str) -> Result<Request<()>, Error> {
        let mut section = vec![0, 0];
        for (name, value) in lines.split('|').filter_map(|line| line.split_once('=')) {
            write_integer(0x20, 3, name.len(), &mut section);
            section.extend(name.bytes());
            write_integer(0, 7, value.len(), &mut section);
            section.extend(value.bytes());
        }
        request(&section, 8192)
    }

    const GET: &str = ":method=GET|:scheme=https|:authority=a.example";

    #[test]
    fn requests_are_read() {
        for (lines, uri) in [
            (format!("{GET}|:path=/a?b|te=trailers"), "https://a.example/a?b"),
            (format!("{GET}|:path=/<a>?\"b\""), "https://a.example/%3Ca%3E?%22b%22"),
            (":method=GET|:scheme=https|:path=/|host=b.example".to_owned(), "https://b.example/"),
            (":method=CONNECT|:authority=a.example:443".to_owned(), "a.example:443"),
        ] {
            assert_eq!(read(&lines).unwrap().uri(), uri);
        }
    }

    #[test]
    fn values_are_trimmed_and_te_ignores_case() {
        let request = read(&format!("{GET}|:path=/|te=Trailers|a= b c\t")).unwrap();
        assert_eq!(request.headers()["a"], "b c");
    }

    #[test]
    fn ambiguous_requests_are_malformed() {
        let suffixes = [
            "",
            ":path=",
            ":path=a",
            ":path=/e#x",
            ":path=/e?a#x",
            ":path=/a b",
            ":path=/a\r\nx: y",
            ":path=/|:path=/b",
            "a=b|:path=/",
            ":path=/|:status=200",
            ":path=/|:protocol=websocket",
            ":path=/|A=b",
            ":path=/|a b=c",
            ":path=/|a\"=c",
            ":path=/|=c",
            ":path=/|a=b\r\nc: d",
            ":path=/|a=b\0",
            ":path=/|a=b\r\n",
            ":path=/|transfer-encoding=chunked",
            ":path=/|connection=close",
            ":path=/|upgrade=websocket",
            ":path=/|te=gzip",
        ];
        let others = [
            ":scheme=https|:authority=a|:path=/",
            ":method=GET|:authority=a|:path=/",
            ":method=GET|:scheme=https|:path=/",
            ":method=GET /x|:scheme=https|:authority=a|:path=/",
        ];
        for lines in
            suffixes.map(|rest| format!("{GET}|{rest}")).into_iter().chain(others.map(Into::into))
        {
            assert!(matches!(read(&lines), Err(Error::Malformed(_))), "{lines:?}");
        }
    }
}
