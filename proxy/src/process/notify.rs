//! Notifications to the service manager.

use std::io;
use std::os::fd::AsFd;

use keycore_service::notify::{NOTIFY_SOCKET, Notifier};
pub(crate) use keycore_service::notify::{WATCHDOG_PID, watchdog_interval};

/// Sends `state` to the service manager, if there is one. A failure is logged.
pub(crate) fn notify(state: &str) {
    if let Err(error) = keycore_service::notify::send(state) {
        let address = std::env::var_os(NOTIFY_SOCKET).unwrap_or_default();
        tracing::warn!(%error, address = %address.display(), "can't notify the service manager");
    }
}

/// Whether the service manager keeps file descriptors across a restart. systemd sets the variable
/// from version 254 on, and the unit does for older ones.
pub(crate) fn has_descriptor_store() -> bool {
    std::env::var_os("FDSTORE").is_some_and(|capacity| capacity != "0")
}

/// Leaves listening sockets with the service manager. It passes them to the next process, or closes
/// them if the service is stopped.
pub(crate) fn store_listeners(listeners: &[impl AsFd]) -> io::Result<()> {
    let notifier = Notifier::from_env()?;
    listeners.iter().try_for_each(|listener| {
        notifier.send_with_descriptor("FDSTORE=1\nFDNAME=listener", listener.as_fd())
    })
}

/// Makes the service manager close its copies of the stored sockets.
pub(crate) fn release_stored_listeners() {
    notify("FDSTOREREMOVE=1\nFDNAME=listener");
}
