//! Alerts that abort a handshake before the server's first message.

use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::error::HandshakeError;

/// Fatal alerts (RFC 8446, section 6) that rustls does not send itself. They are plaintext records,
/// because each is sent as the server's first message.
pub(super) const MISSING_EXTENSION: [u8; 7] = alert(109);
pub(super) const UNRECOGNIZED_NAME: [u8; 7] = alert(112);
pub(super) const HANDSHAKE_FAILURE: [u8; 7] = alert(40);
pub(super) const ACCESS_DENIED: [u8; 7] = alert(49);
pub(super) const NO_APPLICATION_PROTOCOL: [u8; 7] = alert(120);
pub(super) const INTERNAL_ERROR: [u8; 7] = alert(80);

/// The alert description for a client whose TLS version is too old.
pub(super) const PROTOCOL_VERSION: u8 = 70;

pub(super) const fn alert(description: u8) -> [u8; 7] {
    const FATAL: u8 = 2;
    [21, 3, 3, 0, 2, FATAL, description]
}

pub(super) const fn description(alert: [u8; 7]) -> u8 {
    alert[6]
}

/// Sends an alert and closes the connection. Returns `error`, unless the client has already
/// disconnected.
pub(super) async fn refuse<IO: AsyncWrite + Unpin>(
    io: &mut IO,
    alert: &[u8],
    error: HandshakeError,
) -> HandshakeError {
    let sent = async {
        io.write_all(alert).await?;
        io.shutdown().await
    };
    match sent.await {
        Ok(()) => error,
        Err(write_error) => HandshakeError::Disconnected(write_error),
    }
}
