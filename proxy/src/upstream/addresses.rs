//! The replaceable set of addresses of a server, and connections to them.

use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use keycore_client::eyeballs;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::sleep;

use super::endpoint::{Endpoint, Rank, hash};
use super::health::{HealthPolicy, ServerState};
use super::lookup::{LookupResult, lookup};
use super::stream::Stream;
use crate::config::UpstreamAddress;
use crate::http::authority::without_brackets;
use crate::http::respond::ForwardError;

/// How long to wait for an address before also trying the others (RFC 8305, section 8).
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// The addresses of a server, shared by all workers. [`Self::replace`] changes them without a
/// reload.
pub(crate) struct Addresses {
    target: UpstreamAddress,
    /// The host, unless it is an IP address.
    name: Option<Box<str>>,
    pub(super) policy: HealthPolicy,
    /// Oldest first. `None` until the name has resolved.
    endpoints: watch::Sender<Option<Endpoints>>,
    has_lookup_failed: AtomicBool,
    /// The position at which [`Self::connect_any`] starts next.
    turn: AtomicUsize,
}

pub(super) type Endpoints = Arc<[Arc<Endpoint>]>;

impl Addresses {
    /// Creates the addresses of `target`. A name starts with those of `previous`, so that a reload
    /// does not depend on DNS.
    pub(super) fn new(
        target: &UpstreamAddress,
        policy: HealthPolicy,
        previous: Option<&Self>,
    ) -> Self {
        let fixed =
            |address| Endpoints::from([Arc::new(Endpoint::new(address, 0, policy.clone()))]);
        let (name, endpoints) = match target {
            UpstreamAddress::Unix(_) => (None, Some(fixed(None))),
            UpstreamAddress::Tcp { authority, port } => {
                let host = without_brackets(authority.host());
                match host.parse::<IpAddr>() {
                    Ok(ip) => (None, Some(fixed(Some(SocketAddr::new(ip, *port))))),
                    Err(_) if target.endpoint_name().is_some() => {
                        (Some(host.into()), Some(Endpoints::default()))
                    }
                    Err(_) => {
                        let renew = |old: &Arc<Endpoint>| {
                            Arc::new(Endpoint::new(old.address, old.hash, policy.clone()))
                        };
                        let known = previous.filter(|previous| previous.is_resolved());
                        let known = known.map(|known| known.all().iter().map(renew).collect());
                        (Some(host.into()), known)
                    }
                }
            }
        };
        Self {
            target: target.clone(),
            name,
            policy,
            endpoints: watch::Sender::new(endpoints),
            has_lookup_failed: AtomicBool::new(previous.is_some_and(Self::has_lookup_failed)),
            turn: AtomicUsize::new(0),
        }
    }

    /// Replaces the addresses, from any thread. Those that stay keep their health and connections.
    /// Those that are gone finish their requests and get no more. Without any, clients get 503.
    pub(crate) fn replace(&self, mut addresses: Vec<SocketAddr>) {
        addresses.sort_unstable();
        addresses.dedup();
        let mut gone = Vec::new();
        self.endpoints.send_if_modified(|endpoints| {
            let mut next = Vec::new();
            for endpoint in endpoints.as_deref().unwrap_or_default() {
                match endpoint.address.and_then(|address| addresses.binary_search(&address).ok()) {
                    Some(position) => {
                        addresses.remove(position);
                        next.push(Arc::clone(endpoint));
                    }
                    None => gone.push(Arc::clone(endpoint)),
                }
            }
            if endpoints.is_some() && gone.is_empty() && addresses.is_empty() {
                return false;
            }
            next.extend(addresses.iter().map(|&address| {
                let identity = format!("{} {address}", self.name().unwrap_or_default());
                let hash = hash(identity.as_bytes());
                Arc::new(Endpoint::new(Some(address), hash, self.policy.clone()))
            }));
            *endpoints = Some(next.into());
            true
        });
        // This comes last, so that a request that finds its address gone also finds the new ones.
        gone.iter().for_each(|endpoint| endpoint.mark_gone());
    }

    /// The host, unless it is an IP address.
    pub(super) fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// The host name that is looked up, if there is one.
    pub(super) fn dns_name(&self) -> Option<&str> {
        self.name().filter(|_| self.endpoint_name().is_none())
    }

    /// The host name whose addresses a controller provides, if there is one.
    pub(super) fn endpoint_name(&self) -> Option<&str> {
        self.target.endpoint_name()
    }

    pub(super) fn all(&self) -> Endpoints {
        self.endpoints.borrow().clone().unwrap_or_default()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<Endpoints>> {
        self.endpoints.subscribe()
    }

    /// Whether the addresses are known, even if there are none.
    pub(super) fn is_resolved(&self) -> bool {
        self.endpoints.borrow().is_some()
    }

    pub(super) fn has_lookup_failed(&self) -> bool {
        self.has_lookup_failed.load(Relaxed)
    }

    /// Returns the state of the best address. A name is up until its first lookup ends.
    pub(super) fn state(&self) -> ServerState {
        if !self.is_resolved() && !self.has_lookup_failed() {
            return ServerState::Up;
        }
        let states = self.all();
        let states = states.iter().map(|endpoint| (endpoint.is_standby(), endpoint.health.state()));
        let best = states.min_by_key(|&(is_standby, state)| (is_standby, state as u8));
        best.map_or(ServerState::Down, |(_, state)| state)
    }

    /// Looks up the name for a client that can't be served without an address.
    pub(super) async fn resolve(&self) -> Result<(), ForwardError> {
        let Some(name) = self.name() else { return Ok(()) };
        let result = lookup(name, self.has_lookup_failed()).await;
        self.apply(&result);
        result.map(drop).map_err(|error| ForwardError::NoAddress(io::Error::other(error)))
    }

    /// Applies the result of a lookup. A failure keeps the previous addresses.
    pub(super) fn apply(&self, result: &LookupResult) {
        if let (Ok(found), UpstreamAddress::Tcp { port, .. }) = (result, &self.target) {
            let mut found = found.to_vec();
            found.iter_mut().for_each(|address| address.set_port(*port));
            self.replace(found);
        }
        self.has_lookup_failed.store(result.is_err(), Relaxed);
    }

    /// Connects to the addresses in turn, those that failed recently last.
    ///
    /// # Errors
    ///
    /// The failure of the last address, or of the first lookup.
    pub(crate) async fn connect_any(&self) -> Result<Stream, ForwardError> {
        if !self.is_resolved() {
            self.resolve().await?;
        }
        let all = self.all();
        let mut ranked: Vec<_> = all.iter().map(|endpoint| (endpoint.rank(), endpoint)).collect();
        ranked.sort_by_key(|&(rank, _)| rank);
        let best = ranked.iter().take_while(|(rank, _)| *rank == ranked[0].0).count();
        let first = self.turn.fetch_add(1, Relaxed).checked_rem(best).unwrap_or(0);
        ranked[..best].rotate_left(first);
        let mut last_error = ForwardError::NoServer;
        for (_, endpoint) in ranked {
            match self.connect(endpoint, true).await {
                Ok(stream) => {
                    endpoint.health.succeeded();
                    return Ok(stream);
                }
                Err(error) => {
                    endpoint.health.failed();
                    last_error = ForwardError::Unreachable(error);
                }
            }
        }
        Err(last_error)
    }

    /// Connects to one address. The caller must apply a timeout.
    ///
    /// If `can_fall_back` is set, this fails with [`io::ErrorKind::TimedOut`] as soon as another
    /// address proves faster, so that an unroutable address does not cost the whole timeout.
    pub(super) async fn connect(
        &self,
        endpoint: &Endpoint,
        can_fall_back: bool,
    ) -> io::Result<Stream> {
        let address = match (&self.target, endpoint.address) {
            (UpstreamAddress::Unix(path), _) => {
                return UnixStream::connect(path).await.map(Stream::Unix);
            }
            (_, Some(address)) if !endpoint.is_gone() => address,
            _ => return Err(io::Error::other("the server no longer has this address")),
        };
        let connected = tokio::select! {
            biased;
            connected = TcpStream::connect(address) => connected,
            () = self.await_fallback(endpoint), if can_fall_back && self.name.is_some() => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "another address accepted first"))
            }
        };
        match connected {
            Ok(stream) => {
                endpoint.mark_reachable();
                // Otherwise Nagle's algorithm delays a small request until the previous one is
                // acknowledged.
                let _ = stream.set_nodelay(true);
                Ok(Stream::Tcp(stream))
            }
            Err(error) if self.name.is_none() => Err(error),
            Err(error) => {
                self.record_unreachable(endpoint);
                Err(io::Error::new(error.kind(), format!("{address}: {error}")))
            }
        }
    }

    /// Completes when an address that ranks no worse than `slow` has accepted a connection.
    async fn await_fallback(&self, slow: &Endpoint) {
        sleep(FALLBACK_DELAY).await;
        let worst = slow.rank().unwrap_or(Rank::Standby);
        let all = self.all();
        let mut others: Vec<_> = all
            .iter()
            .filter(|other| other.address != slow.address)
            .filter(|other| other.rank().is_some_and(|rank| rank <= worst))
            .collect();
        others
            .sort_by_cached_key(|other| (!other.is_reachable(), other.is_ipv6() == slow.is_ipv6()));
        let others: Vec<_> = others.iter().filter_map(|other| other.address).collect();
        if eyeballs::connect(&others).await.is_err() {
            pending::<()>().await;
        }
    }

    /// Records a failure to connect. The address is put on standby if none of its family is
    /// reachable, and the other family is still in use.
    pub(super) fn record_unreachable(&self, endpoint: &Endpoint) {
        let all = self.all();
        let others = || all.iter().filter(|other| other.address != endpoint.address);
        let is_same_family = |other: &Endpoint| other.is_ipv6() == endpoint.is_ipv6();
        let family_works = others().any(|other| is_same_family(other) && other.is_reachable());
        let has_alternative = others().any(|other| !is_same_family(other) && !other.is_standby());
        // Only the task that looks up a name retries its addresses on standby.
        endpoint.mark_unreachable(has_alternative && !family_works && self.dns_name().is_some());
    }
}
