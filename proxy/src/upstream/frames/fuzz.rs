//! Fuzzes the scanner of an HTTP/2 server's frames against a parser that sees all bytes at once.

use super::{Incoming, Peer};
use crate::fuzz_target::Target;
use crate::http::http2_frames::{FRAME_HEADER_LEN, MAX_FRAME_SIZE};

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
    let mut incoming = Incoming::new();
    input.chunks(size).for_each(|chunk| incoming.feed(chunk, &scanned, drop));

    let expected = Peer::default();
    let mut rest = input;
    while let Some((header, payload, after)) = split_frame(rest) {
        if matches!(header[5..], [0 | 0x80, 0, 0, 0]) && payload.len() <= MAX_FRAME_SIZE as usize {
            expected.receive(header[3], payload);
        }
        rest = after;
    }
    let state = |peer: &Peer| (peer.limits(), peer.send_window(), peer.goaway());
    assert_eq!(state(&scanned), state(&expected));
    // The server's debug data must not forge log lines.
    assert!(scanned.goaway().is_none_or(|goaway| !goaway.to_string().contains(char::is_control)));
    rest.is_empty()
}

/// Returns the header and payload of the first frame, and the bytes after it, if it is complete.
fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<FRAME_HEADER_LEN>()?;
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
    let (payload, rest) = rest.split_at_checked(length as usize)?;
    Some((header, payload, rest))
}
