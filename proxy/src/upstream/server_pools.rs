//! One worker's pools for the addresses of a server.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tracing::warn;

use super::Settings;
use super::addresses::Endpoints;
use super::balance::{Affinity, Balancer, Candidate};
use super::endpoint::Rank;
use super::group::{Member, Server};
use super::pool::Pool;
use super::restart::RestartQueue;
use crate::boxed::spawn_local;
use crate::config::Balance;
use crate::http::respond::ForwardError;
use crate::pause;
use crate::peers::connection::ClientConnection;

/// A pool for each address of a server. It is a copy of the shared set, so requests take no lock.
pub(super) struct ServerPools {
    pub(super) server: Arc<Server>,
    settings: Rc<Settings>,
    has_bound_connections: Rc<Cell<bool>>,
    changes: RefCell<watch::Receiver<Option<Endpoints>>>,
    /// In the order of the server's addresses: oldest first.
    pools: RefCell<Vec<Rc<Pool>>>,
    is_resolved: Cell<bool>,
    balancer: Balancer,
    /// The task that closes the idle connections of removed addresses if no request does. A
    /// controller may have thousands of names, so theirs are left to `timeouts.upstream-idle`.
    follower: Option<AbortHandle>,
    pub(super) restart_queue: RestartQueue,
}

/// The address that a request should go to, if that is healthy.
#[derive(Clone, Copy)]
pub(super) enum Pinned {
    /// The address with this hash.
    Address(u64),
    /// The oldest address. Clients stay there when a name gains a second one.
    Oldest,
}

impl ServerPools {
    pub(super) fn new(
        server: &Arc<Server>,
        settings: &Rc<Settings>,
        has_bound_connections: &Rc<Cell<bool>>,
    ) -> Rc<Self> {
        let mut changes = server.addresses.subscribe();
        changes.mark_changed();
        Rc::new_cyclic(|this| Self {
            server: Arc::clone(server),
            settings: Rc::clone(settings),
            has_bound_connections: Rc::clone(has_bound_connections),
            changes: RefCell::new(changes),
            pools: RefCell::default(),
            is_resolved: Cell::new(false),
            balancer: Balancer::new(server.options.hash_balance_factor),
            follower: server.addresses.dns_name().map(|_| {
                spawn_local(follow(Weak::clone(this), server.addresses.subscribe())).abort_handle()
            }),
            restart_queue: RestartQueue::default(),
        })
    }

    /// Applies any change of the addresses, and returns their number.
    pub(super) fn update(&self) -> usize {
        if self.changes.borrow().has_changed().unwrap_or(false) {
            self.rebuild();
        }
        self.pools.borrow().len()
    }

    #[cold]
    fn rebuild(&self) {
        let endpoints = self.changes.borrow_mut().borrow_and_update().clone();
        self.is_resolved.set(endpoints.is_some());
        let endpoints = endpoints.unwrap_or_default();
        let previous = self.pools.take().into_iter();
        let mut previous: HashMap<_, _> =
            previous.map(|pool| (Arc::as_ptr(pool.endpoint()), pool)).collect();
        let pools = endpoints.iter().map(|endpoint| {
            previous.remove(&Arc::as_ptr(endpoint)).unwrap_or_else(|| {
                let server = Arc::clone(&self.server);
                let endpoint = Arc::clone(endpoint);
                Rc::new(Pool::new(server, endpoint, &self.settings, &self.has_bound_connections))
            })
        });
        self.pools.replace(pools.collect());
        previous.values().for_each(|pool| pool.drain());
    }

    /// Whether a request must call [`Self::resolve`] first.
    pub(super) fn is_unresolved(&self) -> bool {
        !self.is_resolved.get()
    }

    /// Whether any address is neither down, ejected nor on standby.
    pub(super) fn is_up(&self) -> bool {
        self.pools.borrow().iter().any(|pool| pool.endpoint().rank() == Some(Rank::Up))
    }

    /// Whether the first lookup, or the required first check of an address, has not ended.
    pub(super) fn is_pending(&self) -> bool {
        (self.is_unresolved() && !self.server.addresses.has_lookup_failed())
            || self.pools.borrow().iter().any(|pool| pool.endpoint().health.is_pending())
    }

    /// Waits for the first addresses of a name, and logs a failure.
    pub(super) async fn resolve(&self) -> Result<(), ForwardError> {
        let limit = self.settings.connect;
        let resolved = pause::timeout(limit, pin!(self.server.addresses.resolve())).await;
        self.update();
        let resolved = resolved.unwrap_or_else(|_elapsed| {
            let reason = format!("no answer within {limit:?}");
            Err(ForwardError::NoAddress(std::io::Error::other(reason)))
        });
        if let Err(reason) = &resolved
            && let Some(suppressed) = self.server.log_throttle.admit()
        {
            warn!(upstream = %self.server.url, %reason, more_before = suppressed, "request failed");
        }
        resolved
    }

    /// Describes the server to its group's balancer. Returns `None` if no address is left to try.
    pub(super) fn candidate(
        &self,
        member: &Member,
        affinity: Affinity,
        tried: &[Rc<Pool>],
    ) -> Option<Candidate> {
        if self.is_unresolved() {
            // Only a request that belongs to this server is worth a wait for its first lookup.
            let has_affinity = affinity.hash.is_some() || affinity.sticky_server.is_some();
            let is_up = has_affinity && !self.server.addresses.has_lookup_failed();
            let rank = if is_up { Rank::Up } else { Rank::Ejected };
            return Some(Candidate::idle(rank, member.weight, member.hash));
        }
        let pools = self.pools.borrow();
        let untried = pools.iter().filter(|pool| !contains(tried, pool));
        let endpoints = untried.map(|pool| (&**pool.endpoint(), pool.in_flight()));
        Candidate::new(member.weight, member.hash, endpoints)
    }

    /// Chooses an address that is not in `tried`.
    pub(super) fn choose(
        &self,
        balance: Balance,
        hash: Option<u64>,
        pinned: Option<Pinned>,
        tried: &[Rc<Pool>],
    ) -> Option<Rc<Pool>> {
        let pools = self.pools.borrow();
        if let [only] = pools.as_slice() {
            let is_usable = !contains(tried, only) && !only.endpoint().health.is_down();
            return is_usable.then(|| Rc::clone(only));
        }
        let sticky_server = pinned.and_then(|pinned| {
            pools.iter().position(|pool| match pinned {
                Pinned::Address(hash) => pool.endpoint().hash == hash,
                Pinned::Oldest => pool.endpoint().rank() == Some(Rank::Up),
            })
        });
        let candidates = pools.iter().map(|pool| {
            let endpoint = &**pool.endpoint();
            let candidate = Candidate::new(1, endpoint.hash, [(endpoint, pool.in_flight())]);
            candidate.filter(|_| !contains(tried, pool))
        });
        let index = self.balancer.choose(balance, Affinity { hash, sticky_server }, candidates)?;
        Some(Rc::clone(&pools[index]))
    }

    /// Returns the pool of each address.
    pub(super) fn all(&self) -> Vec<Rc<Pool>> {
        self.pools.borrow().clone()
    }

    /// Whether any address that is not in `tried` can get a request.
    pub(super) fn has_untried(&self, tried: &[Rc<Pool>]) -> bool {
        let pools = self.pools.borrow();
        pools.iter().any(|pool| !contains(tried, pool) && !pool.endpoint().health.is_down())
    }

    /// Whether the server has at most one address of each family, and so is presumably one host.
    pub(super) fn is_one_host(&self) -> bool {
        match self.pools.borrow().as_slice() {
            [] | [_] => true,
            [one, other] => one.endpoint().is_ipv6() != other.endpoint().is_ipv6(),
            _ => false,
        }
    }

    /// Returns the address to which `client` has an authenticated connection.
    pub(super) fn login_of(&self, client: &Rc<ClientConnection>) -> Option<Pinned> {
        let pools = self.pools.borrow();
        let pool = pools.iter().find(|pool| pool.logins.has(client))?;
        Some(Pinned::Address(pool.endpoint().hash))
    }

    /// Closes the connections that were kept for a client that has disconnected.
    pub(super) fn forget(&self, client: &Rc<ClientConnection>) {
        self.pools.borrow().iter().for_each(|pool| pool.forget(client));
    }
}

impl Drop for ServerPools {
    fn drop(&mut self) {
        if let Some(follower) = &self.follower {
            follower.abort();
        }
    }
}

async fn follow(pools: Weak<ServerPools>, mut changes: watch::Receiver<Option<Endpoints>>) {
    while changes.changed().await.is_ok() {
        let Some(pools) = pools.upgrade() else { return };
        pools.update();
    }
}

fn contains(pools: &[Rc<Pool>], pool: &Rc<Pool>) -> bool {
    pools.iter().any(|other| Rc::ptr_eq(other, pool))
}
