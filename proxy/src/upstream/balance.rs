//! Load balancing within a server group.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, RandomState};

use super::group::ServerGroup;
use crate::config::Balance;

/// The load factor of bounded-load hashing: a server with more than this multiple of its share in
/// flight is skipped.
const MAX_LOAD_FACTOR: f64 = 1.25;

/// Chooses servers for one worker's requests.
pub(super) struct Balancer {
    /// The credit of each server, for smooth weighted round robin.
    credit: RefCell<Vec<f64>>,
    random: Random,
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
struct Candidate {
    index: usize,
    weight: f64,
    hash: u64,
    in_flight: u32,
}

impl Candidate {
    /// The server's weighted load if it got one more request.
    fn load(&self) -> f64 {
        (f64::from(self.in_flight) + 1.0) / self.weight
    }
}

impl Balancer {
    pub(super) fn new(group: &ServerGroup) -> Self {
        Self { credit: RefCell::new(vec![0.0; group.members.len()]), random: Random::new() }
    }

    /// Chooses a server that is not in `tried`, preferring healthy servers to ejected ones. Returns
    /// `None` if all servers were tried or fail their health checks. `in_flight` returns this
    /// worker's number of requests to a server.
    pub(super) fn choose(
        &self,
        group: &ServerGroup,
        affinity: Affinity,
        tried: &[usize],
        in_flight: impl Fn(usize) -> u32,
    ) -> Option<usize> {
        if group.members.len() == 1 {
            let is_down = group.members[0].server.health.is_down();
            return (tried.is_empty() && !is_down).then_some(0);
        }
        let candidates = |is_up: bool| -> Vec<Candidate> {
            let members = group.members.iter().enumerate();
            let untried = members.filter(|(index, member)| {
                !tried.contains(index) && !member.server.health.is_down()
            });
            untried
                .filter(|(_, member)| member.server.health.is_up() == is_up)
                .map(|(index, member)| Candidate {
                    index,
                    weight: f64::from(member.weight) * member.server.health.weight_factor(),
                    hash: member.hash,
                    in_flight: in_flight(index),
                })
                .collect()
        };
        let mut candidates =
            Some(candidates(true)).filter(|up| !up.is_empty()).unwrap_or_else(|| candidates(false));
        if let Some(sticky_server) = affinity.sticky_server
            && candidates.iter().any(|candidate| candidate.index == sticky_server)
        {
            return Some(sticky_server);
        }
        match (group.balance, affinity.hash) {
            (Balance::RoundRobin, _) => self.round_robin(&candidates),
            (Balance::LeastConnections, _) => self.least_busy(&candidates),
            (Balance::Hash, Some(hash)) => by_hash(&mut candidates, hash),
            (Balance::PowerOfTwo | Balance::Hash, _) => self.power_of_two(candidates),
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
    fn least_busy(&self, candidates: &[Candidate]) -> Option<usize> {
        let min_load = candidates.iter().map(Candidate::load).min_by(f64::total_cmp)?;
        let least_loaded: Vec<_> =
            candidates.iter().filter(|candidate| candidate.load() <= min_load).copied().collect();
        self.round_robin(&least_loaded)
    }

    fn power_of_two(&self, mut candidates: Vec<Candidate>) -> Option<usize> {
        let first = candidates.swap_remove(self.random_index(&candidates)?);
        let second = self.random_index(&candidates).map(|index| candidates[index]);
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
/// much more than its share of requests is skipped.
fn by_hash(candidates: &mut [Candidate], hash: u64) -> Option<usize> {
    // The weights are applied by Schindelhauer and Schomaker's logarithmic method.
    let score =
        |candidate: &Candidate| -candidate.weight / fraction(mix(hash ^ candidate.hash)).ln();
    candidates.sort_by(|a, b| score(b).total_cmp(&score(a)));
    let in_flight: f64 = candidates.iter().map(|candidate| f64::from(candidate.in_flight)).sum();
    let weights: f64 = candidates.iter().map(|candidate| candidate.weight).sum();
    let has_capacity = |candidate: &&Candidate| {
        let share = (in_flight + 1.0) * candidate.weight / weights;
        f64::from(candidate.in_flight) < (MAX_LOAD_FACTOR * share).ceil()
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
