//! Tests of the load balancing algorithms.

use std::sync::Arc;

use super::{Affinity, Balancer, Candidate};
use crate::config::{Config, UpstreamSettings};
use crate::upstream::endpoint::Endpoint;
use crate::upstream::group::ServerGroup;

fn settings(config_lines: &str, servers: usize) -> UpstreamSettings {
    let urls: Vec<_> = (0..servers).map(|index| format!("\"http://10.0.0.{index}\"")).collect();
    let text =
        format!("[[upstream]]\nname = \"a\"\nservers = [{}]\n{config_lines}", urls.join(", "));
    Config::parse(&text).unwrap().upstreams.remove(0)
}

fn group(config_lines: &str, servers: usize) -> Arc<ServerGroup> {
    ServerGroup::from_settings(&settings(config_lines, servers), None).unwrap()
}

fn endpoint(group: &ServerGroup, index: usize) -> Arc<Endpoint> {
    Arc::clone(&group.members[index].server.addresses.all()[0])
}

fn choose(
    balancer: &Balancer,
    group: &ServerGroup,
    affinity: Affinity,
    tried: &[usize],
    in_flight: impl Fn(usize) -> u32,
) -> Option<usize> {
    let servers = group.members.iter().enumerate().map(|(index, member)| {
        let endpoint = endpoint(group, index);
        Candidate::new(member.weight, member.hash, [(&*endpoint, in_flight(index))])
            .filter(|_| !tried.contains(&index))
    });
    balancer.choose(group.balance, affinity, servers)
}

fn counts(
    group: &ServerGroup,
    requests: u64,
    affinity: impl Fn(u64) -> Affinity,
    busy: &[u32],
) -> Vec<u32> {
    let balancer = Balancer::new(group.hash_balance_factor());
    let mut counts = vec![0; group.members.len()];
    for request in 0..requests {
        counts[choose(&balancer, group, affinity(request), &[], |index| busy[index]).unwrap()] += 1;
    }
    counts
}

fn no_affinity(_: u64) -> Affinity {
    Affinity::default()
}

fn hashed(request: u64) -> Affinity {
    Affinity { hash: Some(super::mix(request)), sticky_server: None }
}

fn eject(group: &ServerGroup, index: usize) {
    for _ in 0..5 {
        endpoint(group, index).health.failed();
    }
    assert!(!endpoint(group, index).health.is_up());
}

#[tokio::test]
async fn round_robin_respects_weights_and_interleaves_servers() {
    let group = group("balance = \"round-robin\"\nweights = [2, 1, 1]", 3);
    assert_eq!(counts(&group, 400, no_affinity, &[0; 3]), [200, 100, 100]);
    let balancer = Balancer::new(None);
    let order: Vec<_> = (0..4)
        .map(|_| choose(&balancer, &group, Affinity::default(), &[], |_| 0).unwrap())
        .collect();
    assert_eq!(order, [0, 1, 2, 0]);
}

#[tokio::test]
async fn least_connections_uses_the_weighted_load() {
    let group = group("balance = \"least-connections\"\nweights = [1, 4, 1]", 3);
    assert_eq!(counts(&group, 10, no_affinity, &[2, 3, 2]), [0, 10, 0]);
    assert_eq!(counts(&group, 10, no_affinity, &[1, 11, 0]), [0, 0, 10]);
    // Equally busy servers are chosen by weight.
    assert_eq!(counts(&group, 6, no_affinity, &[0, 3, 0]), [1, 4, 1]);
}

#[tokio::test]
async fn power_of_two_avoids_the_busiest_and_respects_weights() {
    let group = group("weights = [1, 1, 8]", 3);
    let spread = counts(&group, 10_000, no_affinity, &[0, 0, 7]);
    assert!(spread[0] > 800 && spread[1] > 800 && spread[2] > 5000, "{spread:?}");
    let spread = counts(&group, 10_000, no_affinity, &[0, 0, 1000]);
    assert_eq!(spread[2], 0, "the busiest server is never chosen: {spread:?}");
}

#[tokio::test]
async fn hashing_moves_only_the_requests_of_a_lost_server() {
    let group = group("balance = \"hash\"\nweights = [1, 1, 2]", 3);
    let spread = counts(&group, 10_000, hashed, &[0; 3]);
    assert!((2200..2800).contains(&spread[0]) && (4700..5300).contains(&spread[2]), "{spread:?}");
    let balancer = Balancer::new(None);
    let server_of = |request| choose(&balancer, &group, hashed(request), &[], |_| 0).unwrap();
    let before: Vec<_> = (0..1000).map(server_of).collect();
    eject(&group, 1);
    for (request, index) in (0..).zip(before) {
        let after = server_of(request);
        assert!(after != 1 && (index == 1 || after == index), "{request}: {index} {after}");
    }
}

#[tokio::test]
async fn hashing_skips_an_overloaded_server_only_on_request() {
    let unbounded = group("balance = 'hash'", 4);
    let group = group("balance = 'hash'\nhash-balance-factor = 125", 4);
    let same_hash = |_| Affinity { hash: Some(7), sticky_server: None };
    let index = counts(&group, 1, same_hash, &[0; 4]).iter().position(|&count| count == 1).unwrap();
    let mut busy = [10; 4];
    busy[index] = 12;
    assert_eq!(counts(&group, 5, same_hash, &busy)[index], 5);
    busy[index] = 100;
    assert_eq!(counts(&group, 5, same_hash, &busy)[index], 0);
    assert_eq!(counts(&unbounded, 5, same_hash, &busy)[index], 5);
}

#[tokio::test]
async fn an_ejected_server_is_skipped_unless_all_are_ejected() {
    for balance in ["round-robin", "least-connections", "power-of-two", "hash"] {
        let group = group(&format!("balance = \"{balance}\""), 3);
        eject(&group, 0);
        let spread = counts(&group, 300, hashed, &[0; 3]);
        assert!(spread[0] == 0 && spread[1] > 0 && spread[2] > 0, "{balance}: {spread:?}");
        let sticky = |_| Affinity { hash: Some(1), sticky_server: Some(0) };
        assert_eq!(counts(&group, 3, sticky, &[0; 3])[0], 0, "{balance}");
        eject(&group, 1);
        eject(&group, 2);
        assert_eq!(counts(&group, 300, hashed, &[0; 3]).iter().sum::<u32>(), 300, "{balance}");
        assert_eq!(counts(&group, 3, sticky, &[0; 3])[0], 3, "{balance}");
        let balancer = Balancer::new(None);
        assert_eq!(
            choose(&balancer, &group, Affinity::default(), &[2, 0], |_| 0),
            Some(1),
            "{balance}"
        );
        assert_eq!(
            choose(&balancer, &group, Affinity::default(), &[2, 0, 1], |_| 0),
            None,
            "{balance}"
        );
    }
}

#[tokio::test]
async fn a_down_server_is_skipped_even_if_all_are_down() {
    for servers in 1..=3 {
        let group = group("", servers);
        let balancer = Balancer::new(None);
        for index in 0..servers {
            assert!(choose(&balancer, &group, Affinity::default(), &[], |_| 0).is_some());
            endpoint(&group, index).health.mark_down();
            for _ in 0..20 {
                let chosen = choose(
                    &balancer,
                    &group,
                    Affinity { hash: None, sticky_server: Some(0) },
                    &[],
                    |_| 0,
                );
                assert!(chosen.is_none_or(|chosen| chosen > index), "{chosen:?}");
            }
        }
        assert_eq!(choose(&balancer, &group, Affinity::default(), &[], |_| 0), None);
    }
}

#[tokio::test]
async fn a_reload_keeps_unchanged_servers() {
    let before = group("", 3);
    eject(&before, 1);
    let after =
        ServerGroup::from_settings(&settings("weights = [1, 2, 3, 4]", 4), Some(&before)).unwrap();
    assert!(!endpoint(&after, 1).health.is_up(), "the server is reused");
    assert_eq!(after.members[1].weight, 2);
    let other = ServerGroup::from_settings(&settings("max-pending = 1", 3), Some(&before)).unwrap();
    let id = |group: &ServerGroup| group.members[1].server.id;
    assert_eq!(id(&after), id(&before));
    assert_ne!(id(&other), id(&before), "changed connection settings create a new server");
}
