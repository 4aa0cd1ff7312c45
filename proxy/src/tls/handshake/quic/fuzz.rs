//! Fuzzes the removal of padding, which must not change any other frame or make an invalid packet
//! valid.

use bytes::BytesMut;

use super::padding;
use crate::fuzz_target::Target;

/// The input is a packet's payload. The size of a read selects how many zeros are appended.
pub const QUIC_PADDING: Target = Target {
    check,
    seeds: &[
        b"\x01\0\x1f\x06\0\x40\x05hello",
        b"\x02\x09\0\x01\x01\0\x01\x03\x05\0\0\0\x01\x02\x03",
        b"\x0b\x04\x02a\0\x0e\x04\x09\x20",
        b"\x19\0\x18\x01\0\x04\0\0\0\0",
    ],
};

fn check(bytes: &[u8], size: usize) -> bool {
    let payload = [bytes, &vec![0; 100 + size.min(200)]].concat();
    [bytes, &payload[..]].into_iter().filter(|payload| is_shortened(payload)).count() > 0
}

fn is_shortened(payload: &[u8]) -> bool {
    let mut removed = BytesMut::from(payload);
    padding::remove(&mut removed);
    assert!(payload.starts_with(&removed));
    assert_eq!(removed.is_empty(), payload.is_empty());
    assert_eq!(frames(&removed), frames(payload));
    removed.len() < payload.len()
}

/// Returns all frames but PADDING (RFC 9000, section 19; RFC 9221; the ACK frequency draft), or
/// `None` if one is unknown or truncated.
fn frames(mut rest: &[u8]) -> Option<Vec<&[u8]>> {
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let start = rest;
        let kind = integer(&mut rest)?;
        // `i` is an integer, `d` data with a length, `a` the ranges of an ACK, `c` a connection id
        // with its token, `8` eight bytes, and `*` the rest of the packet.
        let layout = match kind {
            0x00 => continue,
            0x01 | 0x1e | 0x1f => "",
            0x02 => "iia",
            0x03 => "iiaiii",
            0x04 => "iii",
            0x05 | 0x11 | 0x15 => "ii",
            0x06 | 0x0a | 0x0b | 0x1d => "id",
            0x07 | 0x31 => "d",
            0x08 | 0x09 => "i*",
            0x0c | 0x0d => "ii*",
            0x0e | 0x0f | 0x1c => "iid",
            0x10 | 0x12..=0x14 | 0x16 | 0x17 | 0x19 => "i",
            0x18 => "iic",
            0x1a | 0x1b => "8",
            0x30 => "*",
            0xaf => "iiii",
            _ => return None,
        };
        for field in layout.bytes() {
            let length = match field {
                b'i' => integer(&mut rest).map(|_| 0)?,
                b'd' => integer(&mut rest)?,
                b'a' => {
                    let ranges = integer(&mut rest)?;
                    (0..=2 * ranges).try_for_each(|_| integer(&mut rest).map(drop)).map(|()| 0)?
                }
                b'c' => u64::from(*rest.split_off_first()?) + 16,
                b'8' => 8,
                _ => rest.len() as u64,
            };
            rest.split_off(..usize::try_from(length).ok()?)?;
        }
        frames.push(&start[..start.len() - rest.len()]);
    }
    Some(frames)
}

/// Takes a variable-length integer (RFC 9000, section 16).
fn integer(rest: &mut &[u8]) -> Option<u64> {
    let first = *rest.split_off_first()?;
    let others = rest.split_off(..(1_usize << (first >> 6)) - 1)?;
    Some(others.iter().fold(u64::from(first & 0x3f), |value, &byte| value << 8 | u64::from(byte)))
}
