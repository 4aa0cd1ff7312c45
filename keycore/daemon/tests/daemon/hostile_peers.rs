//! Clients that violate the protocol affect only their own connection.

use std::io::{ErrorKind, Write};
use std::time::{Duration, Instant};

use keycore_wire::frame::{MAX_FRAME, MAX_HELLO_FRAME};
use keycore_wire::{ActivateCluster, InitializeCluster, Login, Ping, RefusalCode, Secret};

use crate::fixture::Daemon;
use crate::peer::{framed, request};

/// Marsaglia's xorshift64, so that each run sends the same bytes.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).unwrap()
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next().to_be_bytes()[0]).collect()
    }
}

#[test]
fn invalid_frame_lengths_close_the_connection() {
    let daemon = Daemon::start("replicas = 1");
    let mut bystander = daemon.connect(0).greet();
    let too_long_for_a_hello = u32::try_from(MAX_HELLO_FRAME - 3).unwrap();
    for length in [0, 4, too_long_for_a_hello, u32::MAX] {
        let mut peer = daemon.connect(0);
        peer.stream.write_all(&length.to_be_bytes()).unwrap();
        assert!(peer.sees_disconnect(), "{length} before the hello");
    }
    let too_long = u32::try_from(MAX_FRAME - 3).unwrap();
    for length in [0, 4, too_long, u32::MAX] {
        let mut peer = daemon.connect(0).greet();
        peer.stream.write_all(&length.to_be_bytes()).unwrap();
        assert!(peer.sees_disconnect(), "{length} after the hello");
    }
    bystander.ping();
}

#[test]
fn a_first_request_other_than_hello_closes_the_connection() {
    let daemon = Daemon::start("replicas = 1");
    let mut peer = daemon.connect(0);
    peer.stream.write_all(&request(9, &Ping)).unwrap();
    peer.expect_refusal(RefusalCode::HelloExpected);
    assert!(peer.sees_disconnect());

    let mut browser = daemon.connect(0);
    browser.stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    assert!(browser.sees_disconnect());
}

#[test]
fn ten_thousand_random_frames_do_not_delay_other_clients() {
    const FRAMES: usize = 10_000;
    let daemon = Daemon::start("replicas = 1");
    let mut attacker = daemon.connect(0).greet();
    let mut victim = daemon.connect(0).greet();
    let mut random = Random(0x5eed_1e55_0dd5_eed5);
    let mut max_latency = Duration::ZERO;
    for batch in 0..FRAMES / 100 {
        for id in 0..100_u32 {
            let length = 1 + random.below(if id % 50 == 0 { 4000 } else { 60 });
            let mut body = random.bytes(length);
            // Half of the requests have an opcode that exists.
            if id % 2 == 0 {
                body[0] = [1, 2, 3, 0x10, 0x11, 0x12, 0x20, 0x30, 0x33, 0x40, 0x41, 0x42]
                    [random.below(12)];
            }
            attacker.stream.write_all(&framed(id, &body)).unwrap();
        }
        let sent_at = Instant::now();
        victim.ping();
        max_latency = max_latency.max(sent_at.elapsed());
        for _ in 0..100 {
            assert!(
                attacker.receive().unwrap().is_some(),
                "batch {batch}: an invalid body closed the connection"
            );
        }
    }
    assert!(max_latency < Duration::from_secs(1), "a ping took {max_latency:?}");
}

#[test]
fn garbage_streams_and_torn_connections_leave_no_trace() {
    let daemon = Daemon::start("replicas = 1");
    let before = daemon.replica_pid(0);
    let mut bystander = daemon.connect(0).greet();
    let mut random = Random(42);
    for round in 0..300 {
        let mut peer = daemon.connect(0);
        if round % 2 == 0 {
            peer = peer.greet();
        }
        let count = random.below(3000);
        // The engine may close the connection before everything is written.
        let _refused = peer.stream.write_all(&random.bytes(count));
        drop(peer);
        bystander.ping();
    }
    assert_eq!(daemon.replica_pid(0), before);
}

#[test]
fn a_peer_that_reads_no_replies_gets_backpressure() {
    let daemon = Daemon::start("replicas = 1");
    let mut non_reader = daemon.connect(0).greet();
    non_reader.stream.set_nonblocking(true).unwrap();
    let mut victim = daemon.connect(0).greet();
    let pings: Vec<u8> = (0..1000).flat_map(|id| request(id, &Ping)).collect();
    let mut sent = 0;
    let mut stuck_since: Option<Instant> = None;
    // If a write has been blocked for half a second, the engine has stopped reading.
    while stuck_since.is_none_or(|start| start.elapsed() < Duration::from_millis(500)) {
        match non_reader.stream.write(&pings) {
            Ok(count) => {
                sent += count;
                stuck_since = None;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                stuck_since.get_or_insert_with(Instant::now);
                victim.ping();
            }
            Err(error) => panic!("{error}"),
        }
        assert!(sent < 16 << 20, "the engine applies no backpressure");
    }
    victim.ping();
}

#[test]
fn every_request_of_a_large_client_group_is_answered() {
    const GROUP_SIZE: usize = 150;
    const PINGS: u32 = 60;
    let daemon = Daemon::start("replicas = 1");
    let mut admin = daemon.connect(0).greet();
    admin.call(&InitializeCluster).unwrap();
    let password = || Secret::new(b"a password of a test".to_vec());
    admin.call(&ActivateCluster { admin: "admin".parse().unwrap(), password: password() }).unwrap();
    admin.call(&Login { user: "admin".parse().unwrap(), password: password() }).unwrap();
    // Connections without a login form one client group; the admin's connection is in another.
    let mut connections: Vec<_> = (0..GROUP_SIZE).map(|_| daemon.connect(0).greet()).collect();
    let pings: Vec<u8> = (0..PINGS).flat_map(|id| request(id, &Ping)).collect();
    for peer in &mut connections {
        peer.stream.write_all(&pings).unwrap();
    }
    admin.stream.write_all(&pings).unwrap();
    for peer in connections.iter_mut().chain([&mut admin]) {
        for id in 0..PINGS {
            assert_eq!(peer.receive().unwrap().unwrap().0, id);
        }
    }
}

#[test]
fn the_hello_times_out_after_five_seconds() {
    let daemon = Daemon::start("replicas = 1");
    let mut idle = daemon.connect(0).greet();
    let silent = daemon.connect(0);
    let mut trickling = daemon.connect(0);
    trickling.stream.write_all(&[0, 0, 0, 20, 0]).unwrap();
    let start = Instant::now();
    assert!(silent.sees_disconnect());
    assert!(trickling.sees_disconnect());
    assert!((4..10).contains(&start.elapsed().as_secs()), "after {:?}", start.elapsed());
    idle.ping();
}
