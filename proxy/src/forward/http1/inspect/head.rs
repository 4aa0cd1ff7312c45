//! Determines the framing of a request body from the request head.

use crate::http::headers::parse_number;

/// The parts of a request's head that determine where its body ends. hyper checks the rest.
#[derive(Default)]
pub(super) struct Head {
    has_request_line: bool,
    is_http_10: bool,
    length_headers: u32,
    length: u64,
    coding_headers: u32,
}

/// The framing of a request body.
#[derive(Clone, Copy)]
pub(super) enum Body {
    None,
    /// The body's length in bytes, which is not zero.
    Length(u64),
    Chunked,
}

impl Head {
    /// Whether no line of the head has arrived.
    pub(super) fn is_empty(&self) -> bool {
        !self.has_request_line
    }

    /// Reads a line that is not empty, without its CR LF.
    pub(super) fn line(&mut self, line: &[u8]) -> Result<(), &'static str> {
        if !self.has_request_line {
            self.has_request_line = true;
            self.is_http_10 = line.ends_with(b" HTTP/1.0");
            if memchr::memchr(b'#', line).is_some() {
                return Err("the request target has a fragment");
            }
            return Ok(());
        }
        match line[0] {
            b'c' | b'C' => {
                if let Some(value) = value_of(line, b"content-length") {
                    self.length_headers += 1;
                    self.length = parse_number(value).ok_or("Content-Length is not a number")?;
                }
            }
            b't' | b'T' => {
                if let Some(value) = value_of(line, b"transfer-encoding") {
                    self.coding_headers += 1;
                    if !value.eq_ignore_ascii_case(b"chunked") {
                        return Err("Transfer-Encoding is not chunked");
                    }
                }
            }
            b' ' | b'\t' => return Err("a header is folded over two lines"),
            _ => {}
        }
        Ok(())
    }

    /// Ends the head. `None` if it has not begun: an empty line before a request is ignored (RFC
    /// 9112, section 2.2).
    pub(super) fn end(self) -> Result<Option<Body>, &'static str> {
        if !self.has_request_line {
            return Ok(None);
        }
        match (self.coding_headers, self.length_headers) {
            (0, 0) => Ok(Some(Body::None)),
            (0, 1) if self.length == 0 => Ok(Some(Body::None)),
            (0, 1) => Ok(Some(Body::Length(self.length))),
            (0, _) => Err("more than one Content-Length header"),
            (1, 0) if self.is_http_10 => Err("Transfer-Encoding in HTTP/1.0"),
            (1, 0) => Ok(Some(Body::Chunked)),
            (_, 0) => Err("more than one Transfer-Encoding header"),
            _ => Err("both Content-Length and Transfer-Encoding"),
        }
    }
}

/// Returns the length of the complete header lines at the start of `bytes` that are well-formed and
/// that [`Head::line`] would ignore.
pub(super) fn ignored_len(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let [first, _, _, _, _, _, _, _, ninth, ..] = *rest
        && first > b' '
        // `Content-Length` and `Transfer-Encoding`.
        && !matches!((first, ninth), (b'c' | b'C', b'l' | b'L') | (b't' | b'T', b'-'))
        && let Some(end) = memchr::memchr(b'\n', rest)
        && rest[..end].ends_with(b"\r")
    {
        rest = &rest[end + 1..];
    }
    bytes.len() - rest.len()
}

/// Returns the value of the header in `line` if it has this lower-case name, without the
/// surrounding white space.
fn value_of<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (prefix, rest) = line.split_at_checked(name.len())?;
    if !prefix.eq_ignore_ascii_case(name) {
        return None;
    }
    // hyper refuses white space before the colon.
    let mut value = rest.trim_ascii_start().strip_prefix(b":")?;
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    Some(value)
}
