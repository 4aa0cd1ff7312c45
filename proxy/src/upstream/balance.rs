//! Load balancing among the servers of a group, and among the addresses of a server.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, RandomState};

use super::endpoint::{Endpoint, Rank};
use crate::config::Balance;

/// Chooses servers for one worker's requests.
pub(super) struct Balancer {
    /// The credit of each server, for smooth weighted round robin.
    credit: RefCell<Vec<f64>>,
    /// Kept between requests to avoid an allocation.
    candidates: RefCell<Vec<Candidate>>,
    random: Random,
    /// `hash-balance-factor`, in percent.
    max_load: Option<u32>,
}

/// The properties of a request that influence the choice.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Affinity {
    /// The hash of the request's address, header or cookie, for `balance = "hash"`.
    pub(super) hash: Option<u64>,
    /// The server that the request's sticky cookie names.
    pub(super) sticky_server: Option<usize>,
}

/// A server that may be chosen.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    /// Set by [`Balancer::choose`].
    index: usize,
    pub(super) rank: Rank,
    /// Within a rank, backups come last.
    is_backup: bool,
    weight: f64,
    hash: u64,
    in_flight: u32,
}

impl Candidate {
    /// Describes a server by its best address. Each comes with this worker's number of requests to
    /// it. Returns `None` if all fail their health checks.
    pub(super) fn new<'a>(
        weight: u32,
        hash: u64,
        endpoints: impl IntoIterator<Item = (&'a Endpoint, u32)>,
    ) -> Option<Self> {
        let mut best: Option<(Rank, f64)> = None;
        let mut in_flight = 0;
        for (endpoint, requests) in endpoints {
            in_flight += requests;
            let Some(rank) = endpoint.rank() else { continue };
            let factor = endpoint.health.weight_factor();
            if best.is_none_or(|best| (rank, -factor) < (best.0, -best.1)) {
                best = Some((rank, factor));
            }
        }
        let (rank, factor) = best?;
        Some(Self {
            weight: f64::from(weight) * factor,
            in_flight,
            ..Self::idle(rank, weight, hash)
        })
    }

    /// Describes a server whose addresses are not known yet.
    pub(super) fn idle(rank: Rank, weight: u32, hash: u64) -> Self {
        Self { index: 0, rank, is_backup: false, weight: f64::from(weight), hash, in_flight: 0 }
    }

    pub(super) fn with_backup(self, is_backup: bool) -> Self {
        Self { is_backup, ..self }
    }

    /// The server's weighted load if it got one more request.
    fn load(&self) -> f64 {
        (f64::from(self.in_flight) + 1.0) / self.weight
    }
}

impl Balancer {
    pub(super) fn new(max_load: Option<u32>) -> Self {
        Self {
            credit: RefCell::default(),
            candidates: RefCell::default(),
            random: Random::new(),
            max_load,
        }
    }

    /// Chooses among the `servers` with the best rank, and returns its position. Those that are
    /// `None` can't be chosen.
    pub(super) fn choose(
        &self,
        balance: Balance,
        affinity: Affinity,
        servers: impl ExactSizeIterator<Item = Option<Candidate>>,
    ) -> Option<usize> {
        self.credit.borrow_mut().resize(servers.len(), 0.0);
        let mut candidates = self.candidates.borrow_mut();
        candidates.clear();
        candidates.extend(
            servers.enumerate().filter_map(|(index, server)| Some(Candidate { index, ..server? })),
        );
        let order = |candidate: &Candidate| (candidate.rank, candidate.is_backup);
        let best = candidates.iter().map(order).min()?;
        candidates.retain(|candidate| order(candidate) == best);
        if let Some(sticky_server) = affinity.sticky_server
            && candidates.iter().any(|candidate| candidate.index == sticky_server)
        {
            return Some(sticky_server);
        }
        match (balance, affinity.hash) {
            (Balance::RoundRobin, _) => self.round_robin(&candidates),
            (Balance::LeastConnections, _) => self.least_busy(&mut candidates),
            (Balance::Hash, Some(hash)) => by_hash(&mut candidates, hash, self.max_load),
            (Balance::PowerOfTwo | Balance::Hash, _) => self.power_of_two(&mut candidates),
        }
    }

    /// Smooth weighted round robin, as in nginx: with weights 2 and 1, the order is A B A instead
    /// of A A B.
    fn round_robin(&self, candidates: &[Candidate]) -> Option<usize> {
        let mut credit = self.credit.borrow_mut();
        let total: f64 = candidates.iter().map(|candidate| candidate.weight).sum();
        candidates.iter().for_each(|candidate| credit[candidate.index] += candidate.weight);
        // The first one with the largest credit.
        let next =
            candidates.iter().rev().max_by(|a, b| credit[a.index].total_cmp(&credit[b.index]))?;
        credit[next.index] -= total;
        Some(next.index)
    }

    /// Chooses the least busy server. Equally busy ones take turns.
    fn least_busy(&self, candidates: &mut Vec<Candidate>) -> Option<usize> {
        let min_load = candidates.iter().map(Candidate::load).min_by(f64::total_cmp)?;
        candidates.retain(|candidate| candidate.load() <= min_load);
        self.round_robin(candidates)
    }

    fn power_of_two(&self, candidates: &mut Vec<Candidate>) -> Option<usize> {
        let first = candidates.swap_remove(self.random_index(candidates)?);
        let second = self.random_index(candidates).map(|index| candidates[index]);
        Some(second.filter(|second| second.load() < first.load()).unwrap_or(first).index)
    }

    /// Returns a random index of `candidates`. Higher weights are more likely.
    fn random_index(&self, candidates: &[Candidate]) -> Option<usize> {
        let total: f64 = candidates.iter().map(|candidate| candidate.weight).sum();
        let mut rest = self.random.fraction() * total;
        for (position, candidate) in candidates.iter().enumerate() {
            rest -= candidate.weight;
            if rest < 0.0 {
                return Some(position);
            }
        }
        candidates.len().checked_sub(1)
    }
}

/// Rendezvous hashing: if a server disappears, only its own requests move to others. A server with
/// more than `max_load` percent of its share of requests is skipped.
fn by_hash(candidates: &mut [Candidate], hash: u64, max_load: Option<u32>) -> Option<usize> {
    // The weights are applied by Schindelhauer and Schomaker's logarithmic method.
    let score =
        |candidate: &Candidate| -candidate.weight / fraction(mix(hash ^ candidate.hash)).ln();
    candidates.sort_by(|a, b| score(b).total_cmp(&score(a)));
    let Some(max_load) = max_load else { return Some(candidates.first()?.index) };
    let in_flight: f64 = candidates.iter().map(|candidate| f64::from(candidate.in_flight)).sum();
    let weights: f64 = candidates.iter().map(|candidate| candidate.weight).sum();
    let has_capacity = |candidate: &&Candidate| {
        let share = (in_flight + 1.0) * candidate.weight / weights;
        f64::from(candidate.in_flight) < (f64::from(max_load) / 100.0 * share).ceil()
    };
    candidates.iter().find(has_capacity).or(candidates.first()).map(|candidate| candidate.index)
}

/// A random number generator that only spreads load. It is not suitable for secrets.
struct Random(Cell<u64>);

impl Random {
    fn new() -> Self {
        Self(Cell::new(RandomState::new().hash_one(0)))
    }

    fn fraction(&self) -> f64 {
        // SplitMix64.
        let next = self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.0.set(next);
        fraction(mix(next))
    }
}

fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Converts bits to a number greater than 0 and less than 1.
fn fraction(bits: u64) -> f64 {
    let high = u32::try_from(bits >> 32).unwrap_or(u32::MAX);
    (f64::from(high) + 0.5) / (f64::from(u32::MAX) + 1.0)
}

#[cfg(test)]
mod tests;
