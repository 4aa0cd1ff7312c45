//! Closes the connections that have been idle longest, so that new clients can be admitted.
//!
//! nginx keeps its idle connections in a queue. Here they are searched for, so that a request costs
//! nothing unless there is a shortage.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use tokio::time::Instant;

use super::activity::{Activity, Waiting};
use crate::peers::connection::Protocol;

/// A client that has just had a response is likely to send its next request, which HTTP/1 would
/// lose. New clients wait at most this long for an idle connection.
const MIN_IDLE_TIME: Duration = Duration::from_millis(500);

/// How close the number of connections is to its limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    Near,
    /// New clients wait.
    Reached,
}

/// The HTTP connections of one worker.
#[derive(Default)]
pub(crate) struct OpenConnections(RefCell<HashMap<*const Activity, Entry>>);

struct Entry {
    activity: Arc<Activity>,
    protocol: Protocol,
    waker: Waker,
}

/// Guard that keeps a connection in [`OpenConnections`].
pub(super) struct Registration {
    connections: Rc<OpenConnections>,
    key: *const Activity,
}

impl OpenConnections {
    /// Adds a connection. `waker` is woken once its activity is marked as evicted.
    pub(super) fn register(
        self: &Rc<Self>,
        activity: &Arc<Activity>,
        protocol: Protocol,
        waker: Waker,
    ) -> Registration {
        let key = Arc::as_ptr(activity);
        self.0.borrow_mut().insert(key, Entry { activity: Arc::clone(activity), protocol, waker });
        Registration { connections: Rc::clone(self), key }
    }

    /// Evicts idle connections until `wanted` are closing. Returns the number of new evictions.
    pub(crate) fn evict(&self, wanted: usize, limit: Limit) -> usize {
        let entries = self.0.borrow();
        let now = Instant::now();
        let mut closing = 0;
        let mut idle = Vec::new();
        for entry in entries.values() {
            if entry.activity.is_evicted() {
                closing += 1;
            } else if let Some(since) = evictable_since(&entry.activity, entry.protocol, now) {
                match entry.activity.reading_deadline().filter(|deadline| *deadline > now) {
                    None => idle.push((since, entry)),
                    // Its client may lose a response, so it is the last choice.
                    Some(deadline) if limit == Limit::Reached => idle.push((deadline, entry)),
                    Some(_) => {}
                }
            }
        }
        let count = wanted.saturating_sub(closing);
        if count < idle.len() {
            idle.select_nth_unstable_by_key(count, |(since, _)| *since);
            idle.truncate(count);
        }
        for (_, entry) in &idle {
            entry.activity.set_evicted(true);
            entry.waker.wake_by_ref();
        }
        idle.len()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connections.0.borrow_mut().remove(&self.key);
    }
}

/// Returns since when a connection has been idle, if that is long enough to evict it.
pub(super) fn evictable_since(
    activity: &Activity,
    protocol: Protocol,
    now: Instant,
) -> Option<Instant> {
    if activity.has_open_request() {
        return None;
    }
    if let Some(start) = activity.unused_since() {
        return (now - start >= MIN_IDLE_TIME).then_some(start);
    }
    // This is cheap, whereas `waiting` may ask the kernel what was delivered.
    let last_response = activity.idle_since()?;
    if now - last_response < MIN_IDLE_TIME {
        return None;
    }
    let since = match activity.waiting() {
        Waiting::NextRequest(since) => since,
        // These bytes were no request, and pings must not keep a connection open.
        Waiting::Head(_) if protocol != Protocol::Http1 => {
            last_response.max(activity.delivery().last_progress)
        }
        _ => return None,
    };
    (now - since >= MIN_IDLE_TIME).then_some(since)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::activity::{InFlight, PendingUpload};

    #[tokio::test(start_paused = true)]
    async fn a_client_that_may_still_read_is_evicted_last_and_only_at_the_limit() {
        for (limit, wanted, expected) in [
            (Limit::Near, 2, [false, true]),
            (Limit::Reached, 1, [false, true]),
            (Limit::Reached, 2, [true, true]),
        ] {
            let connections = Rc::new(OpenConnections::default());
            let activities = [(); 2].map(|()| Arc::new(Activity::new()));
            activities[0].extend_reading(Instant::now() + Duration::from_secs(60));
            let mut registrations = Vec::new();
            for activity in &activities {
                drop(InFlight::begin(activity, false));
                let waker = Waker::noop().clone();
                registrations.push(connections.register(activity, Protocol::Http3, waker));
                tokio::time::advance(MIN_IDLE_TIME).await;
            }
            connections.evict(wanted, limit);
            assert_eq!(activities.map(|activity| activity.is_evicted()), expected);
        }
    }

    #[test]
    fn a_request_that_is_not_in_flight_prevents_an_eviction() {
        for was_used in [false, true] {
            let activity = Arc::new(Activity::new());
            if was_used {
                drop(InFlight::begin(&activity, true));
            }
            let later = Instant::now() + Duration::from_secs(60);
            let is_evictable = |protocol| evictable_since(&activity, protocol, later).is_some();

            activity.count_heads(1, true);
            assert!(!is_evictable(Protocol::Http1), "used: {was_used}");
            activity.count_heads(1, false);
            assert!(is_evictable(Protocol::Http1));

            activity.set_has_streams(true);
            assert!(!is_evictable(Protocol::Http2), "used: {was_used}");
            activity.set_has_streams(false);
            assert!(is_evictable(Protocol::Http2));

            let upload = PendingUpload::begin(&activity);
            assert!(!is_evictable(Protocol::Http3), "used: {was_used}");
            drop(upload);
            assert!(is_evictable(Protocol::Http3));
        }
    }
}
