//! Alerts that end a handshake before the server has said anything else.

use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::error::HandshakeError;

/// Fatal alerts of RFC 8446, section 6, that rustls does not send by itself, as plaintext records.
/// Nothing is encrypted before the server's first message, and each of these alerts is the first.
pub(super) const MISSING_EXTENSION: [u8; 7] = alert(109);
pub(super) const UNRECOGNIZED_NAME: [u8; 7] = alert(112);
pub(super) const INTERNAL_ERROR: [u8; 7] = alert(80);

/// The description in the alert to a client whose TLS is too old.
pub(super) const PROTOCOL_VERSION: u8 = 70;

pub(super) const fn alert(description: u8) -> [u8; 7] {
    const FATAL: u8 = 2;
    [21, 3, 3, 0, 2, FATAL, description]
}

pub(super) const fn description(alert: [u8; 7]) -> u8 {
    alert[6]
}

/// Ends the connection with an alert. The result is `error`, unless the client is gone already.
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
        Err(gone) => HandshakeError::Gone(gone),
    }
}
