//! An upstream that records each request, and sends the response that the request describes.
//!
//! `X-Reply: STATUS FRAMING LENGTH [DELAY]` describes it. The framing is `length`, `chunked` or
//! `close`, and the delay is in milliseconds. Each `X-Reply-Header: Name: value` adds a header, in
//! which `{self}` is the server's address and `{host}` the `Host` that it received.
//!
//! A WebSocket gets the text `tunnel`. With `X-Reply: echo` it then stays open, and echoes.

use std::io::{self, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use super::message::{Message, chunked, filler};

pub(crate) struct Echo {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(super) role: Role,
    /// Complete requests. Each is recorded before its response is sent.
    pub(super) requests: Receiver<Message>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Role {
    Application,
    /// Obeys `X-Auth-Reply` and `X-Auth-Reply-Header` instead.
    AuthService,
}

impl Echo {
    pub(crate) fn start(name: &str, role: Role) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let (recorder, requests) = mpsc::channel();
        // The thread ends with the test's process.
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let recorder = recorder.clone();
                std::thread::spawn(move || serve(&stream, role, &recorder));
            }
        });
        Self { name: name.to_owned(), address, role, requests }
    }
}

fn serve(mut stream: &TcpStream, role: Role, recorder: &Sender<Message>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    loop {
        let mut request = Message::read_head(&mut reader)?;
        if request.header("expect").is_some() {
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        request.read_body(&mut reader)?;
        let (response, closes) = respond(&request, role, stream.local_addr()?);
        let echoes = request.header("x-reply") == Some("echo");
        recorder.send(request).map_err(io::Error::other)?;
        stream.write_all(&response)?;
        if echoes {
            io::copy(&mut reader, &mut stream)?;
        }
        if closes {
            return Ok(());
        }
    }
}

/// Returns the response, and whether the connection closes after it.
fn respond(request: &Message, role: Role, address: SocketAddr) -> (Vec<u8>, bool) {
    let reply_header = match role {
        Role::Application if request.header("upgrade") == Some("websocket") => {
            let response = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\n\
                            Upgrade: websocket\r\n\r\ntunnel";
            return (response.into(), true);
        }
        Role::Application => "x-reply",
        Role::AuthService => "x-auth-reply",
    };
    let reply: Vec<_> = request.header(reply_header).unwrap_or("200 length 2").split(' ').collect();
    let &[status, framing, length, ref delay @ ..] = reply.as_slice() else { panic!("{reply:?}") };
    if let [delay] = delay {
        std::thread::sleep(Duration::from_millis(delay.parse().unwrap()));
    }
    let mut head = format!("HTTP/1.1 {status} Echo\r\n");
    let is_added = |name: &str| name.strip_suffix("-header") == Some(reply_header);
    for (_, header) in request.headers.iter().filter(|(name, _)| is_added(name)) {
        let header = header.replace("{self}", &address.to_string());
        head += &header.replace("{host}", request.header("host").unwrap_or_default());
        head += "\r\n";
    }
    let is_http10 = request.start[2] == "HTTP/1.0";
    // Some servers send a body with 204. The connection can't be reused after that.
    let mut closes = is_http10 || status == "204" || request.header("connection") == Some("close");
    let mut body = filler(length.parse().unwrap());
    match framing {
        "length" => head += &format!("Content-Length: {length}\r\n"),
        "chunked" if !is_http10 => {
            head += "Transfer-Encoding: chunked\r\n";
            body = chunked(&body);
        }
        _ => closes = true,
    }
    head += if closes { "Connection: close\r\n\r\n" } else { "\r\n" };
    if request.start[0] == "HEAD" || status == "304" {
        body.clear();
    }
    ([head.into_bytes(), body].concat(), closes)
}
