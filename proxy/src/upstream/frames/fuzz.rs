//! Fuzzes the scanner of an HTTP/2 server's frames against a parser that sees all bytes at once.

use super::{Frame, HEADER_LEN, Peer, Scanner};
use crate::fuzz_target::Target;

/// The input is the byte stream of an HTTP/2 server.
pub const UPSTREAM_FRAMES: Target = Target {
    check,
    seeds: &[
        b"\0\0\x0c\x04\0\0\0\0\0\0\x03\0\0\0\x64\0\x06\0\0\x20\0\0\0\0\x04\x01\0\0\0\0",
        b"\0\0\x04\x08\0\0\0\0\0\x7f\xff\0\0\0\0\x04\x08\0\0\0\0\x01\0\0\0\x09",
        b"\0\0\x01\x01\x04\0\0\0\x01\x88\0\0\x02\0\x01\0\0\0\x01ok",
        b"\0\0\x0c\x07\0\x80\0\0\0\0\0\0\x05\0\0\0\x0bcalm",
    ],
};

fn check(input: &[u8], size: usize) -> bool {
    let scanned = Peer::default();
    let mut frames = Vec::new();
    let mut scanner = Scanner::default();
    for chunk in input.chunks(size) {
        scanner.feed(chunk, |frame| {
            frames.push((frame.kind, frame.length));
            scanned.receive(frame);
        });
    }

    let expected = Peer::default();
    let mut frames = frames.into_iter();
    let mut rest = input;
    while let Some((frame, after)) = split_frame(rest) {
        assert_eq!(frames.next(), Some((frame.kind, frame.length)));
        expected.receive(frame);
        rest = after;
    }
    assert_eq!(frames.next(), None);
    let state = |peer: &Peer| (peer.limits(), peer.send_window(), peer.goaway());
    assert_eq!(state(&scanned), state(&expected));
    // The server's debug data must not forge log lines.
    assert!(scanned.goaway().is_none_or(|goaway| !goaway.to_string().contains(char::is_control)));
    rest.is_empty()
}

/// Returns the first frame and the bytes after it, if it is complete.
fn split_frame(bytes: &[u8]) -> Option<(Frame<'_>, &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>()?;
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
    let (payload, rest) = rest.split_at_checked(length as usize)?;
    let is_for_connection = matches!(header[5..], [0 | 0x80, 0, 0, 0]);
    Some((Frame { kind: header[3], length, is_for_connection, payload }, rest))
}
