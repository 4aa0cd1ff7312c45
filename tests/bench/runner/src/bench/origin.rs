//! An upstream that sends files as fast as it can, sends events, and reads uploads slowly.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use rustix::net::sockopt::set_socket_send_buffer_size;

/// The answer to the key of RFC 6455, section 1.3, and the header of a frame of 4 GiB.
const UPGRADE: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n\
    \x82\x7f\0\0\0\x01\0\0\0\0";

/// The response to `/events` consists of this chunk, repeated at an interval.
const EVENT_CHUNK: &[u8] =
    b"3c\r\ndata: {\"symbol\":\"ACME\",\"price\":1234.56,\"volume\":123456789}\n\n\r\n";
pub(super) const EVENT_LEN: u32 = 0x3c;
pub(super) const EVENTS_PER_SECOND: u32 = 50;

const EVENTS_HEAD: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\
    X-Accel-Buffering: no\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Serves until it is dropped.
pub(super) struct Origin {
    pub(super) address: SocketAddr,
    listener: TcpListener,
    transfers: Arc<AtomicUsize>,
}

impl Origin {
    pub(super) fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        rustix::net::listen(&listener, 4096)?;
        // Thousands of default buffers would exceed `net.ipv4.tcp_mem`.
        set_socket_send_buffer_size(&listener, 64 * 1024)?;
        let origin = Self {
            address: listener.local_addr()?,
            listener: listener.try_clone()?,
            transfers: Arc::default(),
        };
        let transfers = Arc::downgrade(&origin.transfers);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let transfers = Weak::clone(&transfers);
                thread::spawn(move || serve(&stream, &transfers));
            }
        });
        Ok(origin)
    }

    /// The number of transfers that have begun and not failed.
    pub(super) fn transfers(&self) -> usize {
        self.transfers.load(Relaxed)
    }
}

impl Drop for Origin {
    fn drop(&mut self) {
        // This ends `accept`.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

fn serve(stream: &TcpStream, transfers: &Weak<AtomicUsize>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next().transpose()? {
        while lines.next().transpose()?.is_some_and(|header| !header.is_empty()) {}
        transfers.upgrade().map(|count| count.fetch_add(1, Relaxed));
        respond(stream, line.split(' ').nth(1).unwrap_or_default(), transfers).inspect_err(
            |_| {
                transfers.upgrade().map(|count| count.fetch_sub(1, Relaxed));
            },
        )?;
    }
    Ok(())
}

fn respond(mut stream: &TcpStream, target: &str, transfers: &Weak<AtomicUsize>) -> io::Result<()> {
    let name = target.rsplit('/').next().unwrap_or_default();
    let len = match name {
        "upload" => {
            while transfers.strong_count() > 0 {
                stream.read_exact(&mut [0; 8000])?;
                thread::sleep(Duration::from_millis(500));
            }
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        "events" => {
            stream.write_all(EVENTS_HEAD)?;
            loop {
                stream.write_all(EVENT_CHUNK)?;
                thread::sleep(Duration::from_secs(1) / EVENTS_PER_SECOND);
            }
        }
        "sink" => return io::copy(&mut stream, &mut io::sink()).map(drop),
        "small" => 5,
        "page" => 50_000,
        "file" => 1_000_000,
        _ => 100_000_000,
    };
    let head =
        format!("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {len}\r\n\r\n");
    stream.write_all(if name == "socket" { UPGRADE } else { head.as_bytes() })?;
    static BLOCK: [u8; 50_000] = [b'x'; 50_000];
    (0..len).step_by(BLOCK.len()).try_for_each(|_| stream.write_all(&BLOCK[..BLOCK.len().min(len)]))
}
