//! Rate-limited logging about peers, so that a peer can't fill the disk through the log.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use keycore_audit::Peer;

use super::accept::Rejection;
use crate::connection::CloseReason;
use crate::logging::RateLimit;

/// Allows one log line of each kind per period.
#[derive(Debug, Default)]
pub(super) struct LogThrottle {
    users: RateLimit,
    full: RateLimit,
    identity: RateLimit,
    socket_setup: RateLimit,
    handshakes: RateLimit,
    accept: RateLimit,
    peers: RateLimit,
}

impl LogThrottle {
    /// Logs a connection that was closed before its first request.
    pub(super) fn rejected(&mut self, rejection: &Rejection, now: Duration) {
        let limit = match rejection {
            Rejection::User(_) | Rejection::OverflowUid(_) | Rejection::Credentials(_) => {
                &mut self.users
            }
            Rejection::Full(_) | Rejection::Busy(_) | Rejection::BusyNetwork { .. } => {
                &mut self.full
            }
            Rejection::NoIdentity | Rejection::Identity(_) => &mut self.identity,
            Rejection::SocketOptions { .. } | Rejection::Register { .. } => &mut self.socket_setup,
        };
        if let Some(suppressed) = limit.admit(now) {
            tracing::warn!(more = suppressed, "connection refused: {rejection}");
        }
    }

    /// Logs a remote client's failed TLS handshake.
    pub(super) fn handshake_failed(
        &mut self,
        address: SocketAddr,
        error: &io::Error,
        now: Duration,
    ) {
        if let Some(suppressed) = self.handshakes.admit(now) {
            tracing::warn!(more = suppressed, %address, "connection closed before the end of its \
                                            TLS handshake: {error}");
        }
    }

    /// Logs a failure of `accept`.
    pub(super) fn accept_failed(&mut self, error: &io::Error, now: Duration) {
        if let Some(suppressed) = self.accept.admit(now) {
            tracing::error!(more = suppressed, "can't accept connections: {error}; trying again");
        }
    }

    /// Logs a closed connection.
    pub(super) fn closed(&mut self, peer: Peer, reason: &CloseReason, now: Duration) {
        if !reason.is_misbehaviour() {
            tracing::debug!(%peer, "connection closed: {reason}");
        } else if let Some(suppressed) = self.peers.admit(now) {
            tracing::warn!(%peer, more = suppressed, "connection closed: {reason}");
        }
    }
}
