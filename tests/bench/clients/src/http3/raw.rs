//! Raw HTTP/3 frames, for input that a well-behaved client never sends.

/// The `DATA` frame type.
pub const DATA: u8 = 0;
/// The `HEADERS` frame type.
pub const HEADERS: u8 = 1;
/// The `SETTINGS` frame type.
pub const SETTINGS: u8 = 4;

/// `:method: GET`, indexed in QPACK's static table (RFC 9204, appendix A).
pub const GET: u8 = 0xd1;
/// `:method: POST`, indexed in QPACK's static table.
pub const POST: u8 = 0xd4;

/// Returns the header of a frame with a payload of `length` bytes.
pub fn frame_header(kind: u8, length: u64) -> Vec<u8> {
    [&[kind][..], &(length | 3 << 62).to_be_bytes()].concat()
}

/// Returns a complete frame.
pub fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&frame_header(kind, payload.len() as u64), payload].concat()
}

/// Returns a `HEADERS` frame that requests `/`. Names and values in `fields` must be shorter than
/// 127 bytes.
pub fn head(method: u8, host: &str, fields: &[(&str, &str)]) -> Vec<u8> {
    let mut section = vec![0, 0, method, 0xd7, 0xc1, 0x50, host.len() as u8];
    section.extend(host.bytes());
    for (name, value) in fields {
        match name.len() as u8 {
            length @ ..7 => section.push(0x20 | length),
            length => section.extend([0x27, length - 7]),
        }
        section.extend(name.bytes().chain([value.len() as u8]).chain(value.bytes()));
    }
    frame(HEADERS, &section)
}
