//! A small web server in the test's own process. It accepts any body and sends bodies of any size.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Answers `GET /` with its page, if it has one, `GET /bytes/N` with N bytes, `/echo` with the
/// request's body, any other `POST` with the length of its body, and anything else with the
/// request's headers as received.
#[derive(Debug)]
pub struct Upstream {
    address: SocketAddr,
    stopped: Arc<AtomicBool>,
    requests: Arc<AtomicUsize>,
}

impl Upstream {
    /// Starts on a free port.
    ///
    /// # Panics
    ///
    /// If no port can be bound.
    pub fn start() -> Self {
        Self::with_page("")
    }

    /// Like [`Self::start`], with an HTML page. An empty string means no page.
    ///
    /// # Panics
    ///
    /// If no port can be bound.
    pub fn with_page(page: &'static str) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let address = listener.local_addr().expect("bound");
        let stopped = Arc::new(AtomicBool::new(false));
        let requests = Arc::new(AtomicUsize::new(0));
        let flag = Arc::clone(&stopped);
        let counter = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if flag.load(Ordering::Relaxed) {
                    return;
                }
                let counter = Arc::clone(&counter);
                std::thread::spawn(move || {
                    let _ = serve(&stream, &counter, page);
                });
            }
        });
        Self { address, stopped, requests }
    }

    /// Returns the server's URL, without a trailing slash.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the number of requests received.
    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(stream: &TcpStream, requests: &AtomicUsize, page: &str) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::with_capacity(256 * 1024, stream);
    let mut writer = stream;
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        requests.fetch_add(1, Ordering::Relaxed);
        let target = head.split(' ').nth(1).unwrap_or_default();
        if let Some(length) = content_length(&head).filter(|_| target == "/echo") {
            write!(writer, "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n")?;
            std::io::copy(&mut reader.by_ref().take(length), &mut writer)?;
            continue;
        }
        let body_len = discard_body(&head, &mut reader)?;
        if let Some(length) =
            target.strip_prefix("/bytes/").and_then(|digits| digits.parse::<u64>().ok())
        {
            write!(writer, "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n")?;
            // In a debug build, `io::repeat` takes longer than the proxy does.
            let chunk = [b'x'; 1 << 16];
            for sent in (0..length).step_by(chunk.len()) {
                writer.write_all(&chunk[..(length - sent).min(1 << 16) as usize])?;
            }
        } else if target == "/" && !page.is_empty() {
            let kind = "content-type: text/html; charset=utf-8";
            write!(
                writer,
                "HTTP/1.1 200 OK\r\n{kind}\r\ncontent-length: {}\r\n\r\n{page}",
                page.len()
            )?;
        } else {
            let body =
                if head.starts_with("POST") { format!("took {body_len} bytes\n") } else { head };
            write!(writer, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
        }
    }
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        key.eq_ignore_ascii_case(name).then(|| value.trim())
    })
}

fn content_length(head: &str) -> Option<u64> {
    header(head, "content-length")?.parse().ok()
}

fn discard_body(head: &str, reader: &mut impl BufRead) -> std::io::Result<u64> {
    if let Some(length) = content_length(head) {
        return std::io::copy(&mut reader.take(length), &mut std::io::sink());
    }
    if header(head, "transfer-encoding").is_none() {
        return Ok(0);
    }
    let mut total = 0;
    loop {
        let mut size = String::new();
        reader.read_line(&mut size)?;
        let size = u64::from_str_radix(size.trim(), 16).unwrap_or(0);
        total += std::io::copy(&mut reader.take(size), &mut std::io::sink())?;
        let mut end = String::new();
        reader.read_line(&mut end)?;
        if size == 0 {
            return Ok(total);
        }
    }
}
