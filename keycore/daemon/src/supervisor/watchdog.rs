//! Has systemd restart the service if the supervisor is frozen.
//!
//! The supervisor sets the timeout itself. `WatchdogSec=` in the unit would also kill supervisors
//! of earlier releases, and working replicas that only custodians can unseal again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use keycore_service::notify;

use crate::config::{Config, Unseal};

/// The timeout, unless the unit has one.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(1);

/// Whether the watchdog is enabled.
#[derive(Default)]
pub(super) struct Watchdog(Arc<AtomicBool>);

impl Watchdog {
    /// Enables the watchdog if new replicas would unseal themselves, and disables it otherwise.
    pub(super) fn configure(&self, config: &Config) {
        self.0.store(config.unseal == Unseal::Secret && !config.device_unseals, Relaxed);
    }

    /// Feeds the watchdog from a thread. The main thread may wait for a stalled disk, and no
    /// replica could start meanwhile.
    pub(super) fn start(&self) {
        if std::env::var_os(notify::NOTIFY_SOCKET).is_none() {
            return;
        }
        let timeout = notify::watchdog_interval().map_or(DEFAULT_TIMEOUT, |half| half * 2);
        let is_enabled = Arc::clone(&self.0);
        let _stays_disabled =
            std::thread::Builder::new().name("watchdog".into()).spawn(move || {
                // One connection is kept, because descriptors may run out later.
                let Ok(mut manager) = notify::Notifier::from_env() else { return };
                loop {
                    let micros = if is_enabled.load(Relaxed) { timeout.as_micros() } else { 0 };
                    if manager.send(&format!("WATCHDOG_USEC={micros}\nWATCHDOG=1")).is_err() {
                        manager = notify::Notifier::from_env().unwrap_or(manager);
                    }
                    std::thread::sleep(timeout / 6);
                }
            });
    }
}
