//! Keys of session tickets (RFC 8446, section 4.6.1; RFC 5077).
//!
//! The keys come from the engines, so a ticket is valid on all workers, on all proxies of the same
//! crypto user, and after a restart. Each period has its own key, which is deleted once its tickets
//! have expired. So a later compromise of a proxy does not expose sessions recorded earlier.
//!
//! When the engines end the proxy's session, it drops their keys and fetches them again. This is
//! how `hsm user recover` replaces the keys of running proxies.

mod reset_key;
mod ring;
mod ticketer;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use rustls::server::ProducesTickets;
use tokio::time::{Instant, sleep};

use crate::config::TicketKeySource;
use crate::signing::keys::{KeySource, LoginState, TICKET_PERIOD, TicketSecret, TicketSecretError};
use crate::throttle::Throttle;
use crate::unix_time;
use reset_key::ResetKey;
use ring::Ring;
use ticketer::Ticketer;

/// How long a key encrypts new tickets, in seconds. It decrypts them for one more period, so a
/// ticket is valid for one to two periods.
///
/// Period numbers depend on this length. If it changes, proxies of different versions delete each
/// other's keys (`hsm-proxy-tickets-N`).
pub(crate) const PERIOD: u64 = TICKET_PERIOD;

/// The delay before retrying a key that could not be fetched.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time between checks of the system clock, which may be adjusted.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// How often the state of the login is polled.
const LOGIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many old periods are searched if the key source can't list its keys: ten days.
const CLEANUP_PERIODS: u64 = 40;

/// The ticket keys of this process. They survive reloads.
pub(crate) struct TicketKeys {
    /// Read at each handshake, and written four times a day. The lock is held only while a pointer
    /// is copied.
    ring: RwLock<Arc<Ring>>,
    /// Changed only under the write lock of `ring`.
    is_wiped: AtomicBool,
    log_throttle: Throttle,
}

impl TicketKeys {
    /// Starts with a random key, which is used until the engines provide one.
    pub(crate) fn new() -> Result<Arc<Self>, rustls::Error> {
        let mut ring = Ring::default();
        ring.generate_local(period_now())?;
        Ok(Arc::new(Self {
            ring: RwLock::new(Arc::new(ring)),
            is_wiped: AtomicBool::new(false),
            log_throttle: Throttle::with_burst(1, Duration::from_secs(600)),
        }))
    }

    /// Returns a ticketer whose tickets are valid only in this context.
    pub(super) fn ticketer_for(self: &Arc<Self>, context: [u8; 32]) -> Arc<dyn ProducesTickets> {
        Arc::new(Ticketer::new(Arc::clone(self), context))
    }

    /// Returns a ticketer for the messages with which proxies share limits. It has its own context,
    /// so that no message is valid as a ticket.
    pub(crate) fn for_shared_limits(self: &Arc<Self>) -> Arc<dyn ProducesTickets> {
        Arc::new(Ticketer::new(Arc::clone(self), *b"hsm-proxy shared limits format 1"))
    }

    /// Returns the QUIC stateless reset key for this address. It is derived from the ticket key, so
    /// a new process can reset the connections of one that crashed.
    pub(crate) fn reset_key(
        self: &Arc<Self>,
        address: SocketAddr,
    ) -> Arc<dyn quinn_proto::crypto::HmacKey> {
        Arc::new(ResetKey::new(Arc::clone(self), address))
    }

    /// Drops all keys permanently.
    pub(crate) fn wipe(&self) {
        let mut ring = self.ring.write().unwrap_or_else(PoisonError::into_inner);
        self.is_wiped.store(true, Relaxed);
        *ring = Arc::default();
    }

    /// Rotates the keys until they are wiped. Runs on one worker and uses its connections to the
    /// engines.
    /// `source` is called in each iteration, since a reload may change the setting.
    pub(crate) async fn rotate(
        self: Arc<Self>,
        source: impl Fn() -> TicketKeySource,
        keys: Arc<dyn KeySource>,
    ) {
        let mut last_cleanup = None;
        let mut login = keys.login_state();
        while !self.is_wiped.load(Relaxed) {
            let now = period_now();
            let source = source();
            let complete = match source {
                // Shared limits and QUIC's stateless resets need the keys, too.
                TicketKeySource::Engines | TicketKeySource::Off => self.fetch(&*keys, now).await,
                TicketKeySource::Process => {
                    // Other proxies still have the shared keys, but their tickets must no longer be
                    // accepted here.
                    self.drop_shared(now);
                    true
                }
            };
            if complete && source != TicketKeySource::Process && last_cleanup != Some(now) {
                last_cleanup = delete_unused(&*keys, now).await.ok().map(|()| now);
            }
            let delay = if complete { MAX_SLEEP.min(until_next_period()) } else { RETRY_INTERVAL };
            login = self.watch_login(&*keys, login, delay).await;
        }
    }

    /// Waits for `delay`, or until the login differs from `previous`. Returns its state.
    async fn watch_login(
        &self,
        keys: &dyn KeySource,
        previous: LoginState,
        delay: Duration,
    ) -> LoginState {
        let end = Instant::now() + delay;
        let mut login = previous;
        while login == previous && Instant::now() < end {
            sleep(LOGIN_POLL_INTERVAL.min(end.saturating_duration_since(Instant::now()))).await;
            login = keys.login_state();
        }
        if login.ended_sessions != previous.ended_sessions {
            // The keys may be revoked, and the next login may not succeed for a long time.
            self.drop_shared(period_now());
        } else if login != previous {
            // The proxy may have missed a revocation while it was disconnected.
            self.update(|ring| {
                ring.mark_stale();
                Ok(())
            });
        }
        login
    }

    /// Fetches the keys of the last, this and the next period. Returns false if that has to be
    /// tried again soon.
    async fn fetch(&self, keys: &dyn KeySource, now: u64) -> bool {
        for (period, create) in [(now, true), (now.saturating_sub(1), false), (now + 1, true)] {
            if self.ring().is_fresh(period) {
                continue;
            }
            match keys.ticket_secret(period, create).await {
                Ok(secret) => self.update(|ring| {
                    match &secret {
                        Some(secret) => ring.insert(period, secret),
                        None => ring.remove(period),
                    }
                    ring.advance(now);
                    Ok(())
                }),
                Err(TicketSecretError::NotOffered) => {
                    self.update(|ring| ring.generate_local(now));
                    return true;
                }
                Err(TicketSecretError::Refused(reason)) => {
                    self.warn_of_missing_key(period, &reason);
                    self.update(|ring| {
                        ring.remove(period);
                        ring.generate_local(now)
                    });
                }
                Err(TicketSecretError::LoggedOut(reason)) => {
                    tracing::debug!(reason, "no ticket keys without a login");
                    self.drop_shared(now);
                    return false;
                }
                // The existing keys stay in use.
                Err(TicketSecretError::Unreachable(reason)) => {
                    tracing::debug!(reason, period, "no ticket key yet");
                    self.update(|ring| {
                        ring.advance(now);
                        Ok(())
                    });
                    return false;
                }
            }
        }
        self.update(|ring| {
            ring.advance(now);
            Ok(())
        });
        true
    }

    fn warn_of_missing_key(&self, period: u64, reason: &str) {
        if let Some(suppressed) = self.log_throttle.admit() {
            tracing::warn!(
                reason,
                period,
                held_back = suppressed,
                "no ticket keys from the engines: sessions resume on this process only, and not \
                 after a restart"
            );
        }
    }

    /// Drops the keys from the engines, and continues with a key of this process.
    fn drop_shared(&self, now: u64) {
        self.update(|ring| {
            ring.drop_shared();
            ring.generate_local(now)
        });
    }

    fn ring(&self) -> Arc<Ring> {
        Arc::clone(&self.ring.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn update(&self, change: impl FnOnce(&mut Ring) -> Result<(), rustls::Error>) {
        let mut ring = Ring::clone(&self.ring());
        match change(&mut ring) {
            Ok(()) => {
                let mut current = self.ring.write().unwrap_or_else(PoisonError::into_inner);
                if !self.is_wiped.load(Relaxed) {
                    *current = Arc::new(ring);
                }
            }
            // The random number generator failed. The next iteration retries.
            Err(error) => tracing::error!(%error, "no new ticket key"),
        }
    }
}

impl fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketKeys(…)")
    }
}

/// Deletes the keys whose tickets have expired, and those that a wrong clock has left behind.
async fn delete_unused(keys: &dyn KeySource, now: u64) -> Result<(), TicketSecretError> {
    let periods = match keys.ticket_periods().await {
        Err(TicketSecretError::NotOffered | TicketSecretError::Refused(_)) => {
            (now.saturating_sub(CLEANUP_PERIODS)..now).collect()
        }
        listed => listed?,
    };
    for period in periods.into_iter().filter(|period| !ring::is_in_use(*period, now)) {
        match keys.forget_ticket_secret(period).await {
            // Another attempt would fail too.
            Err(TicketSecretError::NotOffered | TicketSecretError::Refused(_)) => {}
            deleted => deleted?,
        }
    }
    Ok(())
}

fn period_now() -> u64 {
    unix_time::now() / PERIOD
}

fn until_next_period() -> Duration {
    Duration::from_secs(PERIOD - unix_time::now() % PERIOD)
}

#[cfg(test)]
mod tests;
