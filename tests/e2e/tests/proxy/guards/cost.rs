//! Compares the proxy's CPU time for costly paths with that for plain paths of the same length.
//!
//! Requests come in batches over HTTP/2, with an indexed path if it fits, and get fixed responses.
//! That makes the plain ones as cheap as they can be.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use hsm_bench_clients::http3::tls_config_with_ca;
use rustix::process::Pid;
use rustls::{ClientConnection, StreamOwned};

use super::site;
use crate::testbed::Testbed;

const MAX_RATIO: f64 = 20.0;

/// The lengths of the paths. The longest fills a frame.
const LENGTHS: [usize; 5] = [64, 256, 1000, 3900, 16_000];

/// The number of requests in a batch, for finding the worst path and for measuring it.
const SEARCH_BATCH_SIZE: usize = 3;
const BATCH_SIZE: usize = 50;

const BATCHES: usize = 3;

/// Paths consist of one filler, repeated, and one ending. Each ending adds interpretations.
const FILLERS: [&str; 8] = ["/a", "/A.", "/%C4.", "/Ж", "/.a", "/%25", "/a.php", "/ΐΐΐΐΐΐΐ"];
const ENDINGS: [&str; 8] = [
    "",
    "//a",
    "//a/../b",
    "/a%2Fb;c",
    "//a/./b/%2e%2e/c",
    "/a%2Fb\\c%5Cd;e",
    "/a%2Fb\\c//d/../e",
    "/x%2Fb\\c%5Cd%3Be;f/g/../h/%2e%2e//i%00",
];

const PREFIX_ROUTES: &[&str] = &["path = '/admin', allow = []"];
const PATTERN_ROUTES: &[&str] = &[
    "path = '/admin', allow = []",
    "pattern = '/[a-z]+/Secret[0-9]*/', allow = []",
    r"pattern = '/\.(git|env)', to = 'respond:403'",
    "pattern = '/$', max-requests = '1000000/s'",
    "pattern = '.', hsts = 'off'",
];
const REWRITING_ROUTES: &[&str] = &["path = '/admin', allow = []", "path = '/', rewrite = '/app/'"];

#[test]
#[ignore = "manual: a measurement, which needs optimized programs in HSM_E2E_BIN_DIR"]
fn no_path_costs_twenty_times_as_much_as_a_plain_one() {
    let testbed = Testbed::start();
    let mut highest = 0.0_f64;
    println!("| site | length | plain, µs | worst, µs | ratio | worst path |");
    println!("|---|---|---|---|---|---|");
    for (name, limit, routes) in [
        ("prefixes", "", PREFIX_ROUTES),
        ("patterns", "", PATTERN_ROUTES),
        ("rewriting", "", REWRITING_ROUTES),
        ("limited", "requests-per-ip = '1/h'", PATTERN_ROUTES),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let routes: Vec<_> = routes.iter().map(|&route| route.to_owned()).collect();
        let config = format!("[limits]\n{limit}\n{}", site("a", &["to = 'respond:200'"], &routes));
        let mut proxy = testbed.proxy(directory.path(), config.parse().unwrap());
        let pid = proxy.program().pid();
        let mut connection = Connection::open(proxy.address, &testbed.certificate);
        for length in LENGTHS {
            let plain = connection.cost(pid, &path("/segment", "", length), BATCH_SIZE);
            let shapes = FILLERS.iter().flat_map(|filler| ENDINGS.map(|ending| (filler, ending)));
            let costs = shapes.map(|(filler, ending)| {
                (
                    connection.cost(pid, &path(filler, ending, length), SEARCH_BATCH_SIZE),
                    filler,
                    ending,
                )
            });
            let (_, filler, ending) = costs.max_by(|a, b| a.0.total_cmp(&b.0)).unwrap();
            let worst = connection.cost(pid, &path(filler, ending, length), BATCH_SIZE);
            let ratio = worst / plain;
            println!(
                "| {name} | {length} | {plain:.1} | {worst:.1} | {ratio:.1} | {filler}…{ending} |"
            );
            highest = highest.max(ratio);
        }
    }
    assert!(highest <= MAX_RATIO, "a path costs {highest:.1} times as much as a plain one");
}

fn path(filler: &str, ending: &str, length: usize) -> String {
    let path = filler.repeat((length - ending.len()) / filler.len()) + ending;
    let padding = "a".repeat(length - path.len());
    path + &padding
}

/// An HTTP/2 connection. Client libraries don't index `:path`, so this one writes its own frames.
struct Connection {
    stream: StreamOwned<ClientConnection, TcpStream>,
    next_id: u32,
}

impl Connection {
    fn open(address: SocketAddr, ca: &Path) -> Self {
        let mut tls = tls_config_with_ca(ca).unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tls = ClientConnection::new(Arc::new(tls), "a.example.org".try_into().unwrap());
        let socket = TcpStream::connect(address).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut stream = StreamOwned::new(tls.unwrap(), socket);
        let settings = frame(4, 0, 0, &[]);
        let window_update = frame(8, 0, 0, &(1_u32 << 30).to_be_bytes());
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        stream.write_all(&[preface, settings, window_update].concat()).unwrap();
        Self { stream, next_id: 1 }
    }

    /// Returns the proxy's CPU time for one request in microseconds.
    fn cost(&mut self, proxy: Pid, path: &str, batch_size: usize) -> f64 {
        let batches = (0..BATCHES).map(|_| {
            let before = cpu_time(proxy);
            self.exchange_batch(path, batch_size);
            cpu_time(proxy).saturating_sub(before)
        });
        // The median, because the time of a running thread is accounted late.
        let mut times: Vec<_> = batches.collect();
        times.sort_unstable();
        times[BATCHES / 2] as f64 / 1000.0 / batch_size as f64
    }

    fn exchange_batch(&mut self, path: &str, size: usize) {
        let mut frames = Vec::new();
        for number in 0..size {
            // GET, https, and a literal `:authority` (RFC 7541).
            let mut block = b"\x82\x87\x01\x0da.example.org".to_vec();
            if number > 0 && path.len() < 4000 {
                block.push(0x80 | 62);
            } else {
                block.push(0x44);
                push_length(&mut block, path.len());
                block.extend(path.bytes());
            }
            frames.extend(frame(1, 5, self.next_id, &block));
            self.next_id += 2;
        }
        self.stream.write_all(&frames).unwrap();
        let mut ended = 0;
        while ended < size {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head).unwrap();
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            self.stream.read_exact(&mut vec![0; length as usize]).unwrap();
            match (head[3], head[4] & 1) {
                (0 | 1, 1) => ended += 1,
                (4, 0) => self.stream.write_all(&frame(4, 1, 0, &[])).unwrap(),
                (3 | 7, _) => panic!("the proxy reset the stream or connection for {path:.60}"),
                _ => {}
            }
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Appends the length of a string without Huffman coding (RFC 7541, section 5.1).
fn push_length(block: &mut Vec<u8>, length: usize) {
    block.push(length.min(127) as u8);
    let Some(mut rest) = length.checked_sub(127) else { return };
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
