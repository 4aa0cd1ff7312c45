//! Reads and writes HTTP/1 messages. This shares no code with the proxy, and accepts any target.

use std::io::{self, BufRead, ErrorKind, Read};

const CHUNK_LENGTH: usize = 5000;

/// A request or response.
#[derive(Debug, Default)]
pub(crate) struct Message {
    /// The three parts of the request line or status line.
    pub(crate) start: [String; 3],
    /// Names are in lower case.
    pub(super) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Message {
    /// Converts a response of HTTP/2 or HTTP/3.
    pub(super) fn from_response(head: &http::response::Parts, body: Vec<u8>) -> Self {
        let headers =
            head.headers.iter().map(|(name, value)| (name.to_string(), text(value.as_bytes())));
        let start = [String::new(), head.status.as_str().to_owned(), String::new()];
        Self { start, headers: headers.collect(), body }
    }

    pub(crate) fn read_head(reader: &mut impl BufRead) -> io::Result<Self> {
        let line = read_line(reader)?;
        let mut parts = line.splitn(3, ' ');
        let start = [(); 3].map(|()| parts.next().unwrap_or_default().to_owned());
        let mut headers = Vec::new();
        loop {
            let line = read_line(reader)?;
            if line.is_empty() {
                return Ok(Self { start, headers, body: Vec::new() });
            }
            let (name, value) = line.split_once(':').ok_or(ErrorKind::InvalidData)?;
            headers.push((name.to_ascii_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
        }
    }

    /// Reads the body, if a header delimits it. Returns whether one does.
    pub(crate) fn read_body(&mut self, reader: &mut impl BufRead) -> io::Result<bool> {
        if self.header("transfer-encoding").is_some() {
            loop {
                let length = u64::from_str_radix(&read_line(reader)?, 16);
                let length = length.map_err(io::Error::other)?;
                self.read_exact(reader, length)?;
                if !read_line(reader)?.is_empty() {
                    return Err(ErrorKind::InvalidData.into());
                }
                if length == 0 {
                    return Ok(true);
                }
            }
        }
        let Some(length) = self.header("content-length") else { return Ok(false) };
        self.read_exact(reader, length.parse().map_err(io::Error::other)?)?;
        Ok(true)
    }

    /// The status of a response.
    pub(crate) fn status(&self) -> &str {
        &self.start[1]
    }

    /// Returns the first value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn read_exact(&mut self, reader: &mut impl BufRead, length: u64) -> io::Result<()> {
        let copied = io::copy(&mut reader.by_ref().take(length), &mut self.body)?;
        if copied == length { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }
}

/// Returns a body of numbered lines, so that any lost or reordered part changes it.
pub(crate) fn filler(length: usize) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < length {
        body.extend_from_slice(format!("{:063}\n", body.len()).as_bytes());
    }
    body.truncate(length);
    body
}

/// Encodes a body in chunks.
pub(super) fn chunked(body: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for chunk in body.chunks(CHUNK_LENGTH).chain([&b""[..]]) {
        encoded.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
        encoded.extend_from_slice(chunk);
        encoded.extend_from_slice(b"\r\n");
    }
    encoded
}

/// Decodes UTF-8, and writes invalid bytes like `\xff`.
pub(super) fn text(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect()
}

fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line)?;
    Ok(text(line.strip_suffix(b"\r\n").ok_or(ErrorKind::UnexpectedEof)?))
}
