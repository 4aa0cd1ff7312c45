//! Leaves new clients in the kernel's queue until a worker can sign for them. No timeout of the
//! proxy runs there, so a slow first login delays their handshakes instead of failing them.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Worker;
use crate::shutdown::Shutdown;

/// Covers the replacement of a replica that froze during a commit.
const MAX_WAIT: Duration = Duration::from_secs(35);

/// The limit if some clients need no engine, and would wait for nothing.
const MAX_WAIT_WITH_PASSTHROUGHS: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Worker {
    /// Waits until the first login has succeeded or failed, or `stop` is requested.
    pub(super) async fn await_first_login(&self, stop: &mut Shutdown) {
        let has_passthroughs = self.serving().generation.sites.has_passthroughs();
        let limit = if has_passthroughs { MAX_WAIT_WITH_PASSTHROUGHS } else { MAX_WAIT };
        let login = async {
            while self.shared.keys.awaits_first_login() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = timeout(limit, login) => {}
            () = stop.requested() => {}
        }
    }
}
