//! Fuzzes the response parser against hyper's client.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::Builder;
use hyper::ext::ReasonPhrase;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, duplex};

use super::decode::Decoder;
use super::head::{Head, HeadReader};
use crate::fuzz_target::{MAX_INPUT_LEN, Target, complete, poll_until_stalled};
use crate::upstream::{BUFFER_SIZE, MAX_HEADERS};

/// The input is a response. If it starts with `HEAD `, the rest is the response to that method.
pub const UPSTREAM_RESPONSE: Target = Target {
    check,
    seeds: &[
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: keep-alive\r\n\r\nhello",
        b"HTTP/1.0 404 Missing\nContent-Length: 2, 2\nConnection: a, Keep-Alive\n\nnoextra",
        b"HTTP/1.1 103 Early\r\nLink: a\r\n\r\nHTTP/1.1 304\r\nConnection: close\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n\
          5 ;a=b\r\nhello\r\n0A\r\n0123456789\r\n0\r\nA: b\r\nC: d\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 500 \xe9\r\nSet-Cookie: a\r\nset-cookie:  b \r\n\r\nuntil the end",
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: a\r\n\r\n",
        b"HEAD HTTP/1.1 200 OK\r\nContent-Length: 18446744073709551615\r\n\r\n",
    ],
};

/// A complete response.
#[derive(Debug, PartialEq)]
struct Message {
    status: StatusCode,
    version: Version,
    reason: Option<ReasonPhrase>,
    headers: HeaderMap,
    body: Vec<u8>,
    trailers: Option<HeaderMap>,
}

enum Parsed {
    /// A response of this length, after which the connection may be kept.
    KeepAlive(Message, usize),
    Last(Message),
    /// Trailers with a bare LF, some of which hyper accepts.
    BareLineFeed,
}

impl Message {
    fn new(response: Response<()>, body: Vec<u8>, trailers: Option<HeaderMap>) -> Self {
        let (mut head, ()) = response.into_parts();
        // Only hyper removes a length beside a transfer coding.
        if head.headers.contains_key(TRANSFER_ENCODING) {
            head.headers.remove(CONTENT_LENGTH);
        }
        // Only hyper keeps a redundant `Connection: keep-alive`.
        let headers = (head.headers.iter())
            .filter(|(name, value)| **name != CONNECTION || **value != "keep-alive")
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        let reason = head.extensions.remove();
        Self { status: head.status, version: head.version, reason, headers, body, trailers }
    }
}

fn check(input: &[u8], size: usize) -> bool {
    let (method, bytes) = match input.strip_prefix(b"HEAD ") {
        Some(bytes) => (Method::HEAD, bytes),
        None => (Method::GET, input),
    };
    match parse(&method, bytes, size) {
        Some(Parsed::KeepAlive(message, length)) => {
            // hyper is ready for the next request only if its response ends at the same byte.
            assert_eq!(parse_with_hyper(method, &bytes[..length], false), Some((message, true)));
            true
        }
        Some(Parsed::Last(message)) => {
            assert_eq!(parse_with_hyper(method, bytes, true).map(|hyper| hyper.0), Some(message));
            true
        }
        Some(Parsed::BareLineFeed) => false,
        None => {
            assert_eq!(parse_with_hyper(method, bytes, true), None);
            false
        }
    }
}

/// Parses a response that arrives in reads of `size`. Returns `None` if it is invalid.
fn parse(method: &Method, bytes: &[u8], size: usize) -> Option<Parsed> {
    let mut reads = bytes.chunks(size);
    let mut reader = HeadReader::new(method);
    let (Head { response, mut decoder, is_keep_alive, .. }, mut buffer) = loop {
        if let Some(head) = reader.push(reads.next()?, &mut None, &mut Vec::new()).ok()? {
            break head;
        }
    };
    let is_keep_alive = is_keep_alive && decoder != Decoder::UntilClosed;
    let mut body = Vec::new();
    let mut trailers = None;
    while !decoder.is_complete() {
        let is_valid = match decoder.decode(&mut buffer) {
            Ok(Some(frame)) => {
                match frame.into_data() {
                    Ok(data) => body.extend_from_slice(&data),
                    Err(frame) => trailers = frame.into_trailers().ok(),
                }
                true
            }
            Ok(None) if decoder.is_complete() => true,
            Ok(None) => match reads.next() {
                Some(read) => {
                    buffer.extend_from_slice(read);
                    true
                }
                None => decoder.on_end_of_stream().is_ok(),
            },
            Err(_) => false,
        };
        if !is_valid {
            let mut lines = buffer.split_inclusive(|&byte| byte == b'\n');
            let is_bare = lines.any(|line| line.ends_with(b"\n") && !line.ends_with(b"\r\n"));
            return (is_bare && decoder == Decoder::Trailers).then_some(Parsed::BareLineFeed);
        }
    }
    let message = Message::new(response, body, trailers);
    let length = bytes.len() - buffer.len() - reads.map(<[u8]>::len).sum::<usize>();
    Some(if is_keep_alive { Parsed::KeepAlive(message, length) } else { Parsed::Last(message) })
}

/// Returns the response, and whether hyper would send another request on the connection.
fn parse_with_hyper(method: Method, bytes: &[u8], closes: bool) -> Option<(Message, bool)> {
    let (client, mut server) = duplex(MAX_INPUT_LEN);
    let mut builder = Builder::new();
    builder.max_headers(MAX_HEADERS).max_buf_size(BUFFER_SIZE);
    let handshake = complete(builder.handshake(TokioIo::new(client)));
    let (mut sender, connection) = handshake.expect("an HTTP/1 handshake does no I/O");
    let mut request = Request::new(Empty::<Bytes>::new());
    *request.method_mut() = method;
    let response = sender.send_request(request);
    let mut message = pin!(async {
        let (head, body) = response.await.ok()?.into_parts();
        let body = body.collect().await.ok()?;
        let trailers = body.trailers().cloned();
        Some(Message::new(Response::from_parts(head, ()), body.to_bytes().into(), trailers))
    });
    let mut connection = Some(connection);
    let mut poll_connection = |cx: &mut Context<'_>| {
        connection.take_if(|connection| Pin::new(connection).poll(cx).is_ready());
        Poll::<()>::Pending
    };
    // hyper rejects a response that arrives before it has sent the request.
    let _ = poll_until_stalled(&mut poll_connection);
    complete(server.write_all(bytes)).expect("hyper waits for the response");
    if closes {
        complete(server.shutdown()).expect("the stream is in memory");
    }
    let message = poll_until_stalled(|cx| {
        let _ = poll_connection(cx);
        message.as_mut().poll(cx)
    });
    let _ = poll_until_stalled(&mut poll_connection);
    let Poll::Ready(Some(message)) = message else { return None };
    Some((message, sender.is_ready()))
}
