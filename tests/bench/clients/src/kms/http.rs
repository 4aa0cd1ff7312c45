//! A minimal HTTP/1.1 client that posts JSON on a keep-alive connection and never retries.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::Error;
use crate::tls::Target;

pub(super) const HOST: &str = "localhost";

pub(super) struct Connection {
    address: SocketAddr,
    tls: Option<Target>,
    keep_alive: Option<BufReader<Box<dyn Stream>>>,
}

impl Connection {
    pub(super) fn new(address: SocketAddr, ca: Option<&Path>) -> Result<Self, Error> {
        let tls = ca.map(|ca| Target::new(address, ca, false)).transpose()?;
        Ok(Self { address, tls, keep_alive: None })
    }

    /// Posts `body`. Each line of `headers` must end with CRLF. Any status but 200 is an error.
    pub(super) fn post(&mut self, path: &str, headers: &str, body: &str) -> Result<Value, Error> {
        let mut stream = match self.keep_alive.take() {
            Some(stream) => stream,
            None => BufReader::new(self.connect()?),
        };
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: {HOST}\r\n{headers}content-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head)? == 0 {
                return Err("the server closed the connection".into());
            }
        }
        head.make_ascii_lowercase();
        let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
        let mut body = vec![0; header("content-length: ").ok_or("no Content-Length")?.parse()?];
        stream.read_exact(&mut body)?;
        self.keep_alive = (header("connection: ") != Some("close")).then_some(stream);
        match head.split(' ').nth(1).unwrap_or_default() {
            "200" => Ok(serde_json::from_slice(&body)?),
            status => Err(format!("{status} {}", String::from_utf8_lossy(&body).trim()).into()),
        }
    }

    fn connect(&self) -> Result<Box<dyn Stream>, Error> {
        if let Some(tls) = &self.tls {
            return Ok(Box::new(tls.connect()?));
        }
        let tcp = TcpStream::connect(self.address)?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(Duration::from_secs(30)))?;
        Ok(Box::new(tcp))
    }
}

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}
