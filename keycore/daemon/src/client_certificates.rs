//! Tracks when the certificates of remote clients expire. Most clients, such as the PKCS#11
//! library, have no monitoring of their own.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use keycore_service::expiry::Expiry;

/// How long a certificate is tracked after its last connection, in seconds.
const RETENTION: i64 = 3_600;

/// Maximum number of tracked certificates.
const MAX_TRACKED: usize = 10_000;

/// The certificates of the clients that are connected or were connected recently, by subject and
/// expiry.
#[derive(Default)]
pub(crate) struct ClientCertificates(Mutex<HashMap<(String, i64), Tracked>>);

struct Tracked {
    /// Each connection holds a clone.
    expiry: Arc<Expiry>,
    last_connected: Option<i64>,
}

impl ClientCertificates {
    /// Tracks a client's certificate. The connection must keep the result while it is open.
    pub(crate) fn track(&self, expiry: Expiry) -> Option<Arc<Expiry>> {
        let mut tracked = self.lock();
        if tracked.len() >= MAX_TRACKED {
            return None;
        }
        let entry = tracked
            .entry((expiry.subject().to_owned(), expiry.expires_at()))
            .or_insert_with(|| Tracked { expiry: Arc::new(expiry), last_connected: None });
        entry.last_connected = None;
        Some(Arc::clone(&entry.expiry))
    }

    /// Returns the warnings, earliest expiry first. Forgets the certificates that have no
    /// connection and were renewed or not used recently.
    pub(crate) fn warnings(&self, now: i64) -> Vec<String> {
        let mut tracked = self.lock();
        let mut newest = HashMap::<String, i64>::new();
        for (subject, expires_at) in tracked.keys() {
            let latest = newest.entry(subject.clone()).or_insert(*expires_at);
            *latest = (*latest).max(*expires_at);
        }
        tracked.retain(|(subject, expires_at), entry| {
            Arc::strong_count(&entry.expiry) > 1
                || newest.get(subject) == Some(expires_at)
                    && now - *entry.last_connected.get_or_insert(now) < RETENTION
        });
        let mut warnings: Vec<_> = tracked
            .values()
            .filter_map(|entry| Some((entry.expiry.expires_at(), entry.expiry.warning(now)?)))
            .collect();
        warnings.sort_unstable();
        warnings.into_iter().map(|(_, warning)| warning).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(String, i64), Tracked>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_lasts_until_the_certificate_is_renewed_or_unused() {
        let clients = ClientCertificates::default();
        let connect = |name: &str, until| clients.track(Expiry::new(name.to_owned(), None, until));
        let old = connect("a", 10);
        drop(connect("b", 20));
        let _renewed = connect("a", i64::MAX);
        assert_eq!(clients.warnings(0), ["a expires within a day", "b expires within a day"]);
        drop(old);
        assert_eq!(clients.warnings(RETENTION - 1), ["b has expired"]);
        assert_eq!(clients.warnings(RETENTION), [""; 0]);
    }
}
