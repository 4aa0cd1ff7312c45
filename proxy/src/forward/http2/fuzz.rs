//! Fuzzes the frame scanners and HPACK: path replacement and hibernation must not change what h2
//! makes of a connection, and each request must keep the path that the client sent.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::RecvStream;
use h2::server::{Builder, Connection};
use http::{HeaderMap, Method, Response, Uri};
use percent_encoding::percent_decode;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::flood::FloodGuard;
use super::frames::{self, ACK, FrameScanner, write_frame};
use super::hpack::Reader;
use super::inspect::{Http2Inspector, Received};
use super::raw_paths::RawPaths;
use super::shared_io::SharedIo;
use super::{builder, replay};
use crate::config::Limits;
use crate::forward::activity::Activity;
use crate::forward::metered::{Inspection, Metered};
use crate::fuzz_target::{MAX_INPUT_LEN, Target, complete, poll_until_stalled};

/// The input is the frames after the first `SETTINGS`, separated by `~`. Each has a byte for its
/// type, flags and stream, and then its payload. Its length is implied, so that mutations keep the
/// framing intact. `~=` is followed by raw bytes, and at `~~` the connection is idle.
pub const HTTP2: Target = Target {
    check,
    seeds: &[
        // Dynamic table entries, which are used again after hibernation.
        b"\x01\x05\x01\x82\x87\x44\x0a/?key=\"ab\"\x41\x01a\x40\x01x\x86\xa8\xeb\x10\x64\x9c\xbf~~\
          \x01\x05\x03\x82\x87\xc0\xbf\xbe~~\x01\x05\x05\x83\x87\x04\x04/\xe9<b\xbf",
        // A Huffman-coded name and path, padding and a priority.
        b"\x01\x2d\x01\x02\0\0\0\0\x10\x82\x87\x40\x84\xb9\x58\xd3\x3f\x84\x63\xf9\xff\xbf\
          \x01\x01a\0\0~\x01\x05\x03\x82\x87\xbe\x01\x01a",
        // A path that continues in another frame, a body and trailers.
        b"\x01\x08\x01\x02\x83\x87\x04\x05/abxx~\x09\x04\x01cd\x41\x01a~\0\0\x01body~\
          \x01\x05\x01\x40\x01t\x01u~~\x01\x05\x03\x3f\xe1\x1f\x82\x87\x84\xbf\xbe",
        // Settings, and responses that exhaust the flow control window.
        b"\x04\0\0\0\x01\0\0\x01\0\0\x04\0\x01\0\0~\x01\x05\x01\x82\x87\x84\x41\x01a~~\
          \x08\0\0\0\0\x10\0~\x01\x05\x03\x82\x87\x85\xbe~~\x01\x05\x05\x82\x87\x84\xbe~\
          \x03\0\x05\0\0\0\x08~=\0\0\x08\x06\0\0\0\0\0pingpong",
        // Paths that are too short for a placeholder with a prefix.
        b"\x01\x05\x01\x82\x87\x44\x02/<\x01\x01a~\x01\x05\x03\x82\x87\x44\x02/>\x01\x01a~\
          \x01\x05\x05\x82\x87\x04\x02/a\x01\x01a~\x01\x05\x07\x82\x87\xbf\x01\x01a",
    ],
};

/// The body of each response. Three exceed the initial flow control window.
static BODY: [u8; 25_000] = [0; 25_000];

/// An h2 server that answers each request at once.
struct Server {
    builder: Builder,
    client: DuplexStream,
    io: SharedIo,
    /// `None` once it is closed.
    connection: Option<Connection<SharedIo, Bytes>>,
    paths: RawPaths,
    requests: BTreeMap<u32, (Method, Uri, HeaderMap)>,
    bodies: Vec<RecvStream>,
    output: FrameScanner,
    sent_data: u32,
    /// Whether it has reset a stream or the connection.
    has_refused: bool,
}

fn check(input: &[u8], size: usize) -> bool {
    let mut wire = frames::PREFACE.to_vec();
    write_frame(frames::SETTINGS, 0, 0, &[], &mut wire);
    write_frame(frames::SETTINGS, ACK, 0, &[], &mut wire);
    let mut inspector = Http2Inspector::new(FloodGuard::new(100));
    let mut proxy = Server::new(&wire);
    let mut plain = Server::new(&wire);
    assert_eq!(inspector.received(&wire, 0, || &proxy.paths), Received::Unchanged);
    // For each frame up to the first that plain h2 refuses: the number of requests, and the length
    // of the response data, of both servers.
    let mut progress = Vec::new();
    'frames: for part in input.split(|&byte| byte == b'~') {
        let start = wire.len();
        match part {
            [] => proxy.hibernate(),
            [b'=', raw @ ..] => wire.extend_from_slice(raw),
            &[kind, flags, stream, ref payload @ ..] => {
                write_frame(kind, flags, stream.into(), payload, &mut wire);
            }
            _ => {}
        }
        for read in wire[start..].chunks(size) {
            let sent = match inspector.received(read, 0, || &proxy.paths) {
                Received::Unchanged => proxy.receive(read),
                Received::Changed(changed) => proxy.receive(&changed),
                Received::Flood(_) => break 'frames,
            };
            inspector.sent(&sent, drop);
        }
        if !plain.has_refused {
            plain.receive(&wire[start..]);
        }
        if !plain.has_refused {
            progress.push([&proxy, &plain].map(|server| (server.requests.len(), server.sent_data)));
        }
    }

    let Some(paths) = paths_of(&wire) else { return false };
    for (stream, (method, uri, headers)) in &proxy.requests {
        let Some(path) = paths.get(stream).expect("h2 accepts only valid header blocks") else {
            continue;
        };
        // h2 drops a fragment. A client that hides a path from the inspector can request a
        // placeholder, which only reveals another path of its own connection.
        let text = path.text.split(|&byte| byte == b'#').next().unwrap_or_default();
        if text.starts_with(b"/") && (path.is_visible || !path.resembles_placeholder()) {
            let served = uri.path_and_query().map_or("", |path| path.as_str());
            assert_eq!(decoded(served.as_bytes()), decoded(text), "stream {stream}");
        }
        if let Some(expected) = plain.requests.get(stream) {
            assert_eq!((method, headers), (&expected.0, &expected.2));
            assert_eq!(uri.authority(), expected.1.authority());
        }
    }
    // The proxy refuses some paths that resemble placeholders.
    if !paths.values().flatten().any(Path::resembles_placeholder) {
        assert!(progress.iter().all(|[proxy, plain]| proxy == plain), "{progress:?}");
    }
    !proxy.requests.is_empty() && !proxy.has_refused
}

impl Server {
    fn new(preface: &[u8]) -> Self {
        let (mut client, server) = duplex(usize::MAX);
        let io = Metered::new(Box::new(server), Arc::new(Activity::new()), Inspection::Nothing);
        let io = SharedIo::new(io);
        let builder = builder(&Limits::default());
        complete(client.write_all(preface)).expect("the connection is open");
        let connection = complete(builder.handshake(io.clone())).expect("the preface is valid");
        let mut server = Self {
            builder,
            client,
            io,
            connection: Some(connection),
            paths: RawPaths::default(),
            requests: BTreeMap::new(),
            bodies: Vec::new(),
            output: FrameScanner::for_server(),
            sent_data: 0,
            has_refused: false,
        };
        server.receive(&[]);
        server
    }

    /// Processes bytes from the client, and returns the bytes that are sent to it.
    fn receive(&mut self, bytes: &[u8]) -> Vec<u8> {
        if self.connection.is_none() {
            return Vec::new();
        }
        complete(self.client.write_all(bytes)).expect("the connection is open");
        if poll_until_stalled(|cx| self.poll(cx)).is_ready() {
            self.connection = None;
            self.has_refused = true;
        }
        let _ = self.io.send_frames(&mut Context::from_waker(std::task::Waker::noop()));
        let mut sent = Vec::new();
        let _ = poll_until_stalled(|cx| pin!(self.client.read_to_end(&mut sent)).poll(cx));
        self.output.scan_payloads(&sent, |head, _, is_last| match head.kind {
            frames::DATA if is_last => self.sent_data += head.length,
            frames::RST_STREAM | frames::GOAWAY => self.has_refused = true,
            _ => {}
        });
        sent
    }

    /// Serves requests until the connection is closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(connection) = &mut self.connection else { return Poll::Ready(()) };
        while let Poll::Ready(accepted) = connection.poll_accept(cx) {
            let Some(Ok((request, mut reply))) = accepted else { return Poll::Ready(()) };
            let (head, body) = request.into_parts();
            let uri = self.paths.restore(&head.uri).unwrap_or(head.uri);
            self.requests.insert(reply.stream_id().as_u32(), (head.method, uri, head.headers));
            self.bodies.push(body);
            if let Ok(mut stream) = reply.send_response(Response::new(()), false) {
                let _ = stream.send_data(Bytes::from_static(&BODY), true);
            }
        }
        self.bodies.retain_mut(|body| {
            loop {
                match body.poll_data(cx) {
                    Poll::Ready(Some(Ok(_))) => {}
                    polled => break polled.is_pending(),
                }
            }
        });
        if self.io.receiver().poll_join().is_ready() {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn hibernate(&mut self) {
        let is_idle = self.connection.as_ref().is_some_and(|connection| !connection.has_streams());
        if is_idle && self.io.prepare_hibernation() {
            self.connection = None;
            self.connection = replay::resume(&self.builder, &self.io);
            assert!(self.connection.is_some(), "the connection can't be resumed");
        }
    }
}

/// The value of a `:path`.
#[derive(Clone)]
struct Path {
    text: Vec<u8>,
    /// Whether it was sent as usual: early in a single frame, and without a dynamic name.
    is_visible: bool,
}

impl Path {
    fn resembles_placeholder(&self) -> bool {
        matches!(self.text[..], [b'/', b'|' | b'^' | b'\\', ..] | [b'/', 0xc2, 0x80, ..])
    }
}

/// Returns the path of each stream, up to the first malformed header block. Returns `None` if there
/// is a `PUSH_PROMISE`, which only servers may send.
fn paths_of(wire: &[u8]) -> Option<BTreeMap<u32, Option<Path>>> {
    let mut paths = BTreeMap::new();
    let mut table = Vec::new();
    let mut block = Vec::new();
    let mut has_promise = false;
    let _ = FrameScanner::for_client().scan(wire, |_, head, payload| {
        has_promise |= head.kind == frames::PUSH_PROMISE;
        if head.kind == frames::HEADERS {
            // h2 expects no continuation of a fragment that it has refused.
            decode(&std::mem::take(&mut block), false, &mut table).ok_or(())?;
        }
        if matches!(head.kind, frames::HEADERS | frames::CONTINUATION) {
            block.extend_from_slice(head.block_fragment(payload).ok_or(())?);
            if head.ends_headers() {
                let block = std::mem::take(&mut block);
                let path = decode(&block, head.kind == frames::HEADERS, &mut table).ok_or(())?;
                paths.entry(head.stream).or_insert(path);
            }
        }
        Ok::<_, ()>(())
    });
    (!has_promise).then_some(paths)
}

/// Decodes a header block (RFC 7541, section 6), and returns its path. `table` has an element for
/// each dynamic entry. Nothing is evicted, because indexes start at the newest entry. `is_visible`
/// is whether the block is in a single frame.
fn decode(
    block: &[u8],
    mut is_visible: bool,
    table: &mut Vec<Option<Path>>,
) -> Option<Option<Path>> {
    let mut rest = Reader::new(block);
    let mut found = None;
    for position in 0..MAX_INPUT_LEN {
        let prefix = match rest.peek() {
            None => break,
            Some(0x80..) => 7,
            Some(0x40..) => 6,
            Some(0x20..) => 5,
            Some(_) => 4,
        };
        let index = rest.integer(prefix)?;
        let path = |text: &[u8]| Path {
            text: text.to_vec(),
            is_visible: is_visible && position < 8 && index < 62,
        };
        let mut field = match index {
            _ if prefix == 5 => continue,
            0 => (*rest.text(7)? == *b":path").then(|| path(b"")),
            4 => Some(path(b"/")),
            5 => Some(path(b"/index.html")),
            62.. => table.iter().rev().nth(index - 62)?.clone(),
            _ => None,
        };
        if prefix != 7 {
            let value = rest.text(7)?;
            field = field.map(|_| path(&value));
        }
        if prefix == 6 {
            table.push(field.clone());
        }
        is_visible &= field.is_none() && !(8..62).contains(&index);
        found = found.or(field);
    }
    Some(found)
}

fn decoded(path: &[u8]) -> Bytes {
    percent_decode(path).collect()
}

/// Each input makes h2 reset a stream without a complete header block, and continues with a request
/// that uses the dynamic table.
#[test]
fn refused_header_blocks_do_not_change_later_requests() {
    for refused in [
        &b"\x01\x25\x03\0\0\0\x03\x10\x82\x87\x44\x02/b\x01\x01a"[..],
        b"\x01\x01\x03\x82\x82\x44\x02/b",
        b"\x05\x04\x03\0\0\0\x02\x82\x82\x44\x02/b",
    ] {
        let first = b"\x01\x05\x01\x82\x87\x44\x02/a\x01\x01a~";
        let input = [first, refused, b"~~\x01\x05\x05\x82\x87\xbe\x01\x01a"].concat();
        assert!(!HTTP2.accepts(&input, 0), "{}", refused.escape_ascii());
    }
}
