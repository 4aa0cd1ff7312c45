//! Fuzzes the frame reader, QPACK and the unidirectional streams.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Request;

use super::control::{self, CONTROL, DECODER, ENCODER, MAX_SETTINGS_LEN};
use super::error::Error;
use super::frames::{self, Reader, Source, decode_varints};
use super::{head, qpack};
use crate::forward::http2::hpack::{self, write_integer, write_string};
use crate::fuzz_target::{MAX_INPUT_LEN, Target, complete};
use crate::quic::StreamError;

/// The input is read as a request stream, as a field section and as a unidirectional stream.
pub const HTTP3: Target = Target {
    check,
    seeds: &[
        b"\x01\x08\0\0\xd4\xd7\xc1\x50\x01a\x21\x02xx\0\x40\x04body\0\0\x01\x06\0\0\x21a\x01b",
        b"\0\0\xd1\xd7\x50\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff\x51\x08/<a>?\"b\"\
          \x2e\xa8\xeb\x10\x64\x9c\xbf\x03 x\t\x22te\x08trailers\xdd\x5f\x50\x01u",
        b"\0\x7f\x01\x27\0:method\x03PUT\xd6\x71\x02/\xe9\x24host\x05a:443\x55\x03a=b\x54\x010",
        b"\0\0\xcf\x50\x05a:443",
        b"\0\x04\x05\x06\x44\0\x21\0\x0d\x01\x02\x21\x01x\x07\x02\x40\x08\x0d\x01\x03\x07\x01\x04",
        b"\x02\x20\x20",
        b"\x03\x44\x7f\x81\x80\x01\x40",
    ],
};

/// The limit for a decoded field section.
const MAX_SECTION_SIZE: usize = 1000;

/// A stream that is not ready before each read.
struct Reads {
    reads: VecDeque<Bytes>,
    is_ready: bool,
}

impl Source for Reads {
    fn poll_read(&mut self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.is_ready = !self.is_ready;
        if self.is_ready {
            return Poll::Ready(Ok(self.reads.pop_front()));
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// A frame's type and payload. The payload of an unknown type is left out.
type Frame = (u64, Vec<u8>);

fn check(bytes: &[u8], size: usize) -> bool {
    let read = complete(read_frames(reader(bytes, size))).ok();
    assert_eq!(read, split_frames(bytes));
    let sections = read.iter().flatten().filter(|frame| frame.0 == frames::HEADERS);
    let sections = sections.map(|frame| &frame.1[..]).chain([bytes]);
    let requests = sections.filter(|section| check_section(section)).count();
    check_unidirectional(bytes, size) || requests > 0
}

fn reader(bytes: &[u8], size: usize) -> Reader<Reads> {
    let reads = bytes.chunks(size).map(Bytes::copy_from_slice).collect();
    Reader::new(Reads { reads, is_ready: true })
}

/// Returns whether the bytes are a valid control or QPACK stream. Each of its frames or
/// instructions must be charged, except the settings.
fn check_unidirectional(mut bytes: &[u8], size: usize) -> bool {
    let Some([kind]) = decode_varints(&mut bytes) else { return false };
    let expected = match kind {
        CONTROL => count_control_frames(bytes),
        ENCODER => bytes.iter().all(|&byte| byte == 0x20).then_some(bytes.len()),
        DECODER => count_cancellations(bytes),
        _ => return false,
    };
    let charges = Cell::new(0);
    let charge = || charges.update(|count| count + 1);
    let read = complete(control::read_critical(kind, &mut reader(bytes, size), charge));
    assert!(matches!(read, Ok(()) | Err(Error::Connection(..))), "{read:?}");
    assert_eq!(read.ok().map(|()| charges.get()), expected);
    expected.is_some()
}

/// Counts the frames after `SETTINGS`. Returns `None` if the stream violates RFC 9114, section 7.2.
fn count_control_frames(bytes: &[u8]) -> Option<usize> {
    let split = split_frames(bytes)?;
    let Some(((first, settings), rest)) = split.split_first() else { return Some(0) };
    let numbers = varints(settings)?;
    let mut goaway_ids = Vec::new();
    let mut push_ids = Vec::new();
    for (kind, payload) in rest.iter().filter(|frame| frames::is_known(frame.0)) {
        match (*kind, &varints(payload)?[..]) {
            (frames::GOAWAY, &[id]) => goaway_ids.push(id),
            (frames::MAX_PUSH_ID, &[id]) => push_ids.push(id),
            _ => return None,
        }
    }
    let is_valid = *first == frames::SETTINGS
        && settings.len() <= MAX_SETTINGS_LEN
        && numbers.chunks(2).all(|setting| matches!(setting, [1 | 6.., _]))
        && goaway_ids.iter().rev().is_sorted()
        && push_ids.is_sorted();
    is_valid.then_some(rest.len())
}

fn varints(mut rest: &[u8]) -> Option<Vec<u64>> {
    let mut numbers = Vec::new();
    while !rest.is_empty() {
        numbers.extend(decode_varints::<1>(&mut rest)?);
    }
    Some(numbers)
}

/// Counts Stream Cancellation instructions. Returns `None` if there is anything else.
fn count_cancellations(bytes: &[u8]) -> Option<usize> {
    let mut rest = hpack::Reader::new(bytes);
    let mut count = 0;
    while let Some(first) = rest.peek() {
        rest.skip_integer(6).filter(|()| first >> 6 == 1)?;
        count += 1;
    }
    Some(count)
}

async fn read_frames(mut reader: Reader<Reads>) -> Result<Vec<Frame>, Error> {
    let mut read = Vec::new();
    while let Some(kind) = poll_fn(|cx| reader.poll_frame(cx)).await? {
        let mut payload = Vec::new();
        if kind == frames::DATA {
            while reader.left() > 0 {
                payload.extend_from_slice(&poll_fn(|cx| reader.poll_chunk(cx)).await?);
            }
        } else if frames::is_known(kind) {
            reader.payload_len(MAX_INPUT_LEN)?;
            payload = poll_fn(|cx| reader.poll_payload(cx)).await?.into();
        }
        read.push((kind, payload));
    }
    Ok(read)
}

/// Splits a whole stream. Returns `None` if it ends inside a frame.
fn split_frames(mut rest: &[u8]) -> Option<Vec<Frame>> {
    let mut split = Vec::new();
    while !rest.is_empty() {
        let [kind, length] = decode_varints(&mut rest)?;
        let payload = rest.split_off(..usize::try_from(length).ok()?)?;
        split.push((kind, if frames::is_known(kind) { payload.to_vec() } else { Vec::new() }));
    }
    Some(split)
}

/// Returns whether the section is a valid request.
fn check_section(section: &[u8]) -> bool {
    let mut size = 0;
    let mut literals = vec![0, 0];
    let decoded = qpack::decode(section, MAX_SECTION_SIZE, |name, value| {
        size += 32 + name.len() + value.len();
        write_integer(0x20, 3, name.len(), &mut literals);
        literals.extend_from_slice(name);
        write_string(value, &mut literals);
        Ok(())
    });
    assert!(size <= MAX_SECTION_SIZE);
    let request = head::request(section, MAX_SECTION_SIZE).ok();
    let trailers = head::trailers(section, MAX_SECTION_SIZE).ok();
    if decoded.is_err() {
        assert!(request.is_none() && trailers.is_none());
        return false;
    }
    // The result does not depend on how the fields are represented.
    let same = head::request(&literals, MAX_SECTION_SIZE).ok();
    assert_eq!(format!("{request:?}"), format!("{same:?}"));
    for headers in trailers.iter().chain(request.iter().map(Request::headers)) {
        let encoded = qpack::encode(None, headers);
        assert_eq!(head::trailers(&encoded, MAX_SECTION_SIZE).ok().as_ref(), Some(headers));
    }
    request.inspect(check_as_http1).is_some()
}

/// Checks that an HTTP/1 upstream would read the same request, and no other framing.
fn check_as_http1(request: &Request<()>) {
    let method = request.method().as_str();
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let mut bytes = format!("{method} {target} HTTP/1.1\r\n").into_bytes();
    for (name, value) in request.headers() {
        bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    bytes.extend(b"\r\n");
    let mut headers = [httparse::EMPTY_HEADER; MAX_SECTION_SIZE / 32];
    let mut parsed = httparse::Request::new(&mut headers);
    assert_eq!(parsed.parse(&bytes), Ok(httparse::Status::Complete(bytes.len())), "{request:?}");
    assert_eq!((parsed.method, parsed.path), (Some(method), Some(target)));
    let sent = request.headers().iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    assert!(sent.eq(parsed.headers.iter().map(|header| (header.name, header.value))));
    let headers = request.headers();
    assert!(!headers.contains_key("transfer-encoding") && !headers.contains_key("connection"));
}
