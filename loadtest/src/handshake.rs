//! One handshake on a new connection, followed by a clean shutdown.

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustls::HandshakeKind;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::failure::Failure;
use crate::target::Target;
use crate::target::request_path::RequestPath;

/// How long the server may take to close the connection after the client's `close_notify`. This is
/// not part of the latency.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a handshake at one address before the next one is tried.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);

/// An established connection: the client has verified the chain, name and signature, and has sent
/// its Finished.
pub(crate) struct Connection {
    stream: TlsStream<TcpStream>,
}

/// The negotiated parameters, for the report.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Negotiated {
    pub(crate) version: String,
    pub(crate) cipher_suite: String,
    pub(crate) key_exchange: String,
}

/// Tries the target's addresses until a handshake succeeds. Also returns whether a fallback address
/// was used. `first` is true if this client has no ticket yet.
pub(crate) async fn handshake(
    target: &Target,
    name: &ServerName<'static>,
    first: bool,
) -> Result<(Connection, bool), Failure> {
    let mut addresses = target.addresses();
    let mut used_fallback = false;
    while let Some(address) = addresses.next() {
        let attempt = handshake_at(address, target, name, first);
        if addresses.len() == 0 {
            return attempt.await.map(|connection| (connection, used_fallback));
        }
        match tokio::time::timeout(FALLBACK_TIMEOUT, attempt).await {
            Ok(Ok(connection)) => return Ok((connection, used_fallback)),
            Ok(Err(Failure::Connect(_) | Failure::Closed | Failure::Io(_))) | Err(_) => {
                used_fallback = true;
            }
            Ok(Err(failure)) => return Err(failure),
        }
    }
    Err(Failure::Timeout)
}

async fn handshake_at(
    address: SocketAddr,
    target: &Target,
    name: &ServerName<'static>,
    first: bool,
) -> Result<Connection, Failure> {
    let tcp = TcpStream::connect(address).await.map_err(Failure::Connect)?;
    tcp.set_nodelay(true).map_err(Failure::Io)?;
    // The client closes last (see `finish`) and sends a reset, so no port stays in TIME_WAIT,
    // however long the load runs.
    tcp.set_zero_linger().map_err(Failure::Io)?;
    let stream = target.connector.connect(name.clone(), tcp).await.map_err(Failure::from_stream)?;
    let resumed = stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed);
    match (resumed, target.resume && !first) {
        (true, false) => Err(Failure::Resumed),
        (false, true) => Err(Failure::NotResumed),
        _ => Ok(Connection { stream }),
    }
}

impl Connection {
    pub(crate) fn negotiated(&self) -> Negotiated {
        let connection = self.stream.get_ref().1;
        let name = |name: Option<String>| name.unwrap_or_else(|| "unknown".to_owned());
        Negotiated {
            version: name(connection.protocol_version().map(|version| format!("{version:?}"))),
            cipher_suite: name(
                connection.negotiated_cipher_suite().map(|suite| format!("{:?}", suite.suite())),
            ),
            key_exchange: name(
                connection
                    .negotiated_key_exchange_group()
                    .map(|group| format!("{:?}", group.name())),
            ),
        }
    }

    /// Requests `path` and reads the response to its end.
    pub(crate) async fn request(
        &mut self,
        name: &ServerName<'_>,
        path: &RequestPath,
    ) -> Result<(), Failure> {
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: {}\r\nuser-agent: hsm-loadtest\r\n\
             connection: close\r\n\r\n",
            name.to_str()
        );
        self.stream.write_all(request.as_bytes()).await.map_err(Failure::from_stream)?;
        self.stream.flush().await.map_err(Failure::from_stream)?;
        let mut head = [0; 12];
        self.stream.read_exact(&mut head).await.map_err(Failure::from_stream)?;
        match &head {
            [b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'0' | b'1', b' ', b'2' | b'3', ..] => {}
            [b'H', b'T', b'T', b'P', b'/', .., a, b, c]
                if head[9..].iter().all(u8::is_ascii_digit) =>
            {
                let status = [*a, *b, *c];
                return Err(Failure::Http(Cow::Owned(
                    String::from_utf8_lossy(&status).into_owned(),
                )));
            }
            _ => return Err(Failure::Http(Cow::Borrowed("not an HTTP/1 answer"))),
        }
        let mut body = [0; 16 * 1024];
        loop {
            match self.stream.read(&mut body).await {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) => return Err(Failure::from_stream(error)),
            }
        }
    }

    /// Sends `close_notify` and lets the server close first. If the server rejected the client's
    /// last flight, its alert arrives now, and the handshake counts as failed.
    pub(crate) async fn finish(mut self) -> Result<(), Failure> {
        self.stream.get_mut().1.send_close_notify();
        match tokio::time::timeout(CLOSE_TIMEOUT, self.read_to_end()).await {
            Ok(Err(alert @ Failure::Alert(_))) => Err(alert),
            Ok(Err(other @ (Failure::Tls(_) | Failure::Certificate(_)))) => Err(other),
            // After `close_notify`, it doesn't matter how and when the server closes the
            // connection.
            Ok(Ok(()) | Err(_)) | Err(_) => Ok(()),
        }
    }

    async fn read_to_end(&mut self) -> Result<(), Failure> {
        self.stream.flush().await.map_err(Failure::from_stream)?;
        // Session tickets may still arrive. The buffer is small because thousands of tasks each
        // have one.
        let mut buffer = [0; 512];
        while self.stream.read(&mut buffer).await.map_err(Failure::from_stream)? > 0 {}
        // The server's close_notify has arrived; its FIN may follow.
        let tcp = self.stream.get_mut().0;
        while read_plain(tcp, &mut buffer).await? > 0 {}
        Ok(())
    }
}

async fn read_plain(tcp: &mut TcpStream, buffer: &mut [u8]) -> Result<usize, Failure> {
    tcp.read(buffer).await.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => Failure::Closed,
        _ => Failure::Io(error),
    })
}
