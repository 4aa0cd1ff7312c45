//! Alerts that abort a handshake before the server's first message.

use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::error::HandshakeError;

/// Fatal alerts (RFC 8446, section 6) that rustls does not send itself. They are plaintext records,
/// because each is sent as the server's first message.
pub(super) const MISSING_EXTENSION: Refusal = Refusal::Alert(alert(109));
pub(super) const UNRECOGNIZED_NAME: Refusal = Refusal::Alert(alert(112));
pub(super) const HANDSHAKE_FAILURE: Refusal = Refusal::Alert(alert(40));
pub(super) const ACCESS_DENIED: Refusal = Refusal::Alert(alert(49));
pub(super) const NO_APPLICATION_PROTOCOL: Refusal = Refusal::Alert(alert(120));
pub(super) const INTERNAL_ERROR: Refusal = Refusal::Alert(alert(80));

/// The alert description for a client whose TLS version is too old.
pub(super) const PROTOCOL_VERSION: u8 = 70;

pub(super) const fn alert(description: u8) -> [u8; 7] {
    const FATAL: u8 = 2;
    [21, 3, 3, 0, 2, FATAL, description]
}

/// How a client is refused.
#[derive(Clone, Copy)]
pub(super) enum Refusal {
    Alert([u8; 7]),
    /// The connection is closed without an alert. Chromium then reloads the page by itself, which
    /// it never does after a TLS error.
    Temporary,
}

pub(super) const fn description(alert: [u8; 7]) -> u8 {
    alert[6]
}

/// Sends the alert, if any. Returns `error`, unless the client has already disconnected.
pub(super) async fn refuse<IO: AsyncWrite + Unpin>(
    io: &mut IO,
    refusal: Refusal,
    error: HandshakeError,
) -> HandshakeError {
    let Refusal::Alert(alert) = refusal else { return error };
    let sent = async {
        io.write_all(&alert).await?;
        io.shutdown().await
    };
    match sent.await {
        Ok(()) => error,
        Err(write_error) => HandshakeError::Disconnected(write_error),
    }
}
