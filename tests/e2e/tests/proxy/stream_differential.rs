//! Compares streams with HAProxy in TCP mode.
//!
//! Both proxies get the same generated scripts: writes, pauses and ends, from the client and from
//! the server. Each side must receive the same bytes and see the same end from both, with two
//! exceptions that docs/streams.md states:
//!
//! * After a reset, or a FIN without `close_notify`, the proxy resets the other side. HAProxy often
//!   closes it cleanly, which hides the truncation.
//! * A Unix socket has no reset, so its server can't recognize a broken stream.
//!
//! Every combination of transports and ends is run. `HSM_TEST_SEED` selects other steps between
//! the ends.

mod endpoint;
mod relays;
mod script;

use std::collections::BTreeMap;
use std::time::Duration;

use hsm_e2e::memory;

use crate::testbed::{Random, Testbed};
use endpoint::{End, Ending, Observation, Pair, Side, Transport};
use relays::{Relay, Servers};
use script::{Outcome, Script, Step};

const SCRIPTS_PER_COMBINATION: usize = 2;

#[test]
#[ignore = "needs haproxy"]
fn streams_carry_the_same_bytes_and_ends_as_in_haproxy() {
    let seed = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let testbed = Testbed::start();
    let servers = Servers::listen(&testbed);
    let ours = Relay::ours(&testbed, &servers);
    let haproxy = Relay::haproxy(&testbed, &servers);
    let scripts = script::generate(&mut Random(seed), SCRIPTS_PER_COMBINATION);
    let mut findings = Vec::new();
    let mut exceptions = BTreeMap::<_, usize>::new();
    for script in &scripts {
        let [ours, haproxy] = [&ours, &haproxy].map(|relay| run(script, relay));
        for side in Side::BOTH {
            let Some(outcome) = script.outcome(side) else { continue };
            let transport = script.transport(side);
            let sent = script.bytes_sent_by(side.other());
            let [ours, haproxy] = [&ours, &haproxy].map(|pair| pair.observation(side));
            let is_exception = outcome != Outcome::Complete;
            if !is_correct(ours, outcome, transport, sent) || (ours != haproxy && !is_exception) {
                findings.push(format!(
                    "{script:?}\n  {side:?}, {outcome:?} after {sent} bytes: {ours:?}, but \
                     {haproxy:?} with HAProxy"
                ));
            } else if ours.end != haproxy.end {
                *exceptions.entry((outcome, haproxy.end)).or_default() += 1;
            }
        }
    }
    println!("{} scripts; HAProxy's differing ends: {exceptions:?}", scripts.len());
    assert!(findings.is_empty(), "seed {seed}:\n{}", findings.join("\n"));
    assert!(
        exceptions.contains_key(&(Outcome::Truncated, Some(End::Clean))),
        "HAProxy no longer hides broken streams: update docs/streams.md"
    );
}

/// Returns whether the proxy did what the manual promises, regardless of HAProxy.
fn is_correct(seen: Observation, outcome: Outcome, transport: Transport, sent: usize) -> bool {
    let has_end = match outcome {
        Outcome::Complete => seen.end == Some(End::Clean),
        _ if transport == Transport::Unix => seen.end.is_some(),
        _ => seen.end == Some(End::Reset),
    };
    has_end && (seen.bytes == sent || outcome == Outcome::Aborted)
}

fn run(script: &Script, relay: &Relay<'_>) -> Pair {
    let mut pair = relay.connect(script.client, script.server);
    for step in &script.steps {
        let has_happened = match *step {
            Step::Write(side, count) => {
                pair.write(side, count);
                true
            }
            Step::Pause(side) => {
                pair.pause(side);
                true
            }
            Step::Settle => {
                pair.settle(Duration::from_millis(2));
                true
            }
            Step::End(side, ending) => {
                pair.end(side, ending);
                true
            }
            Step::AwaitBytes(side) => pair.await_bytes(side),
            Step::AwaitUnread(side) => pair.await_unread(side),
            Step::AwaitEnd(side) => pair.await_end(side),
        };
        let seen = Side::BOTH.map(|side| pair.observation(side));
        assert!(has_happened, "{}: {step:?} timed out with {seen:?} in {script:?}", relay.name);
    }
    pair
}

#[test]
fn a_stalled_reader_blocks_the_sender_in_bounded_memory() {
    const CHUNK: usize = 1 << 20;
    /// Above the kernel's buffers of all four sockets.
    const MAX_UNREAD: usize = 128 * CHUNK;
    const MAX_GROWTH_KIB: u64 = 8 * 1024;

    let testbed = Testbed::start();
    let servers = Servers::listen(&testbed);
    let relay = Relay::ours(&testbed, &servers);
    let mut streams = Vec::new();
    for server in [Transport::Tcp, Transport::Tls13, Transport::Unix] {
        for sender in Side::BOTH {
            // A first transfer loads the code, and allocates the ordinary buffers.
            let mut pair = relay.connect(Transport::Tls13, server);
            pair.write(sender, CHUNK);
            assert!(pair.await_bytes(sender.other()));
            streams.push((pair, sender, server));
        }
    }

    let before = memory::resident_kib(relay.pid);
    for (pair, sender, server) in &mut streams {
        pair.pause(sender.other());
        let is_blocked = (0..MAX_UNREAD / CHUNK).any(|_| {
            pair.write(*sender, CHUNK);
            !pair.flush(*sender, Duration::from_millis(300))
        });
        assert!(is_blocked, "{sender:?} is never blocked with a {server:?} server");
    }
    let after = memory::resident_kib(relay.pid);
    println!("{before} KiB before, {after} KiB with {} stalled streams", streams.len());
    assert!(after < before + MAX_GROWTH_KIB, "grew from {before} to {after} KiB");

    for (mut pair, sender, server) in streams {
        // The other direction is not blocked.
        pair.write(sender.other(), 1);
        assert!(pair.await_bytes(sender), "{sender:?} with a {server:?} server");
        assert_eq!(pair.observation(sender), Observation { bytes: 1, end: None });
        let is_plain = sender == Side::Server && !server.is_tls();
        pair.end(sender, if is_plain { Ending::Fin } else { Ending::CloseNotify });
        assert!(pair.await_end(sender.other()), "{sender:?} with a {server:?} server");
        let expected = Observation { bytes: pair.bytes_written(sender), end: Some(End::Clean) };
        assert_eq!(pair.observation(sender.other()), expected);
    }
}
