//! An upstream that sends Early Hints, and then delays the document. nginx does neither.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use super::content::HINTS;

/// The time that the application needs for the document.
const SERVER_TIME: Duration = Duration::from_millis(500);

/// Serves the files below `root` until the process exits.
pub(super) fn start(root: &Path) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let root = root.to_owned();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let root = root.clone();
            thread::spawn(move || serve(&stream, &root));
        }
    });
    Ok(address)
}

fn serve(mut stream: &TcpStream, root: &Path) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    while let Some(request) = lines.next() {
        let _end_of_head = lines.find(String::is_empty);
        let path = request.split(' ').nth(1).unwrap_or_default();
        if path == HINTS.path("index.html") {
            let hint = format!("HTTP/1.1 103 Early Hints\r\nLink: {}\r\n\r\n", HINTS.preloads());
            stream.write_all(hint.as_bytes())?;
            thread::sleep(SERVER_TIME);
        }
        let kind = match path.rsplit('.').next() {
            Some("css") => "text/css",
            Some("js") => "text/javascript",
            Some("gif") => "image/gif",
            _ => "text/html",
        };
        // The servers' readiness checks request other paths.
        let body = fs::read(root.join(path.trim_start_matches('/'))).unwrap_or("hello".into());
        // Browsers keep what they preload in their cache.
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nCache-Control: max-age=60\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), &body].concat())?;
    }
    Ok(())
}
