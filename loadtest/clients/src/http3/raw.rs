//! Frames of HTTP/3 written by hand, for what a well-behaved client never sends.

/// The type of a frame with a part of a body.
pub const DATA: u8 = 0;
/// The type of a frame with header fields.
pub const HEADERS: u8 = 1;
/// The type of the control stream's first frame.
pub const SETTINGS: u8 = 4;

/// `:method` as a line of QPACK's static table (RFC 9204, appendix A).
pub const GET: u8 = 0xd1;
/// The same for `POST`.
pub const POST: u8 = 0xd4;

/// The beginning of a frame whose payload has this length.
pub fn announcing(kind: u8, length: u64) -> Vec<u8> {
    [&[kind][..], &(length | 3 << 62).to_be_bytes()].concat()
}

/// A whole frame.
pub fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&announcing(kind, payload.len() as u64), payload].concat()
}

/// The head of a request for `/`. Names and values of `fields` must be shorter than 127 bytes.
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
