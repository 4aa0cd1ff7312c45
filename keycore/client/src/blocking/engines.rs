//! The engines as all clients of a process know them.

use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_wire::HelloReply;

use super::link::Link;
use super::{Client, Failures, deadline_for_next};
use crate::descriptors::OpenDescriptors;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::fault::Fault;
use crate::identity::Identity;
use crate::members::Distance;
use crate::operation::speaks_for_others;

/// How long an engine that has failed is tried last.
const AVOIDED: Duration = Duration::from_secs(5);

/// The engines of a cluster, for a process with several clients.
///
/// Each new client begins with another engine, so that all have work. An engine that fails is tried
/// last for a while, by all clients: so one that is frozen costs one of them its time, and not each
/// call. It has no lock, so a forked process can go on using it.
pub struct Engines {
    endpoints: Vec<Endpoint>,
    distances: Vec<Distance>,
    health: Vec<Health>,
    /// Counts the clients, to spread them.
    next: AtomicUsize,
    since: Instant,
    descriptors: Arc<OpenDescriptors>,
}

/// Until when an engine is tried last, in milliseconds since the engines were made; 0 if it works.
#[derive(Default)]
struct Health(AtomicU64);

impl Engines {
    /// The engines at these addresses. `descriptors` notes the connections to them.
    pub fn new(endpoints: Vec<Endpoint>, descriptors: Arc<OpenDescriptors>) -> Arc<Self> {
        let near = endpoints.into_iter().map(|endpoint| (endpoint, Distance::Near));
        Self::at_distances(near.collect(), descriptors)
    }

    /// As [`Engines::new`], with the nearest first. An engine is used while all nearer ones fail.
    pub fn at_distances(
        engines: Vec<(Endpoint, Distance)>,
        descriptors: Arc<OpenDescriptors>,
    ) -> Arc<Self> {
        let (endpoints, distances): (Vec<_>, Vec<_>) = engines.into_iter().unzip();
        let health = endpoints.iter().map(|_| Health::default()).collect();
        let next = AtomicUsize::new(0);
        Arc::new(Self { endpoints, distances, health, next, since: Instant::now(), descriptors })
    }

    /// All engines, whether they work or not.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// The number of engines that share the work while none fails.
    pub fn nearest(&self) -> usize {
        let least = self.distances.iter().min();
        self.distances.iter().filter(|distance| Some(*distance) == least).count()
    }

    /// Connects to one of the engines that work, and logs in if there is an identity. Tries all,
    /// and those that fail again, as a call does.
    ///
    /// # Errors
    ///
    /// As [`Client::login`].
    pub fn connect(
        self: &Arc<Self>,
        identity: Option<&Arc<Identity>>,
        deadline: Instant,
    ) -> Result<Client, Error> {
        let first = self.next.fetch_add(1, Ordering::Relaxed) % self.nearest().max(1);
        let (current, link, hello) =
            self.open_one(first, identity, deadline, &mut Failures::default())?;
        Ok(Client {
            engines: Arc::clone(self),
            current,
            link: Some(link),
            hello,
            identity: identity.cloned(),
            timeout: deadline.saturating_duration_since(Instant::now()),
        })
    }

    /// Connects to one engine.
    pub(super) fn open(
        &self,
        at: usize,
        identity: Option<&Arc<Identity>>,
        hello_deadline: Instant,
        deadline: Instant,
    ) -> Result<(Link, HelloReply), Fault> {
        let opened = Link::open(&self.endpoints[at], &self.descriptors, hello_deadline).and_then(
            |(mut link, hello)| {
                if let Some(identity) = identity {
                    link.login(identity, deadline)?;
                }
                Ok((link, hello))
            },
        );
        match &opened {
            Ok(_) => self.health[at].works(),
            Err(Fault::Login(refusal)) if speaks_for_others(refusal.code) => self.failed(at),
            // It answers, whatever it thinks of the user.
            Err(Fault::Login(_) | Fault::Identity(_) | Fault::NoLocalSession) => {}
            Err(_) => self.failed(at),
        }
        opened
    }

    /// Tries the engines in turn until one is connected and logged in.
    pub(super) fn open_one(
        &self,
        first: usize,
        identity: Option<&Arc<Identity>>,
        deadline: Instant,
        failures: &mut Failures,
    ) -> Result<(usize, Link, HelloReply), Error> {
        if self.endpoints.is_empty() {
            return Err(Error::NoEngine { engines: Vec::new() });
        }
        loop {
            let order = self.order(first);
            for (&at, left) in order.iter().zip((1..=order.len()).rev()) {
                match self.open(at, identity, deadline_for_next(deadline, left), deadline) {
                    Ok((link, hello)) => return Ok((at, link, hello)),
                    Err(fault) => failures.lost(&self.endpoints[at], &fault),
                }
                if let Some(error) = failures.login.take() {
                    return Err(error);
                }
            }
            failures.pause(deadline)?;
        }
    }

    /// A connection to this engine was lost.
    pub(super) fn failed(&self, at: usize) {
        self.health[at].failed(self.now());
    }

    /// Whether this engine is tried last.
    pub(super) fn is_avoided(&self, at: usize) -> bool {
        self.health[at].0.load(Ordering::Relaxed) != 0
    }

    /// The engines in the order in which they are tried: first one that has failed and is due to be
    /// tried again, then those that work, beginning with `first`, then the others. A far engine
    /// comes after the near ones that are due or work.
    fn order(&self, first: usize) -> Vec<usize> {
        let now = self.now();
        let engines = self.endpoints.len();
        let mut ranked: Vec<_> = (0..engines)
            .map(|step| (first % engines + step) % engines)
            .map(|at| (self.health[at].rank(now), at))
            .collect();
        ranked.sort_by_key(|&(rank, at)| (rank == Rank::Avoided, self.distances[at], rank));
        ranked.into_iter().map(|(_, at)| at).collect()
    }

    fn now(&self) -> u64 {
        millis(self.since.elapsed())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Due,
    Works,
    Avoided,
}

impl Health {
    /// Only one caller is told that the engine is due.
    fn rank(&self, now: u64) -> Rank {
        let until = self.0.load(Ordering::Relaxed);
        if until == 0 {
            return Rank::Works;
        }
        let (next, relaxed) = (now + millis(AVOIDED), Ordering::Relaxed);
        if until <= now && self.0.compare_exchange(until, next, relaxed, relaxed).is_ok() {
            Rank::Due
        } else {
            Rank::Avoided
        }
    }

    fn works(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    fn failed(&self, now: u64) {
        self.0.store(now + millis(AVOIDED), Ordering::Relaxed);
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_that_failed_is_tried_last_until_one_client_tries_it_again() {
        let health = Health::default();
        assert!(health.rank(0) == Rank::Works);
        health.failed(10);
        assert!(health.rank(11) == Rank::Avoided);
        let later = 10 + millis(AVOIDED);
        assert!(health.rank(later) == Rank::Due);
        assert!(health.rank(later) == Rank::Avoided, "one client is enough");
        health.works();
        assert!(health.rank(later) == Rank::Works);
    }

    #[test]
    fn a_far_engine_is_tried_when_the_near_ones_have_failed() {
        let all = [("/a", Distance::Near), ("/b", Distance::Near), ("/c", Distance::OtherZone)];
        let all = all.map(|(path, distance)| (Endpoint::Unix(path.into()), distance));
        let engines = Engines::at_distances(all.to_vec(), Arc::default());
        assert_eq!((engines.nearest(), engines.order(1)), (2, vec![1, 0, 2]));
        engines.failed(0);
        assert_eq!(engines.order(0), [1, 2, 0]);
    }

    #[test]
    fn each_client_begins_with_another_engine() {
        let endpoints = ["/a", "/b", "/c"].map(|path| Endpoint::Unix(path.into()));
        let engines = Engines::new(endpoints.to_vec(), Arc::default());
        assert_eq!(engines.order(0), [0, 1, 2]);
        assert_eq!(engines.order(4), [1, 2, 0]);
        engines.failed(1);
        assert_eq!(engines.order(4), [2, 0, 1]);
    }
}
