//! Tests of path replacement and rejection reports.

use super::*;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
    [&[0][..], &length, &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// The headers of a GET request for this path, with scheme `https` and some others.
fn fields(path: &[u8]) -> Vec<u8> {
    let mut fields = vec![0x82, 0x87, 0x04];
    hpack::write_string(path, &mut fields);
    [&fields[..], b"\x41\x01a", b"\x00\x01x\x01\""].concat()
}

fn inspector() -> Http2Inspector {
    Http2Inspector::new(FloodGuard::new(100))
}

/// Returns what h2 gets if these bytes arrive in pieces of this size.
fn forwarded(bytes: &[u8], size: usize, paths: &RawPaths) -> Vec<u8> {
    let mut inspector = inspector();
    let mut forwarded = Vec::new();
    for piece in bytes.chunks(size) {
        match inspector.received(piece, 0, || paths) {
            Received::Unchanged => forwarded.extend_from_slice(piece),
            Received::Changed(changed) => forwarded.extend(changed),
            Received::Flood(flood) => panic!("{flood:?}"),
        }
    }
    assert!(inspector.held.is_empty(), "pieces of {size}");
    forwarded
}

#[test]
fn raw_paths_are_replaced_across_any_split() {
    let paths = RawPaths::default();
    let raw = b"/db?key=\"abc\"";
    let placeholder = paths.placeholder_for(raw, false).unwrap();
    let padded = |path: &[u8]| [&[3, 0, 0, 0, 0, 16][..], &fields(path), &[0; 3]].concat();
    let connection = |path: &[u8]| {
        [
            PREFACE.to_vec(),
            frame(frames::SETTINGS, 0, 0, &[0; 6]),
            frame(frames::HEADERS, END_HEADERS | END_STREAM, 1, &fields(path)),
            frame(frames::HEADERS, END_HEADERS, 3, &fields(b"/plain")),
            frame(frames::DATA, END_STREAM, 3, b"/db?key=\"abc\""),
            frame(frames::HEADERS, END_HEADERS | END_STREAM | 0x28, 5, &padded(path)),
            frame(frames::PING, 0, 0, &[0; 8]),
        ]
        .concat()
    };
    let sent = connection(raw);
    for size in 1..=sent.len() {
        assert_eq!(forwarded(&sent, size, &paths), connection(&placeholder), "pieces of {size}");
    }
}

#[test]
fn a_compressed_path_is_replaced_by_a_longer_string() {
    let paths = RawPaths::default();
    // `/">` in Huffman code: 6, 10 and 12 bits, and four bits of padding.
    let compressed = [0b0110_0011, 0b1111_1001, 0b1111_1111, 0b1011_1111];
    let block = [&[0x82, 0x87, 0x44, 0x84][..], &compressed, b"\x41\x01a"].concat();
    let sent = [PREFACE, &frame(frames::HEADERS, END_HEADERS | END_STREAM, 1, &block)].concat();
    let placeholder = paths.placeholder_for(b"/\">", true).unwrap();
    let block = [&[0x82, 0x87, 0x44, 3][..], &placeholder, b"\x41\x01a"].concat();
    let expected = [PREFACE, &frame(frames::HEADERS, END_HEADERS | END_STREAM, 1, &block)].concat();
    assert_eq!(forwarded(&sent, sent.len(), &paths), expected);
}

#[test]
fn a_stream_that_depends_on_itself_becomes_a_connection_error() {
    for (flags, before) in [(0x20, &b"\0\0\0\x01\x10"[..]), (0x28, b"\0\x80\0\0\x01\x10")] {
        for block in [&fields(b"/")[..], b""] {
            let payload = [before, block].concat();
            let on_stream = |stream| {
                [PREFACE, &frame(frames::HEADERS, END_HEADERS | flags, stream, &payload)].concat()
            };
            let paths = RawPaths::default();
            for size in 1..=on_stream(1).len() {
                assert_eq!(forwarded(&on_stream(1), size, &paths), on_stream(0), "{size}");
                assert_eq!(forwarded(&on_stream(3), size, &paths), on_stream(3), "{size}");
            }
        }
    }
}

#[test]
fn padding_is_not_mistaken_for_the_rest_of_a_path() {
    let first = frame(frames::HEADERS, 8 | END_STREAM, 1, b"\x02\x82\x87\x04\x05/ab\"\"");
    let rest = frame(frames::CONTINUATION, END_HEADERS, 1, b"cd\x41\x01a");
    let sent = [PREFACE, &first, &rest].concat();
    for size in 1..=sent.len() {
        assert_eq!(forwarded(&sent, size, &RawPaths::default()), sent, "pieces of {size}");
    }
}

#[test]
fn a_path_that_equals_a_short_placeholder_is_replaced_too() {
    let paths = RawPaths::default();
    let placeholder = paths.placeholder_for(b"/<", true).unwrap();
    let sent = [PREFACE, &frame(frames::HEADERS, END_HEADERS, 1, &fields(&placeholder))].concat();
    let start = PREFACE.len() + frames::FRAME_HEADER_LEN + 4;
    let uri = http::Uri::try_from(&forwarded(&sent, sent.len(), &paths)[start..start + 2]).unwrap();
    assert_eq!(paths.restore(&uri).unwrap().path().as_bytes(), placeholder);
}

/// A frame can announce 16 MiB and never send its path.
#[test]
fn oversized_frames_are_not_buffered() {
    let mut inspector = inspector();
    let paths = RawPaths::default();
    assert_eq!(inspector.received(PREFACE, 0, || &paths), Received::Unchanged);
    let head = |length: u32| {
        [&length.to_be_bytes()[1..], &[frames::HEADERS, END_HEADERS, 0, 0, 0, 1]].concat()
    };
    // The beginning of a path of 16 MB that does not end.
    let partial =
        [head(0xff_ffff), b"\x82\x87\x04\x7f\xff\xff\xff\x07".to_vec(), vec![b'"'; 1000]].concat();
    assert_eq!(inspector.received(&partial, 0, || &paths), Received::Unchanged);
    for _ in 0..10 {
        assert_eq!(inspector.received(&[b'"'; 16_384], 0, || &paths), Received::Unchanged);
    }
    assert!(inspector.held.is_empty());
}

/// `grpc-status` alone has the same encoding as the lone status with which h2 rejects a request.
#[test]
fn a_single_trailer_is_not_a_rejection() {
    let head = |stream| frame(frames::HEADERS, END_HEADERS, stream, &[0x88, 0xbe]);
    let one_field = |stream| frame(frames::HEADERS, END_HEADERS | END_STREAM, stream, &[0xbf]);
    let mut inspector = inspector();
    for (sent, expected) in [
        ([head(1), head(5), one_field(5)], &[][..]),
        ([head(7), one_field(3), one_field(7)], &[Refused::TooLong]),
        // A long call outlasts many others.
        ([head(255), one_field(1), one_field(255)], &[]),
    ] {
        let mut reported = Vec::new();
        inspector.sent(&sent.concat(), |refused| reported.push(refused));
        assert_eq!(reported, expected);
    }
}

#[test]
fn requests_rejected_by_h2_are_reported() {
    let mut inspector = inspector();
    let mut reported = |sent: &[Vec<u8>]| {
        let mut reported = Vec::new();
        inspector.sent(&sent.concat(), |refused| reported.push(refused));
        reported
    };
    let reset = |stream, code| frame(frames::RST_STREAM, 0, stream, &[0, 0, 0, code]);
    let answer = |stream, fields| frame(frames::HEADERS, END_HEADERS | END_STREAM, stream, fields);
    let with_date = &[0x88, 0xbe];
    assert_eq!(reported(&[reset(1, 1)]), [Refused::Malformed]);
    assert_eq!(reported(&[answer(3, &[0xbf]), reset(3, 1)]), [Refused::TooLong]);
    assert_eq!(reported(&[answer(5, with_date), reset(5, 0), reset(7, 8)]), []);
    assert_eq!(
        reported(&[answer(9, with_date), reset(9, 1)]),
        [],
        "a reset after a response is not a rejection"
    );
    let go_away = |code| frame(frames::GOAWAY, 0, 0, &[0, 0, 0, 7, 0, 0, 0, code]);
    assert_eq!(reported(&[go_away(0)]), []);
    assert_eq!(reported(&[go_away(1)]), [Refused::Malformed]);
    assert_eq!(reported(&[go_away(9)]), [Refused::TooLong]);
}
