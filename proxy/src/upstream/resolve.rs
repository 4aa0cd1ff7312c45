//! The addresses of an upstream's host name.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use http::uri::Authority;
use keycore_client::eyeballs;
use tokio::time::Instant;

use crate::http::authority::without_brackets;
use crate::http::respond::Failure;

/// The addresses of an upstream's host name, as one worker knows them. The system's resolver does
/// not tell how long DNS allows them to be kept, so the configuration sets it.
pub(crate) struct Addresses {
    interval: Duration,
    known: RefCell<Option<Known>>,
    next: Cell<usize>,
    /// Addresses that were slower than another one since the name was looked up. They are tried
    /// last.
    late: RefCell<Vec<SocketAddr>>,
}

struct Known {
    addresses: Rc<[SocketAddr]>,
    since: Instant,
}

impl Addresses {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, known: RefCell::new(None), next: Cell::new(0), late: RefCell::default() }
    }

    /// Returns all addresses, each time beginning with another one, so that all get connections. If
    /// the name can't be looked up any more, the last known addresses are returned.
    pub(super) async fn find(
        &self,
        authority: &Authority,
        port: u16,
    ) -> Result<Vec<SocketAddr>, Failure> {
        let host = without_brackets(authority.host());
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let known = self.fresh();
        let addresses = match known {
            Some(addresses) => addresses,
            None => match eyeballs::lookup(host, port).await {
                Ok(found) => self.learn(found),
                Err(error) => self.stale().ok_or(Failure::NoAddress(error))?,
            },
        };
        let first = self.next.replace(self.next.get().wrapping_add(1)) % addresses.len();
        let (before, after) = addresses.split_at(first);
        let late = self.late.borrow();
        let (late, mut in_time): (Vec<_>, Vec<_>) =
            after.iter().chain(before).copied().partition(|address| late.contains(address));
        in_time.extend(late);
        Ok(in_time)
    }

    /// Records that `first` responded first, among addresses that were tried in this order.
    pub(super) fn answered(&self, tried: &[SocketAddr], first: SocketAddr) {
        let before = tried.iter().take_while(|&&address| address != first);
        let mut late = self.late.borrow_mut();
        for address in before {
            if !late.contains(address) {
                late.push(*address);
            }
        }
    }

    /// Whether the name still has this address.
    pub(super) fn still_has(&self, address: &SocketAddr) -> bool {
        self.known.borrow().as_ref().is_none_or(|known| known.addresses.contains(address))
    }

    fn fresh(&self) -> Option<Rc<[SocketAddr]>> {
        let known = self.known.borrow();
        let fresh = known.as_ref().filter(|known| known.since.elapsed() < self.interval)?;
        Some(Rc::clone(&fresh.addresses))
    }

    fn stale(&self) -> Option<Rc<[SocketAddr]>> {
        let mut known = self.known.borrow_mut();
        let known = known.as_mut()?;
        self.late.borrow_mut().clear();
        // So a failing resolver is not asked again for each connection.
        known.since = Instant::now();
        Some(Rc::clone(&known.addresses))
    }

    fn learn(&self, mut found: Vec<SocketAddr>) -> Rc<[SocketAddr]> {
        // Resolvers return the addresses in varying order. They are sorted, so that each one gets
        // its turn.
        found.sort_unstable();
        let found = eyeballs::in_turn(found);
        self.late.borrow_mut().clear();
        let addresses: Rc<[SocketAddr]> = found.into();
        self.known.replace(Some(Known { addresses: Rc::clone(&addresses), since: Instant::now() }));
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
        let known = Addresses::new(Duration::from_secs(10));
        // This name never has an address (RFC 6761).
        let name: Authority = "upstream.invalid".parse().unwrap();
        assert!(matches!(known.find(&name, 80).await, Err(Failure::NoAddress(_))));
        known.learn(addresses(&["10.0.0.1:80", "10.0.0.2:80"]));
        let first = known.find(&name, 80).await.unwrap();
        let second = known.find(&name, 80).await.unwrap();
        assert!(
            first.len() == 2 && second.len() == 2 && first[0] == second[1] && first[1] == second[0]
        );
        advance(Duration::from_secs(11)).await;
        assert!(known.fresh().is_none());
        assert_eq!(known.find(&name, 80).await.unwrap().len(), 2, "there is no answer");
        assert!(known.fresh().is_some(), "and it is not asked for at once again");
        known.answered(&first, first[1]);
        for _ in 0..2 {
            let found = known.find(&name, 80).await.unwrap();
            assert_eq!(found, [first[1], first[0]], "the one that was late comes last");
        }
        known.learn(addresses(&["10.0.0.2:80"]));
        assert!(known.still_has(&first[0]) != known.still_has(&first[1]));
    }
}
