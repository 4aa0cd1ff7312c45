//! Fuzzes request inspection: hyper behind the inspector must find the same requests as a strict
//! parser of RFC 9112, and lose none that it would serve without the inspector.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode;
use tokio::io::{AsyncWriteExt, duplex};

use super::inspect::Inspector;
use crate::forward::activity::Activity;
use crate::forward::metered::{Inspection, Metered};
use crate::fuzz_target::{MAX_INPUT_LEN, Target, complete, poll_until_stalled};

/// The input is a client's byte stream.
pub const HTTP1_REQUEST: Target = Target {
    check,
    seeds: &[
        b"GET /a?b=\"<c>\" HTTP/1.1\r\nHost: a\r\n\r\n\r\nHEAD /`\xe9\xc3\xa4 HTTP/1.1\r\n\r\n",
        b"POST / HTTP/1.1\r\nContent-Length:\t6 \r\n\r\nGET /\nOPTIONS * HTTP/1.1\r\n\r\n",
        b"PUT http://a/b HTTP/1.1\r\nTransfer-Encoding: Chunked\r\nExpect: 100-continue\r\n\r\n\
          05;a=\"b\"\r\nhello\r\n1 ;\r\n\n\r\n0\r\nA: b\r\n\r\nGET / HTTP/1.1\r\n\r\n",
        b"POST / HTTP/1.0\r\nConnection: keep-alive\r\ncontent-length: 1\r\n\r\nx\
          POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
    ],
};

#[derive(Debug, PartialEq)]
struct Message {
    method: Bytes,
    /// The decoded target, if it is in origin form.
    target: Option<Bytes>,
    body: Bytes,
}

fn check(bytes: &[u8], size: usize) -> bool {
    let served = serve(bytes, size, Inspection::Http1(Inspector::new(MAX_INPUT_LEN)));
    let mut inspector = Inspector::new(MAX_INPUT_LEN);
    let mut rest = bytes;
    for (count, message) in (1..).zip(&served) {
        let start = rest;
        assert_eq!(take_request(&mut rest).as_ref(), Some(message));
        // A connection hibernates only between requests, so the inspector must find their ends.
        assert_eq!(inspector.inspect(&start[..start.len() - rest.len()]), Ok(()));
        assert!(!inspector.is_within_request());
        assert_eq!(inspector.heads(), count);
    }
    if let Some(next) = take_request(&mut rest) {
        let uninspected = serve(bytes, MAX_INPUT_LEN, Inspection::Nothing);
        assert!(uninspected.len() <= served.len(), "a valid request is refused: {next:?}");
    }
    !served.is_empty()
}

/// Returns the complete requests that hyper finds.
fn serve(bytes: &[u8], size: usize, inspection: Inspection) -> Vec<Message> {
    let served = &RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let method = Bytes::copy_from_slice(head.method.as_str().as_bytes());
        let target = decoded_target(head.uri.to_string().as_bytes());
        served.borrow_mut().push(Message { method, target, body });
        Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
    });
    let (mut client, server) = duplex(usize::MAX);
    let io = TokioIo::new(Metered::new(Box::new(server), Arc::new(Activity::new()), inspection));
    let mut connection = pin!(Builder::new().serve_connection(io, service));
    for read in bytes.chunks(size) {
        complete(client.write_all(read)).expect("the connection is open");
        if poll_until_stalled(|cx| connection.as_mut().poll(cx)).is_ready() {
            break;
        }
    }
    served.take()
}

/// Parses a request if its framing is unambiguous. Other syntax is left to hyper.
fn take_request(rest: &mut &[u8]) -> Option<Message> {
    let line = std::iter::from_fn(|| take_line(rest)).find(|line| !line.is_empty())?;
    let words: Vec<_> = line.split(|&byte| byte == b' ').collect();
    let [method, target, version] = words[..] else { return None };
    let headers = take_headers(rest).filter(|_| !line.contains(&b'#'))?;
    let values = |name: &str| -> Vec<&[u8]> {
        let named = headers.iter().filter(|header| header.0.eq_ignore_ascii_case(name.as_bytes()));
        named.map(|header| header.1).collect()
    };
    let body = match (&values("content-length")[..], &values("transfer-encoding")[..]) {
        ([], []) => Vec::new(),
        ([length], []) => rest.split_off(..number(length, 10)?)?.to_vec(),
        ([], [coding]) if coding.eq_ignore_ascii_case(b"chunked") && version == b"HTTP/1.1" => {
            take_chunks(rest)?
        }
        _ => return None,
    };
    let method = Bytes::copy_from_slice(method);
    Some(Message { method, target: decoded_target(target), body: body.into() })
}

fn take_chunks(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let line = take_line(rest)?;
        let digits = match line.iter().position(|&byte| byte == b';') {
            Some(end) => line[..end].trim_ascii_end(),
            None => line,
        };
        if digits.len() > 16 || line.iter().any(|&byte| byte != b'\t' && byte.is_ascii_control()) {
            return None;
        }
        match number(digits, 16)? {
            0 => return take_headers(rest).map(|_| body),
            size => body.extend_from_slice(rest.split_off(..size)?),
        }
        take_line(rest).filter(|line| line.is_empty())?;
    }
}

fn take_headers<'a>(rest: &mut &'a [u8]) -> Option<Vec<(&'a [u8], &'a [u8])>> {
    let mut headers = Vec::new();
    loop {
        let line = take_line(rest)?;
        if line.is_empty() {
            return Some(headers);
        }
        let (name, value) = line.split_at(line.iter().position(|&byte| byte == b':')?);
        if name.is_empty() || !name.iter().all(u8::is_ascii_graphic) {
            return None;
        }
        headers.push((name, value[1..].trim_ascii()));
    }
}

/// Takes a line that ends with CR LF, and has no other CR.
fn take_line<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = memchr::memchr(b'\n', rest)? + 1;
    let line = rest.split_off(..length)?;
    line.strip_suffix(b"\r\n").filter(|line| !line.contains(&b'\r'))
}

fn number(digits: &[u8], radix: u32) -> Option<usize> {
    let digits = str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?;
    usize::from_str_radix(digits, radix).ok()
}

fn decoded_target(target: &[u8]) -> Option<Bytes> {
    target.starts_with(b"/").then(|| percent_decode(target).collect())
}
