//! The packets that precede TLS in PostgreSQL's protocol ("Message Flow" in its manual).
//!
//! Each has a 32-bit length, which includes itself, and a 32-bit code.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// The length of the two fields that every packet has.
const HEAD_LEN: u32 = 8;

const CANCEL_REQUEST: u32 = 80_877_102;
const SSL_REQUEST: u32 = 80_877_103;
const GSSENC_REQUEST: u32 = 80_877_104;

/// A `CancelRequest` has a process ID and a key, of 4 bytes or, since protocol 3.2, up to 256.
const MIN_CANCEL_LEN: u32 = HEAD_LEN + 4 + 4;
const MAX_CANCEL_LEN: u32 = HEAD_LEN + 4 + 256;

/// PostgreSQL's limit for a `StartupMessage`.
const MAX_STARTUP_LEN: u32 = 4 + 10_000;

/// The fields of the `ErrorResponse` to a client without TLS. PostgreSQL sends the same SQLSTATE if
/// only `hostssl` rules would match.
const TLS_REQUIRED: &[u8] =
    b"SFATAL\0VFATAL\0C28000\0Mthis server requires TLS\0HConnect with sslmode=verify-full.\0\0";

/// The same if no server can be reached. With this SQLSTATE, libpq tries its next host, and
/// `pg_isready` reports that connections are rejected.
const UNAVAILABLE: &[u8] =
    b"SFATAL\0VFATAL\0C57P03\0Mthe proxy has no database server for this client\0\0";

/// How a client begins its connection. It has no `Debug`, because a cancellation key is a secret.
#[derive(PartialEq, Eq)]
pub(crate) enum Preamble {
    /// There is no PostgreSQL packet, and nothing was read. The client may use direct TLS.
    Absent,
    /// The client's `SSLRequest` was accepted, so its ClientHello follows.
    SslRequest,
    /// A whole `CancelRequest`. libpq sends it without TLS, even for a session with TLS.
    Cancel(Vec<u8>),
}

/// Why a client's first packets were refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PreambleError {
    /// The connection ended or failed.
    #[error(transparent)]
    Disconnected(#[from] io::Error),
    /// The client sent a `StartupMessage`, and was answered with an error.
    #[error("the PostgreSQL client does not use TLS: it needs sslmode=verify-full")]
    NoTls,
    /// The client did not wait for the reply, or an attacker has added data (CVE-2021-23214).
    #[error("the PostgreSQL client sent unencrypted data after its SSLRequest")]
    DataAfterRequest,
    /// A `CancelRequest` names no host.
    #[error("can't cancel a query without TLS: give each PostgreSQL stream an address of its own")]
    AmbiguousCancel,
    /// A `CancelRequest` exceeds its stream's rate limit.
    #[error("too many PostgreSQL cancel requests without TLS: restrict the stream with `allow`")]
    TooManyCancels,
    /// The packet is unknown, repeated or of the wrong length.
    #[error("the client sent neither TLS nor a valid PostgreSQL packet")]
    Invalid,
}

/// Reads and answers a client's packets up to its ClientHello. The caller must apply a timeout.
/// `is_available` returns whether the client could reach a server with TLS.
///
/// # Errors
///
/// [`PreambleError`]; the connection can't be used after it.
pub(crate) async fn read_preamble(
    client: &mut TcpStream,
    is_available: impl FnOnce() -> bool,
) -> Result<Preamble, PreambleError> {
    // Every valid length begins with a zero byte, and no TLS record does.
    let mut first = [0];
    if client.peek(&mut first).await? == 0 || first != [0] {
        return Ok(Preamble::Absent);
    }
    let mut head = read_head(client).await?;
    if head == (HEAD_LEN, GSSENC_REQUEST) {
        // libpq asks for this first if the user has a Kerberos ticket.
        client.write_all(b"N").await?;
        head = read_head(client).await?;
    }
    match head {
        (HEAD_LEN, SSL_REQUEST) => {
            // Data that arrives later reaches rustls, so it is never mistaken for decrypted data.
            if rustix::io::ioctl_fionread(&*client).map_err(io::Error::from)? > 0 {
                return Err(PreambleError::DataAfterRequest);
            }
            client.write_all(b"S").await?;
            Ok(Preamble::SslRequest)
        }
        (length @ MIN_CANCEL_LEN..=MAX_CANCEL_LEN, CANCEL_REQUEST) => {
            let mut packet = encode_head(length, CANCEL_REQUEST);
            packet.resize(length as usize, 0);
            client.read_exact(&mut packet[HEAD_LEN as usize..]).await?;
            Ok(Preamble::Cancel(packet))
        }
        // The code of a `StartupMessage` is the major and minor version of the protocol.
        (length @ HEAD_LEN..=MAX_STARTUP_LEN, version) if version >> 16 == 3 => {
            let error = if is_available() { TLS_REQUIRED } else { UNAVAILABLE };
            refuse_startup(client, length - HEAD_LEN, error).await?;
            Err(PreambleError::NoTls)
        }
        _ => Err(PreambleError::Invalid),
    }
}

/// Answers the `StartupMessage` that follows the TLS handshake with an error, because no server can
/// be reached. The caller must apply a timeout.
pub(crate) async fn refuse_unavailable(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    let (length, _) = read_head(client).await?;
    refuse_startup(client, length.clamp(HEAD_LEN, MAX_STARTUP_LEN) - HEAD_LEN, UNAVAILABLE).await?;
    client.shutdown().await
}

/// Asks a server for TLS. Unlike direct TLS, this also works before PostgreSQL 17.
///
/// # Errors
///
/// If the server declines. Its own message is not shown, because it is not authenticated.
pub(crate) async fn request_tls(
    server: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    server.write_all(&encode_head(HEAD_LEN, SSL_REQUEST)).await?;
    check_reply(server.read_u8().await?)
}

/// Like [`request_tls`], for a blocking socket.
pub(crate) fn request_tls_blocking(server: &mut (impl io::Read + io::Write)) -> io::Result<()> {
    server.write_all(&encode_head(HEAD_LEN, SSL_REQUEST))?;
    let mut reply = [0];
    server.read_exact(&mut reply)?;
    check_reply(reply[0])
}

/// Succeeds if the server answers an `SSLRequest` as PostgreSQL does, with or without TLS.
pub(crate) async fn probe(server: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    server.write_all(&encode_head(HEAD_LEN, SSL_REQUEST)).await?;
    let mut reply = [0; 2];
    let length = server.read(&mut reply).await?;
    match reply[..length] {
        [b'S' | b'N'] | [b'E', ..] => Ok(()),
        [] => Err(io::Error::other("it closes the connection")),
        _ => Err(io::Error::other("it uses another protocol")),
    }
}

/// Whether a server's first bytes can be the reply to a `StartupMessage`.
pub(crate) fn is_startup_reply(bytes: &[u8]) -> bool {
    matches!(bytes, [b'R' | b'E' | b'v', 0, ..])
}

fn check_reply(reply: u8) -> io::Result<()> {
    match reply {
        b'S' => Ok(()),
        _ => Err(io::Error::other("the server declines TLS: does postgresql.conf have ssl = on?")),
    }
}

/// Returns the length and the code of a packet.
async fn read_head(client: &mut (impl AsyncRead + Unpin)) -> io::Result<(u32, u32)> {
    let head = client.read_u64().await?;
    Ok(((head >> 32) as u32, head as u32))
}

fn encode_head(length: u32, code: u32) -> Vec<u8> {
    [length.to_be_bytes(), code.to_be_bytes()].concat()
}

async fn refuse_startup(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    unread: u32,
    error: &[u8],
) -> io::Result<()> {
    // Closing a socket with unread data resets it, and the client could lose the response.
    tokio::io::copy(&mut (&mut *client).take(unread.into()), &mut tokio::io::sink()).await?;
    let length = (4 + error.len() as u32).to_be_bytes();
    client.write_all(&[b"E", &length[..], error].concat()).await
}
