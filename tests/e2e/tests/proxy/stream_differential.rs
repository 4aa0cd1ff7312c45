//! Compares streams with HAProxy in TCP mode, and under packet loss also with nginx.
//!
//! Both proxies get the same generated scripts: writes, pauses and ends, from the client and from
//! the server. Each side must receive the same bytes and see the same end from both, with these
//! exceptions that docs/streams.md states:
//!
//! * After a reset, the proxy resets the other side, and a missing `close_notify` stays missing.
//!   HAProxy often closes cleanly, which hides the truncation.
//! * A Unix socket has no reset, so its server can't recognize a broken stream.
//!
//! Every combination of transports and ends is run. `HSM_TEST_SEED` selects other steps between
//! the ends.

mod endpoint;
mod relays;
mod script;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use hsm_e2e::{binary, memory, tool};

use crate::testbed::{Random, Testbed, source_path};
use endpoint::{End, Ending, Observation, Pair, Side, Transport};
use relays::{Relay, Servers};
use script::{Outcome, Script, Step};

const SCRIPTS_PER_COMBINATION: usize = 2;

#[test]
#[ignore = "needs haproxy"]
fn streams_carry_the_same_bytes_and_ends_as_in_haproxy() {
    let seed = env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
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
        Outcome::Truncated if transport.is_tls() => seen.end == Some(End::Truncated),
        Outcome::Truncated => seen.end == Some(End::Clean),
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

/// `HSM_TEST_COUNT` sets the number of transfers. `HSM_TEST_CASES` selects those whose description
/// has all of its words, such as `client buffers loss=True`.
#[test]
#[ignore = "needs privileged, haproxy, nginx, nginx-stream, nftables, iproute2, python3"]
fn no_byte_is_lost_to_packet_loss_slow_readers_or_a_missing_close_notify() {
    let [python, ..] = tool::require_all(["python3", "haproxy", "nginx", "nft", "ip"]);
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let hsm = format!(
        "[hsm]\nengines = [{:?}]\npassword-file = {:?}\n\
         [timeouts]\nsign = '50s'\nhandshake = '1m'\n",
        testbed.stack.engine_socket(0),
        testbed.stack.password_file("web"),
    );
    fs::write(path.join("hsm.toml"), hsm).unwrap();
    fs::copy(&testbed.certificate, path.join("site.pem")).unwrap();
    fs::copy(&testbed.key, path.join("site.key")).unwrap();
    let mut script = Command::new("unshare");
    script.args(["--net", "--pid", "--fork", "--kill-child"]).arg(python);
    script.arg(source_path("stream_differential/losses.py")).arg(path);
    let count = hsm_e2e::sample_or_full("24", "64");
    for (name, default) in [("HSM_TEST_SEED", "1"), ("HSM_TEST_COUNT", count)] {
        script.arg(env::var(name).unwrap_or_else(|_| default.to_owned()));
    }
    assert!(script.env("HSM_PROXY", binary("hsm-proxy")).status().unwrap().success());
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
