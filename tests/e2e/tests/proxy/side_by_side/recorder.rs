//! The upstream behind each proxy.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};

/// An upstream that records the request line and the length of the body of each request.
pub(crate) struct Recorder {
    pub(crate) address: SocketAddr,
    seen: Arc<Mutex<Vec<String>>>,
}

impl Recorder {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let seen = Arc::<Mutex<Vec<String>>>::default();
        let records = Arc::clone(&seen);
        // The thread ends with the test's process.
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let records = Arc::clone(&records);
                std::thread::spawn(move || {
                    let _proxy_closed = serve(&stream, &records);
                });
            }
        });
        Self { address, seen }
    }

    /// The requests since the last call.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.seen.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Answers with an empty body, so that no body can be taken for a response. `/range` and `/early`
/// have special answers.
fn serve(stream: &TcpStream, records: &Mutex<Vec<String>>) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut writer = stream;
    loop {
        let mut head = Vec::new();
        loop {
            let start = head.len();
            if reader.read_until(b'\n', &mut head)? == 0 {
                return Ok(());
            }
            if head[start..] == *b"\r\n" || head[start..] == *b"\n" {
                break;
            }
        }
        let head = String::from_utf8_lossy(&head).into_owned();
        let line = head.lines().next().unwrap_or_default().to_owned();
        if header_value(&head, "expect").is_some() {
            writer.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        let body = body(&head, &mut reader)?;
        // Only whole requests are recorded, and before the response is sent. So after the response,
        // the record exists.
        records.lock().unwrap_or_else(PoisonError::into_inner).push(summarize(&head, &line, body));
        let path = line.split(' ').nth(1).unwrap_or_default();
        writer.write_all(match path {
            "/range" if header_value(&head, "range").is_some() => {
                b"HTTP/1.1 206 Partial Content\r\nContent-Range: bytes 0-0/2\r\n\
                  Content-Length: 1\r\n\r\nx"
            }
            "/early" => {
                b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n\
                          Content-Length: 0\r\n\r\n"
            }
            "/head" => b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n",
            "/trailers" => {
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X\r\n\r\n1\r\nx\r\n\
                  0\r\nX: y\r\n\r\n"
            }
            _ => b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
        })?;
    }
}

/// Method, target, length of the body, and the headers that some cases test. Long targets are cut.
fn summarize(head: &str, line: &str, body: u64) -> String {
    let mut words = line.split(' ');
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or_default();
    let target: String =
        target.chars().take(24).map(|c| if c.is_ascii() { c } else { '?' }).collect();
    let mut summary = format!("{method} {target}");
    if body > 0 {
        summary.push_str(&format!(" +{body} B"));
    }
    for header in [
        "transfer-encoding",
        "upgrade",
        "x_under",
        "x-dup",
        "x-empty",
        "x-forwarded-for",
        "te",
        "x-nul",
        "proxy",
    ] {
        for value in header_values(head, header) {
            let value = if value.contains("6.6.6.6") { "forged" } else { value };
            if header != "x-forwarded-for" || value == "forged" {
                summary.push_str(&format!(" {header}={value}"));
            }
        }
    }
    summary
}

fn header_values<'a>(head: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    head.lines().filter_map(move |line| {
        let (key, value) = line.split_once(':')?;
        key.trim().eq_ignore_ascii_case(name).then(|| value.trim())
    })
}

fn header_value<'a>(head: &'a str, name: &'a str) -> Option<&'a str> {
    header_values(head, name).next()
}

/// Reads a body. `Transfer-Encoding` takes precedence (RFC 9112, section 6.3). Returns its length.
fn body(head: &str, reader: &mut impl BufRead) -> std::io::Result<u64> {
    if header_value(head, "transfer-encoding").is_none() {
        let length = header_value(head, "content-length")
            .and_then(|value| value.parse::<u64>().ok())
            .unwrap_or(0);
        return discard_exactly(length, reader);
    }
    let mut total = 0;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        let size =
            u64::from_str_radix(line.split(';').next().unwrap_or_default().trim(), 16).unwrap_or(0);
        if size == 0 {
            while line != "\r\n" {
                line.clear();
                if reader.read_line(&mut line)? == 0 {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
            }
            return Ok(total);
        }
        total += discard_exactly(size, reader)?;
        discard_exactly(2, reader)?;
    }
}

fn discard_exactly(length: u64, reader: &mut impl BufRead) -> std::io::Result<u64> {
    let copied = std::io::copy(&mut reader.take(length), &mut std::io::sink())?;
    if copied == length { Ok(length) } else { Err(std::io::ErrorKind::UnexpectedEof.into()) }
}
