//! Notifications to the service manager.

use keycore_service::notify::NOTIFY_SOCKET;
pub(crate) use keycore_service::notify::{WATCHDOG_PID, watchdog_interval};

/// Sends `state` to the service manager, if there is one. A failure is logged.
pub(crate) fn notify(state: &str) {
    if let Err(error) = keycore_service::notify::send(state) {
        let address = std::env::var_os(NOTIFY_SOCKET).unwrap_or_default();
        tracing::warn!(%error, address = %address.display(), "can't notify the service manager");
    }
}
