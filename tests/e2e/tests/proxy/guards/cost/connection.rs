//! A client that measures the proxy's CPU time. It writes its own HTTP/2 frames, because client
//! libraries don't index `:path`.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hsm_bench_clients::http3::tls_config_with_ca;
use hsm_e2e::wait;
use rustix::process::Pid;
use rustls::{ClientConnection, StreamOwned};

const HOST: &str = "a.example.org";

/// The defaults of HTTP/2, in bytes.
const FRAME_SIZE: usize = 16_384;
const TABLE_SIZE: usize = 4096;

type Stream = StreamOwned<ClientConnection, TcpStream>;

/// A HEAD request.
pub(super) struct Head {
    pub(super) target: String,
    pub(super) headers: Vec<(String, String)>,
    pub(super) is_http1: bool,
}

pub(super) struct Connection {
    address: SocketAddr,
    ca: PathBuf,
    proxy: Pid,
    http1: Option<BufReader<Stream>>,
    http2: Stream,
    next_id: u32,
    /// The dynamic table of HPACK, newest first.
    table: VecDeque<(String, String)>,
}

impl Head {
    pub(super) fn new(target: String) -> Self {
        Self { target, headers: Vec::new(), is_http1: false }
    }
}

impl Connection {
    pub(super) fn new(address: SocketAddr, ca: &Path, proxy: Pid) -> Self {
        let mut http2 = connect(address, ca, b"h2");
        let settings = frame(4, 0, 0, &[]);
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        http2.write_all(&[preface, settings].concat()).unwrap();
        let ca = ca.to_owned();
        Self { address, ca, proxy, http1: None, http2, next_id: 1, table: VecDeque::new() }
    }

    /// Sends a batch of requests, and returns the proxy's CPU time for one in microseconds.
    pub(super) fn cost(&mut self, head: &Head, count: usize) -> f64 {
        let nanoseconds = if head.is_http1 {
            (0..count).map(|_| self.http1_cost(head)).sum()
        } else {
            self.http2_cost(head, count)
        };
        nanoseconds as f64 / 1000.0 / count as f64
    }

    fn http1_cost(&mut self, head: &Head) -> u64 {
        let mut stream = self.http1.take().unwrap_or_else(|| {
            // The first request completes the handshake.
            let mut stream = BufReader::new(connect(self.address, &self.ca, b"http/1.1"));
            exchange_http1(&mut stream, &Head::new("/".to_owned()));
            stream
        });
        let before = cpu_time(self.proxy);
        let is_open = exchange_http1(&mut stream, head);
        let cost = cpu_time(self.proxy).saturating_sub(before);
        self.http1 = is_open.then_some(stream);
        cost
    }

    fn http2_cost(&mut self, head: &Head, count: usize) -> u64 {
        let frames: Vec<_> = (0..count).map(|_| self.encode(head)).collect();
        let before = cpu_time(self.proxy);
        self.http2.write_all(&frames.concat()).unwrap();
        let mut ended = 0;
        while ended < count {
            let mut header = [0; 9];
            self.http2.read_exact(&mut header).unwrap();
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
            self.http2.read_exact(&mut vec![0; length as usize]).unwrap();
            match (header[3], header[4] & 1) {
                (0 | 1, 1) => ended += 1,
                (4, 0) => self.http2.write_all(&frame(4, 1, 0, &[])).unwrap(),
                (3 | 7, _) => {
                    let name = head.headers.first().map(|(name, _)| name);
                    panic!("the proxy reset {:.60} with {name:?}", head.target);
                }
                _ => {}
            }
        }
        cpu_time(self.proxy).saturating_sub(before)
    }

    /// Returns the frames of a request on a new stream.
    fn encode(&mut self, head: &Head) -> Vec<u8> {
        let pseudo = [
            (":method", "HEAD"),
            (":scheme", "https"),
            (":authority", HOST),
            (":path", &head.target),
        ];
        let headers = head.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut block = Vec::new();
        for (name, value) in pseudo.into_iter().chain(headers) {
            self.push_header(&mut block, name, value);
        }
        let id = self.next_id;
        self.next_id += 2;
        let last = (block.len() - 1) / FRAME_SIZE;
        let frames = block.chunks(FRAME_SIZE).enumerate().map(|(index, chunk)| {
            let end_headers = if index == last { 4 } else { 0 };
            if index == 0 {
                frame(1, 1 | end_headers, id, chunk)
            } else {
                frame(9, end_headers, id, chunk)
            }
        });
        frames.collect::<Vec<_>>().concat()
    }

    /// Appends an index, or else a literal that is added to the table (RFC 7541, section 6).
    fn push_header(&mut self, block: &mut Vec<u8>, name: &str, value: &str) {
        if let Some(index) = self.table.iter().position(|(n, v)| n == name && v == value) {
            return push_integer(block, 0x80, 62 + index);
        }
        block.push(0x40);
        for text in [name, value] {
            push_integer(block, 0, text.len());
            block.extend_from_slice(text.as_bytes());
        }
        self.table.push_front((name.to_owned(), value.to_owned()));
        let mut size = 0;
        self.table.retain(|(name, value)| {
            size += name.len() + value.len() + 32;
            size <= TABLE_SIZE
        });
    }
}

fn connect(address: SocketAddr, ca: &Path, protocol: &[u8]) -> Stream {
    let mut tls = tls_config_with_ca(ca).unwrap();
    tls.alpn_protocols = vec![protocol.to_vec()];
    let tls = ClientConnection::new(Arc::new(tls), HOST.try_into().unwrap());
    let socket = TcpStream::connect(address).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
    StreamOwned::new(tls.unwrap(), socket)
}

/// Sends a request and reads the response. Returns whether the connection stays open.
fn exchange_http1(stream: &mut BufReader<Stream>, head: &Head) -> bool {
    let headers: String =
        head.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let request = format!("HEAD {} HTTP/1.1\r\nhost: {HOST}\r\n{headers}\r\n", head.target);
    stream.get_mut().write_all(request.as_bytes()).unwrap();
    let lines = stream.lines().map(Result::unwrap);
    let lines: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(!lines.is_empty(), "the proxy closed the connection");
    !lines.iter().any(|line| line.eq_ignore_ascii_case("connection: close"))
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Appends an integer with a prefix of 7 bits (RFC 7541, section 5.1).
fn push_integer(block: &mut Vec<u8>, first_bit: u8, value: usize) {
    block.push(first_bit | value.min(127) as u8);
    let Some(mut rest) = value.checked_sub(127) else { return };
    while rest >= 128 {
        block.push(rest as u8 | 128);
        rest >>= 7;
    }
    block.push(rest as u8);
}

/// Returns the CPU time of all threads of a process in nanoseconds.
fn cpu_time(process: Pid) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).unwrap();
    let times = threads.filter_map(|thread| {
        let statistics = std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        statistics.split(' ').next()?.parse::<u64>().ok()
    });
    times.sum()
}
