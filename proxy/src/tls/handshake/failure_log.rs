//! Rate-limited logging of failed handshakes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keycore_service::proxy_output::HANDSHAKE_FAILED;

use super::error::{Category, HandshakeError};
use crate::throttle::Throttle;

/// Burst size of each category, in lines.
const BURST: u64 = 50;

/// The interval between lines once the burst is used up. That allows about 20 MB per day.
const PERIOD: Duration = Duration::from_secs(1);

/// The target of the first line about each kind of client fault. `hsm-proxy dev` shows only those.
const FIRST: &str = concat!(module_path!(), "::first");

/// Writes a line for each failed handshake. Each category has its own throttle, so a port scan
/// can neither suppress the lines about signing failures nor fill the disk.
pub(crate) struct FailureLog {
    throttles: [Throttle; Category::ALL.len()],
    has_occurred: [AtomicBool; Category::ALL.len()],
}

impl FailureLog {
    pub(crate) fn new() -> Self {
        Self {
            throttles: Category::ALL.map(|_| Throttle::with_burst(BURST, PERIOD)),
            has_occurred: Category::ALL.map(|_| AtomicBool::new(false)),
        }
    }

    /// Logs a failed handshake with `client`, which requested the name `sni`.
    pub(crate) fn failed(&self, client: SocketAddr, sni: Option<&str>, error: &HandshakeError) {
        let category = error.category();
        let Some(suppressed) = self.throttles[category as usize].admit() else { return };
        let client = SocketAddr::new(client.ip().to_canonical(), client.port());
        let name = category.label();
        // The name is the only text in this line that a client chooses, and rustls accepts only DNS
        // names.
        let sni = sni.unwrap_or("-");
        if category.is_server_fault() {
            tracing::warn!(
                category = name, %client, sni, %error, held_back = suppressed,
                "{HANDSHAKE_FAILED}"
            );
        } else if !self.has_occurred[category as usize].swap(true, Ordering::Relaxed) {
            tracing::info!(
                target: FIRST, category = name, %client, sni, %error, held_back = suppressed,
                "{HANDSHAKE_FAILED}"
            );
        } else {
            tracing::info!(
                category = name, %client, sni, %error, held_back = suppressed,
                "{HANDSHAKE_FAILED}"
            );
        }
    }
}
