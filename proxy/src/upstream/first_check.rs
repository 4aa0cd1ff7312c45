//! Lets clients wait until it is known which server should get them. After a start or a reload,
//! they would otherwise fail, or go to a backup, although the primary is healthy.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Group, ServerGroup, Tried};

/// The interval for polling the results, which another worker may produce.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Group {
    /// Whether a client must call [`Self::await_first_check`] before it chooses a server.
    pub(super) fn needs_first_check(&self, upstream: &ServerGroup, tried: &Tried) -> bool {
        upstream.has_roles && !tried.has_awaited_check && self.is_undecided(upstream)
    }

    /// Waits until a server can be chosen or all have failed, for at most `limit`.
    pub(super) async fn await_first_check(
        &self,
        upstream: &ServerGroup,
        tried: &mut Tried,
        limit: Duration,
    ) {
        tried.has_awaited_check = true;
        let start = Instant::now();
        while self.is_undecided(upstream) && start.elapsed() < limit {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a first lookup or health check may yield a better server than those that are up.
    fn is_undecided(&self, upstream: &ServerGroup) -> bool {
        let servers = self.servers.iter().zip(&upstream.members).filter_map(|(server, member)| {
            server.update();
            // In this order, a check that passes in between is not missed.
            let is_pending = server.is_pending();
            let is_up = server.is_up();
            (is_up || is_pending).then_some((member.is_backup, !is_up))
        });
        servers.min().is_some_and(|(_, is_pending)| is_pending)
    }
}
