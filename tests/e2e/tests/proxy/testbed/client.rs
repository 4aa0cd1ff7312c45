//! A blocking client that sends the same request in any HTTP version.

use std::collections::HashMap;
use std::fmt;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use h2::client::SendRequest;
use hsm_bench_clients::http3::{self, Error};
use rustls::client::Resumption;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde::Deserialize;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

use super::message::{Message, chunked};

/// Only a server that hangs reaches this.
const TIMEOUT: Duration = Duration::from_secs(50);

type Http1Stream = BufReader<StreamOwned<ClientConnection, TcpStream>>;

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
pub(crate) enum Version {
    #[serde(rename = "1.0")]
    Http10,
    #[default]
    #[serde(rename = "1.1")]
    Http11,
    #[serde(rename = "2")]
    Http2,
    #[serde(rename = "3")]
    Http3,
}

#[derive(Clone, Default)]
pub(crate) struct Request {
    pub(crate) version: Version,
    pub(crate) method: String,
    /// The name for SNI and `Host`. The client adds the port.
    pub(crate) host: String,
    pub(crate) target: String,
    /// Lines like `Name: value`.
    pub(crate) headers: Vec<String>,
    pub(crate) body: Option<Vec<u8>>,
    /// Whether the body is sent without `Content-Length`.
    pub(crate) is_chunked: bool,
}

impl Request {
    pub(crate) fn new(method: &str, host: &str, target: &str) -> Self {
        let [method, host, target] = [method, host, target].map(str::to_owned);
        Self { method, host, target, ..Self::default() }
    }

    fn http1_head(&self, port: u16) -> String {
        let version = if self.version == Version::Http10 { "1.0" } else { "1.1" };
        let Self { method, target, host, .. } = self;
        let mut head = format!("{method} {target} HTTP/{version}\r\nHost: {host}:{port}\r\n");
        for header in &self.headers {
            head += &format!("{header}\r\n");
        }
        match &self.body {
            Some(_) if self.is_chunked => head += "Transfer-Encoding: chunked\r\n",
            Some(body) => head += &format!("Content-Length: {}\r\n", body.len()),
            None => {}
        }
        head + "\r\n"
    }

    fn http1_body(&self) -> Vec<u8> {
        let body = self.body.as_deref().unwrap_or_default();
        if self.is_chunked { chunked(body) } else { body.to_vec() }
    }

    /// The head for HTTP/2 and HTTP/3.
    fn builder(&self, port: u16) -> http::request::Builder {
        let uri = format!("https://{}:{port}{}", self.host, self.target);
        let mut builder = http::Request::builder().method(self.method.as_str()).uri(uri);
        for header in &self.headers {
            let (name, value) = header.split_once(':').unwrap();
            builder = builder.header(name, value.trim().as_bytes());
        }
        match &self.body {
            Some(body) if !self.is_chunked => builder.header("content-length", body.len()),
            _ => builder,
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {} {:?} {}", self.method, self.target, self.version, self.host)?;
        self.headers.iter().try_for_each(|header| write!(formatter, " [{header}]"))?;
        let framing = if self.is_chunked { "chunked" } else { "length" };
        self.body.iter().try_for_each(|body| write!(formatter, " body={framing}:{}", body.len()))
    }
}

/// Keeps one connection for each host and version.
pub(crate) struct Client {
    pub(crate) address: SocketAddr,
    tls: Arc<ClientConfig>,
    has_tls: bool,
    http1: HashMap<String, Http1Stream>,
    http2: HashMap<String, SendRequest<Bytes>>,
    http3: HashMap<String, http3::Connection>,
    runtime: Arc<Runtime>,
}

impl Client {
    pub(crate) fn new(address: SocketAddr, ca: &Path) -> Self {
        let mut tls = http3::tls_config_with_ca(ca).unwrap();
        tls.resumption = Resumption::default();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self {
            address,
            tls: Arc::new(tls),
            has_tls: true,
            http1: HashMap::new(),
            http2: HashMap::new(),
            http3: HashMap::new(),
            runtime: Arc::new(runtime),
        }
    }

    /// Makes the client use plain HTTP. Its HTTP/2 requests still name the scheme `https`.
    pub(crate) fn without_tls(self) -> Self {
        Self { has_tls: false, ..self }
    }

    /// Returns the final response, with its whole body. A connection that fails is not reused.
    pub(crate) fn send(&mut self, request: &Request) -> Result<Message, Error> {
        if matches!(request.version, Version::Http10 | Version::Http11) {
            return self.send_http1(request);
        }
        let runtime = Arc::clone(&self.runtime);
        let exchange = async {
            match request.version {
                Version::Http2 => self.send_http2(request).await,
                _ => self.send_http3(request).await,
            }
        };
        let response = runtime.block_on(async { tokio::time::timeout(TIMEOUT, exchange).await });
        response.unwrap_or_else(|_| panic!("no response to {request}"))
    }

    /// Sends an HTTP/1.1 head, waits for `100 Continue`, and sends half of the body. The returned
    /// function sends the rest and reads the response.
    pub(crate) fn begin_upload(&self, mut request: Request) -> impl FnOnce() -> Message + use<> {
        request.headers.push("Expect: 100-continue".into());
        let mut stream = self.connect_http1(&request.host).unwrap();
        stream.get_mut().write_all(request.http1_head(self.address.port()).as_bytes()).unwrap();
        assert_eq!(Message::read_head(&mut stream).unwrap().status(), "100");
        let mut body = request.http1_body();
        let rest = body.split_off(body.len() / 2);
        stream.get_mut().write_all(&body).unwrap();
        move || {
            stream.get_mut().write_all(&rest).unwrap();
            read_response(&mut stream, &request).unwrap().0
        }
    }

    /// Opens a WebSocket that an echo server keeps open. Returns `None` if the upgrade fails.
    pub(crate) fn open_tunnel(&self, host: &str, target: &str) -> Option<Http1Stream> {
        let mut request = Request::new("GET", host, target);
        let headers = ["Connection: upgrade", "Upgrade: websocket", "X-Reply: echo"];
        request.headers = headers.map(str::to_owned).into();
        let mut stream = self.connect_http1(host).ok()?;
        stream.get_mut().write_all(request.http1_head(self.address.port()).as_bytes()).ok()?;
        (Message::read_head(&mut stream).ok()?.status() == "101").then_some(stream)
    }

    fn connect_http1(&self, host: &str) -> Result<Http1Stream, Error> {
        let socket = TcpStream::connect(self.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let tls = ClientConnection::new(Arc::clone(&self.tls), host.to_owned().try_into()?)?;
        Ok(BufReader::new(StreamOwned::new(tls, socket)))
    }

    fn send_http1(&mut self, request: &Request) -> Result<Message, Error> {
        if !self.has_tls {
            let mut socket = TcpStream::connect(self.address)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            let head = request.http1_head(self.address.port());
            socket.write_all(&[head.into(), request.http1_body()].concat())?;
            return Ok(read_response(&mut BufReader::new(socket), request)?.0);
        }
        let idle = self.http1.remove(&request.host);
        let mut stream = idle.map_or_else(|| self.connect_http1(&request.host), Ok)?;
        let head = request.http1_head(self.address.port());
        // A server that refuses the request may close the connection before it has read the body.
        let _closed = stream.get_mut().write_all(&[head.into(), request.http1_body()].concat());
        let (response, is_delimited) = read_response(&mut stream, request)?;
        // For the same reason, it may close the connection without notice. nginx does after 412.
        if is_delimited
            && response.status() != "412"
            && request.body.is_none()
            && request.version == Version::Http11
            && response.header("connection") != Some("close")
        {
            self.http1.insert(request.host.clone(), stream);
        }
        Ok(response)
    }

    async fn send_http2(&mut self, request: &Request) -> Result<Message, Error> {
        let sender = match self.http2.remove(&request.host) {
            Some(sender) => sender,
            None if !self.has_tls => {
                let socket = tokio::net::TcpStream::connect(self.address).await?;
                socket.set_nodelay(true)?;
                let (sender, connection) = h2::client::handshake(socket).await?;
                tokio::spawn(connection);
                sender
            }
            None => {
                let mut tls = ClientConfig::clone(&self.tls);
                tls.alpn_protocols = vec![b"h2".to_vec()];
                let socket = tokio::net::TcpStream::connect(self.address).await?;
                socket.set_nodelay(true)?;
                let name = request.host.clone().try_into()?;
                let stream = TlsConnector::from(Arc::new(tls)).connect(name, socket).await?;
                let (sender, connection) = h2::client::handshake(stream).await?;
                tokio::spawn(connection);
                sender
            }
        };
        let mut sender = sender.ready().await?;
        let head = request.builder(self.address.port()).body(()).unwrap();
        let (response, mut upload) = sender.send_request(head, request.body.is_none())?;
        if let Some(body) = &request.body {
            upload.send_data(body.clone().into(), true)?;
        }
        let (head, mut download) = response.await?.into_parts();
        let mut body = Vec::new();
        while let Some(data) = download.data().await {
            let data = match data {
                // The response is complete, and the server doesn't need the rest of the request.
                Err(error) if error.reason() == Some(h2::Reason::NO_ERROR) => break,
                data => data?,
            };
            body.extend_from_slice(&data);
            download.flow_control().release_capacity(data.len())?;
        }
        // The rest of a refused body would use up the connection's flow control window.
        if request.body.is_none() {
            self.http2.insert(request.host.clone(), sender);
        }
        Ok(Message::from_response(&head, body))
    }

    async fn send_http3(&mut self, request: &Request) -> Result<Message, Error> {
        let connection = match self.http3.remove(&request.host) {
            Some(connection) => connection,
            None => {
                let client = http3::Client::new(self.address, ClientConfig::clone(&self.tls))?;
                client.connect(&request.host).await?
            }
        };
        let mut stream = connection.begin(request.builder(self.address.port())).await?;
        // A server that refuses the request stops the upload.
        if let Some(body) = &request.body {
            let _stopped = stream.send_data(body.clone().into()).await;
        }
        let _stopped = stream.finish().await;
        let (head, ()) = stream.recv_response().await?.into_parts();
        let mut body = Vec::new();
        while let Some(data) = stream.recv_data().await? {
            body.extend_from_slice(data.chunk());
        }
        self.http3.insert(request.host.clone(), connection);
        Ok(Message::from_response(&head, body))
    }
}

/// Returns the final response, and whether it ended before the connection did.
fn read_response(stream: &mut impl BufRead, request: &Request) -> Result<(Message, bool), Error> {
    let mut response = Message::read_head(stream)?;
    while response.status() == "100" {
        response = Message::read_head(stream)?;
    }
    // Fails if the previous response on this connection had excess bytes.
    assert!(matches!(&*response.start[0], "HTTP/1.0" | "HTTP/1.1"), "{request}: {response:?}");
    let is_empty = request.method == "HEAD" || matches!(response.status(), "204" | "304");
    let is_delimited = response.status() != "101" && (is_empty || response.read_body(stream)?);
    if !is_delimited
        && let Err(error) = stream.read_to_end(&mut response.body)
        // nginx may close without `close_notify`.
        && error.kind() != ErrorKind::UnexpectedEof
    {
        return Err(error.into());
    }
    Ok((response, is_delimited))
}
