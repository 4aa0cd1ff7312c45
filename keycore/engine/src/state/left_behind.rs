//! Stops engines that can't follow the changes of their cluster any more.
//!
//! Such an engine would continue with the users and keys that it knew before, and deleted keys
//! could be used forever. So it refuses everything as soon as it notices.

use keycore_wire::Request;

use crate::denial::Denial;
use crate::error::{FollowError, LeftBehind, UnsealError};
use crate::state::Engine;

impl Engine {
    /// Returns the reason if this engine can no longer follow its cluster. It then refuses
    /// everything but hellos, pings and health checks until its process is restarted.
    pub fn left_behind(&self) -> Option<&LeftBehind> {
        self.left_behind.get()
    }

    /// Stops the engine if this error means that it can no longer follow its cluster.
    pub(crate) fn on_follow_error(&self, error: &FollowError) {
        // A sealed engine has no state that could be outdated.
        if self.sealing_keys.get().is_none() {
            return;
        }
        let reason = match error {
            // The engine's cluster was destroyed.
            FollowError::Unseal(UnsealError::AnotherCluster) => return self.clear_cluster_state(),
            FollowError::Unseal(UnsealError::MethodChanged) => LeftBehind::MethodChanged,
            FollowError::ClusterKeyPutBack { .. } | FollowError::Forged => {
                LeftBehind::PutBack(error.to_string())
            }
            _ => return,
        };
        let _ = self.left_behind.set(reason);
        self.set_identity(None);
    }

    /// Refuses the request if the engine can no longer follow its cluster.
    pub(crate) fn check_not_left_behind(&self, request: &Request<'_>) -> Result<(), Denial> {
        match self.left_behind() {
            Some(reason) if !request.row().health.allows_left_behind() => {
                Err(Denial::left_behind(reason))
            }
            _ => Ok(()),
        }
    }
}
