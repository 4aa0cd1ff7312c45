//! Resolves and caches the addresses of upstream servers.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use http::uri::Authority;
use keycore_client::eyeballs;
use tokio::time::Instant;

use crate::http::authority::without_brackets;
use crate::http::respond::ForwardError;

/// One worker's cache of the addresses of a host name. The system resolver does not report TTLs, so
/// the refresh interval is configured.
pub(crate) struct AddressCache {
    interval: Duration,
    cached: RefCell<Option<Cached>>,
    next: Cell<usize>,
    /// Addresses that lost a connection race since the last lookup. They are tried last.
    slow: RefCell<Vec<SocketAddr>>,
}

struct Cached {
    addresses: Rc<[SocketAddr]>,
    since: Instant,
}

impl AddressCache {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, cached: RefCell::new(None), next: Cell::new(0), slow: RefCell::default() }
    }

    /// Returns all addresses, rotated on each call to spread the connections. If the lookup fails,
    /// returns the last known addresses.
    pub(super) async fn find(
        &self,
        authority: &Authority,
        port: u16,
    ) -> Result<Vec<SocketAddr>, ForwardError> {
        let host = without_brackets(authority.host());
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let cached = self.fresh();
        let addresses = match cached {
            Some(addresses) => addresses,
            None => match eyeballs::lookup(host, port).await {
                Ok(resolved) => self.store(resolved),
                Err(error) => self.stale().ok_or(ForwardError::NoAddress(error))?,
            },
        };
        let first = self.next.replace(self.next.get().wrapping_add(1)) % addresses.len();
        let (before, after) = addresses.split_at(first);
        let slow = self.slow.borrow();
        let (slow, mut ordered): (Vec<_>, Vec<_>) =
            after.iter().chain(before).copied().partition(|address| slow.contains(address));
        ordered.extend(slow);
        Ok(ordered)
    }

    /// Records that `winner` won the connection race. `tried` is in the order of the attempts.
    pub(super) fn record_winner(&self, tried: &[SocketAddr], winner: SocketAddr) {
        let before = tried.iter().take_while(|&&address| address != winner);
        let mut slow = self.slow.borrow_mut();
        for address in before {
            if !slow.contains(address) {
                slow.push(*address);
            }
        }
    }

    /// Whether the name still has this address.
    pub(super) fn contains(&self, address: &SocketAddr) -> bool {
        self.cached.borrow().as_ref().is_none_or(|cached| cached.addresses.contains(address))
    }

    fn fresh(&self) -> Option<Rc<[SocketAddr]>> {
        let cached = self.cached.borrow();
        let fresh = cached.as_ref().filter(|cached| cached.since.elapsed() < self.interval)?;
        Some(Rc::clone(&fresh.addresses))
    }

    fn stale(&self) -> Option<Rc<[SocketAddr]>> {
        let mut cached = self.cached.borrow_mut();
        let cached = cached.as_mut()?;
        self.slow.borrow_mut().clear();
        // Don't query a failing resolver again for every connection.
        cached.since = Instant::now();
        Some(Rc::clone(&cached.addresses))
    }

    fn store(&self, mut resolved: Vec<SocketAddr>) -> Rc<[SocketAddr]> {
        // Resolvers return the addresses in varying order. They are sorted, so that each one gets
        // its turn.
        resolved.sort_unstable();
        let resolved = eyeballs::interleave_families(resolved);
        self.slow.borrow_mut().clear();
        let addresses: Rc<[SocketAddr]> = resolved.into();
        self.cached
            .replace(Some(Cached { addresses: Rc::clone(&addresses), since: Instant::now() }));
        addresses
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn addresses(list: &[&str]) -> Vec<SocketAddr> {
        list.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_rotate_and_survive_failed_lookups() {
        let cached = AddressCache::new(Duration::from_secs(10));
        // This name never has an address (RFC 6761).
        let name: Authority = "upstream.invalid".parse().unwrap();
        assert!(matches!(cached.find(&name, 80).await, Err(ForwardError::NoAddress(_))));
        cached.store(addresses(&["10.0.0.1:80", "10.0.0.2:80"]));
        let first = cached.find(&name, 80).await.unwrap();
        let second = cached.find(&name, 80).await.unwrap();
        assert!(
            first.len() == 2 && second.len() == 2 && first[0] == second[1] && first[1] == second[0]
        );
        advance(Duration::from_secs(11)).await;
        assert!(cached.fresh().is_none());
        assert_eq!(
            cached.find(&name, 80).await.unwrap().len(),
            2,
            "a failed lookup returns stale addresses"
        );
        assert!(cached.fresh().is_some(), "the lookup is not retried immediately");
        cached.record_winner(&first, first[1]);
        for _ in 0..2 {
            let resolved = cached.find(&name, 80).await.unwrap();
            assert_eq!(resolved, [first[1], first[0]], "the slow address comes last");
        }
        cached.store(addresses(&["10.0.0.2:80"]));
        assert!(cached.contains(&first[0]) != cached.contains(&first[1]));
    }
}
