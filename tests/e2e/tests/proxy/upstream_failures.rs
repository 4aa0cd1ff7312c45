//! Upstreams that close connections: which requests are sent again, and what the log says.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;

use hsm_e2e::{ProxyProcess, Stack, address, binary, nginx, run, tool, wait};

/// The bytes with which a server answers a request before it closes, and the expected reason.
type Case = (&'static [u8], &'static str);

const HTTP1: [Case; 8] = [
    (b"", "it closed the connection; no response arrived"),
    (b"HTTP/1.1 200 OK\r\nA", "it closed the connection; the response head is incomplete"),
    (b"HTTP/1.2 200 OK\r\n\r\n", "its version is not HTTP/1.0 or HTTP/1.1"),
    (b"HTTP/1.1  200 OK\r\n\r\n", "lacks a status code after a single space"),
    (b"HTTP/1.1 200 OK\r\nA: \x01\r\n\r\n", "a control byte"),
    (b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n", "an invalid Content-Length"),
    (b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", "HTTP/1.0 response has a transfer"),
    (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", "9 bytes before the end: it closed the"),
];

const HTTP2: [Case; 3] = [
    (b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x02", "it sent RST_STREAM with INTERNAL_ERROR"),
    (
        b"\0\0\x0c\x07\0\0\0\0\0\0\0\0\x01\0\0\0\x0bbusy",
        "no response arrived; it sent GOAWAY with ENHANCE_YOUR_CALM (busy)",
    ),
    // An empty HEADERS frame on stream 0.
    (b"\0\0\0\x01\x04\0\0\0\0", "frames are invalid or too large (PROTOCOL_ERROR)"),
];

#[test]
fn the_log_says_what_the_upstream_did() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    // Without a body, the proxy's own HTTP/1 client sends the request; otherwise hyper does.
    for (scheme, body, cases) in [("http", "", &HTTP1[..]), ("http", "x", &HTTP1)]
        .into_iter()
        .chain(HTTP2.chunks(1).map(|case| ("h2c", "", case)))
    {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = format!("{scheme}://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            for ((response, _), socket) in cases.iter().zip(listener.incoming()) {
                let _ = answer(socket.unwrap(), scheme == "h2c", response);
            }
        });
        let log = directory.path().join("log");
        let mut command = Command::new(binary("hsm-proxy"));
        command.stderr(File::create(&log).unwrap());
        let [address] = address::free();
        let proxy =
            ProxyProcess::start_with_command(command, address, &stack, directory.path(), &to);
        proxy.await_login(&stack);
        let url = format!("https://localhost:{}/[1-{}]", address.port(), cases.len());
        run(stack.curl(&curl).args(["--data", body, &url]));
        for (_, reason) in cases {
            let is_logged = || fs::read_to_string(&log).unwrap().contains(reason);
            wait::eventually(&format!("the log has {reason:?}"), is_logged);
        }
    }
}

/// Answers the first request with `response`, and closes without a reset.
fn answer(mut socket: TcpStream, is_http2: bool, response: &[u8]) -> io::Result<()> {
    if is_http2 {
        socket.write_all(b"\0\0\0\x04\0\0\0\0\0")?;
        socket.read_exact(&mut [0; 24])?;
        // Reads frames up to the first HEADERS.
        let mut header = [0; 9];
        while header[3] != 1 {
            socket.read_exact(&mut header)?;
            socket.read_exact(&mut vec![0; u16::from_be_bytes([header[1], header[2]]).into()])?;
        }
    } else {
        socket.read_exact(&mut [0])?;
    }
    socket.write_all(response)?;
    socket.shutdown(std::net::Shutdown::Write)?;
    io::copy(&mut socket, &mut io::sink()).map(drop)
}

#[test]
#[ignore = "needs nginx"]
fn posts_survive_the_routine_goaway_of_nginx_and_run_once() {
    const COUNT: usize = 300;
    let [curl, nginx_path] = tool::require_all(["curl", "nginx"]);
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("access.log");
    let [server] = address::free();
    let http = format!(
        "log_format path $uri; server {{ listen {server} http2; keepalive_requests 7; \
         access_log {} path; return 204; }}",
        log.display()
    );
    let _nginx = nginx(&nginx_path, directory.path(), &http, server);
    let stack = Stack::in_front_of(&format!("h2c://{server}"));
    let statuses = run(stack
        .curl(&curl)
        .args(["--parallel", "--data", "x", "--write-out", "%{http_code} "])
        .arg(stack.url(&format!("/[001-{COUNT}]"))))
    .success();
    assert_eq!(statuses, "204 ".repeat(COUNT));
    let read_log = || fs::read_to_string(&log).unwrap();
    wait::eventually("nginx has logged all requests", || read_log().lines().count() >= COUNT);
    let mut paths: Vec<_> = read_log().lines().map(str::to_owned).collect();
    paths.sort();
    assert_eq!(paths, (1..=COUNT).map(|number| format!("/{number:03}")).collect::<Vec<_>>());
}
