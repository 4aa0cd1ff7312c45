//! Decides when slow handshakes must make room for other clients.

use std::time::Duration;

use super::Worker;
use crate::metrics::Shortage;
use crate::peers::handshake_timer::Pressure;

/// How long a failed `accept` counts. Every slow handshake checks the pressure in this time.
const DESCRIPTOR_SHORTAGE: Duration = Duration::from_secs(2);

impl Worker {
    /// Returns the pressure on all handshakes.
    pub(super) fn pressure(&self) -> Pressure {
        let (available, limit) = self.shared.connections.available();
        if is_scarce(available, limit)
            || self.shared.metrics.shortages.is_recent(&Shortage::Descriptors, DESCRIPTOR_SHORTAGE)
        {
            Pressure::Shortage
        } else if self.shutdown.is_requested() {
            Pressure::Drain
        } else {
            Pressure::None
        }
    }

    /// Returns the pressure on a handshake that also counts toward a further `limit`.
    pub(super) fn pressure_with(&self, available: usize, limit: usize) -> Pressure {
        if is_scarce(available, limit) { Pressure::Shortage } else { self.pressure() }
    }
}

/// A shortage begins before the limit is reached, because some clients are refused at the limit.
fn is_scarce(available: usize, limit: usize) -> bool {
    available < limit.div_ceil(10)
}
