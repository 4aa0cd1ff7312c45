//! Bursts of signatures at an engine that has a single CPU.

use std::fs;
use std::io::Write;

use keycore_wire::{KeyAlgorithm, TlsSignTimed, decode_reply};
use rustix::thread::sched_getcpu;

use crate::fixture::{Daemon, await_some};
use crate::peer::{Peer, request};
use crate::timed_signatures::{connect_crypto_user, handshake, sign_request};

const BURST: usize = 24;
const FIRST_ID: u32 = 1_000_000;

fn start(config: &str) -> Daemon {
    let cpu = sched_getcpu().to_string();
    Daemon::start_under(&["taskset", "--cpu-list", &cpu], &format!("replicas = 1\n{config}"))
}

/// Sends the requests in one write.
fn send_all(client: &mut Peer, requests: &[&TlsSignTimed<'_>]) {
    let frames = (FIRST_ID..).zip(requests).flat_map(|(id, sign)| request(id, *sign));
    client.stream.write_all(&frames.collect::<Vec<_>>()).unwrap();
}

/// Sends the requests, and returns their indexes in the order of the signatures.
fn reply_order(client: &mut Peer, requests: &[&TlsSignTimed<'_>]) -> Vec<usize> {
    send_all(client, requests);
    let receive = |_| {
        let (id, body) = client.receive().unwrap().unwrap();
        assert!(decode_reply::<TlsSignTimed<'_>>(&body).unwrap().computing_us > 0);
        (id - FIRST_ID) as usize
    };
    requests.iter().map(receive).collect()
}

/// Returns the scheduler's statistics of the worker threads, which change whenever one runs.
fn worker_statistics(daemon: &Daemon) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{}/task", daemon.replica_pid(0).unwrap())).unwrap();
    let statistics: Vec<_> = threads
        .map(|thread| thread.unwrap().path())
        .filter(|thread| {
            fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with("worker-"))
        })
        .map(|thread| fs::read_to_string(thread.join("schedstat")).unwrap())
        .collect();
    assert!(!statistics.is_empty());
    statistics
}

/// Repeats a burst until no worker takes part, and returns the order of its replies. Workers must
/// look the key up again after a change of the store.
fn inline_reply_order(
    daemon: &Daemon,
    client: &mut Peer,
    requests: &[&TlsSignTimed<'_>],
) -> Vec<usize> {
    await_some("a burst that no worker signs", || {
        let before = worker_statistics(daemon);
        let order = reply_order(client, requests);
        (worker_statistics(daemon) == before).then_some(order)
    })
}

#[test]
fn the_event_loop_signs_a_burst_of_rsa_and_cheap_requests_overtake_it() {
    let daemon = start("");
    let mut client = connect_crypto_user(&daemon);
    let message = handshake();
    let rsa = sign_request(&mut client, KeyAlgorithm::Rsa2048, &message);
    let p256 = sign_request(&mut client, KeyAlgorithm::P256, &message);
    let requests = [&[&rsa; BURST][..], &[&p256]].concat();
    let expected: Vec<_> = [BURST].into_iter().chain(0..BURST).collect();
    assert_eq!(inline_reply_order(&daemon, &mut client, &requests), expected);
}

#[test]
fn a_burst_beyond_the_limit_of_requests_in_flight_is_answered() {
    let daemon = start("max-in-flight = 4");
    let mut client = connect_crypto_user(&daemon);
    let message = handshake();
    let rsa = sign_request(&mut client, KeyAlgorithm::Rsa2048, &message);
    let order = inline_reply_order(&daemon, &mut client, &[&rsa; BURST]);
    assert_eq!(order, Vec::from_iter(0..BURST));
}

#[test]
fn queued_signatures_of_a_closed_connection_are_not_sent_to_its_successor() {
    let daemon = start("");
    let mut client = connect_crypto_user(&daemon);
    let message = handshake();
    let rsa = sign_request(&mut client, KeyAlgorithm::Rsa2048, &message);
    send_all(&mut client, &[&rsa; 4 * BURST]);
    client.receive().unwrap().unwrap();
    drop(client);
    // Each of these checks the id of its reply.
    for _ in 0..BURST {
        daemon.connect(0).greet().ping();
    }
}

#[test]
fn larger_keys_are_left_to_the_workers() {
    let daemon = start("");
    let mut client = connect_crypto_user(&daemon);
    let message = handshake();
    let small = sign_request(&mut client, KeyAlgorithm::Rsa2048, &message);
    let large = sign_request(&mut client, KeyAlgorithm::Rsa3072, &message);
    inline_reply_order(&daemon, &mut client, &[&small, &small]);

    let before = worker_statistics(&daemon);
    let mut order = reply_order(&mut client, &[&small, &large, &small, &small]);
    assert_ne!(worker_statistics(&daemon), before);
    order.sort_unstable();
    assert_eq!(order, [0, 1, 2, 3]);
}
