//! HTTP/2 attacks: floods of frames that are cheap to send, and streams that never end.

use std::time::{Duration, Instant};

use crate::http2::{
    CONTINUATION, Closed, DATA, END_HEADERS, END_STREAM, HEADERS, PING, PRIORITY, RST_STREAM,
    RawClient, SETTINGS, WINDOW_UPDATE, frame, get, head, post,
};
use crate::support::{self, Client, Signing, TestProxy, config};
use crate::upstream::{Behavior, Upstream};

/// `ENHANCE_YOUR_CALM` and `PROTOCOL_ERROR` (RFC 9113, section 7).
const ENHANCE_YOUR_CALM: u32 = 11;
const PROTOCOL_ERROR: u32 = 1;

/// Timeout for a flood. It normally ends as soon as the proxy has processed enough frames.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);

fn start() -> TestProxy {
    TestProxy::start(config(&[&["a.example"]]), Signing::Immediate)
}

fn assert_served(proxy: &TestProxy) {
    let mut bystander = Client::new(proxy).connect("a.example").unwrap();
    assert!(support::get(&mut bystander, "a.example").starts_with("HTTP/1.1 200"));
}

/// Sends frames from `attack` until the proxy closes the connection for abuse of this `kind`.
/// Checks that other clients are served meanwhile.
fn assert_closed(kind: &str, attack: impl Fn(u32) -> Vec<u8>) -> Closed {
    let proxy = start();
    let mut attacker = RawClient::connect(&proxy, &[]);
    let mut number = 0;
    let started = Instant::now();
    while attacker.send(&attack(number)).is_ok() {
        number += 1;
        assert!(started.elapsed() < TEST_TIMEOUT, "{kind}: the connection was not closed");
        if number.is_multiple_of(10_000) {
            assert_served(&proxy);
        }
    }
    assert_served(&proxy);
    proxy.wait_for_metric(&format!("hsm_proxy_http2_abuse_total{{kind=\"{kind}\"}} 1\n"));
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    attacker.end()
}

/// Like [`assert_closed`], but with few enough frames to fit into the socket buffers, so that the
/// client can read the GOAWAY.
fn assert_goaway(kind: &str, text: &str, frames: u32, attack: impl Fn(u32) -> Vec<u8>) {
    let proxy = start();
    let mut attacker = RawClient::connect(&proxy, &[]);
    let bytes: Vec<u8> = (0..frames).flat_map(attack).collect();
    attacker.send(&bytes).unwrap();
    let end = attacker.end();
    assert_eq!(end.go_away, Some((ENHANCE_YOUR_CALM, text.to_owned())), "{kind}");
    proxy.wait_for_metric(&format!("hsm_proxy_http2_abuse_total{{kind=\"{kind}\"}} 1\n"));
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    assert_served(&proxy);
}

fn reset(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])
}

fn window(stream: u32, increment: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

#[test]
fn rapid_reset() {
    assert_goaway("resets", "too_many_resets", 100, |n| {
        [get(2 * n + 1), reset(2 * n + 1)].concat()
    });
}

/// This includes requests within the limit, and requests that h2 still delivers while it closes the
/// connection.
#[test]
fn a_request_that_is_reset_at_once_reaches_no_upstream() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = forwarding_to(&upstream);
    for requests in [30, 100] {
        let mut attacker = RawClient::connect(&proxy, &[]);
        let frames = (0..requests).flat_map(|n| [get(2 * n + 1), reset(2 * n + 1)].concat());
        attacker.send(&[frames.collect(), frame(PING, 0, 0, &[0; 8])].concat()).unwrap();
        attacker.wait_for_frame(PING);
    }
    proxy.wait_for_metric("hsm_proxy_http2_abuse_total{kind=\"resets\"} 1\n");
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    assert_eq!(upstream.connections(), 0);
}

/// After a normal close, each connection would block one of this machine's ports for a minute.
#[test]
fn a_request_that_is_cancelled_resets_its_upstream_connection() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = forwarding_to(&upstream);
    let mut client = RawClient::connect(&proxy, &[]);
    // More than the proxy starts in one batch.
    client.send(&(0..40).flat_map(|n| get(2 * n + 1)).collect::<Vec<_>>()).unwrap();
    upstream.wait_for(|connections| connections.requested == 40);
    client.send(&(0..40).flat_map(|n| reset(2 * n + 1)).collect::<Vec<_>>()).unwrap();
    upstream.wait_for(|connections| connections.reset == 40);
}

/// h2 counts resets only for requests that it has not delivered yet, so this waits for delivery.
#[test]
fn rapid_reset_of_requests_that_are_being_answered() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = forwarding_to(&upstream);
    // On a busy machine, this client would barely exceed the default rate.
    let mut config = proxy.config();
    config.limits.http2_resets = 10;
    proxy.reload(&config).unwrap();
    let started = Instant::now();
    let mut attacker = RawClient::connect(&proxy, &[]);
    for n in (0..10_000).step_by(20) {
        let streams = (n..n + 20).map(|n| 2 * n + 1);
        let requests: Vec<u8> = streams.clone().flat_map(get).collect();
        // The response to a PING arrives after the frames before it were processed.
        let sent = attacker.send(&[requests, frame(PING, 0, 0, &[0; 8])].concat());
        if sent.is_err() || !attacker.wait_for_frame(PING) {
            assert!(n > 20, "closed after {n} resets, but the burst limit is 20");
            // The burst, the batch that exceeds it, and what the budget has regained meanwhile.
            let allowed = 40 + 10 * (usize::try_from(started.elapsed().as_secs()).unwrap() + 1);
            proxy.wait_for_metric("hsm_proxy_http2_abuse_total{kind=\"resets\"} 1\n");
            proxy.wait_for_metric("hsm_proxy_connections 0\n");
            assert!(upstream.connections() <= allowed, "{}", upstream.connections());
            return;
        }
        attacker.send(&streams.flat_map(reset).collect::<Vec<_>>()).unwrap();
    }
    panic!("the connection was not closed");
}

#[test]
fn occasional_cancellations_are_allowed() {
    let proxy = start();
    let mut client = RawClient::connect(&proxy, &[]);
    for n in 0..1000 {
        client.send(&get(2 * n + 1)).unwrap();
        while client.receive().unwrap().kind != HEADERS {}
        client.send(&reset(2 * n + 1)).unwrap();
    }
    client.send(&get(2001)).unwrap();
    while !matches!(
        client.receive().unwrap(),
        response if response.kind == HEADERS && response.stream == 2001
    ) {}
}

#[test]
fn made_you_reset_by_windows_that_overflow() {
    assert_goaway("stream-errors", "too_many_internal_resets", 200, |n| {
        [get(2 * n + 1), window(2 * n + 1, 0x7fff_ffff)].concat()
    });
}

#[test]
fn made_you_reset_by_data_after_end_stream() {
    // This is a connection error, so it can happen only once.
    let proxy = start();
    let mut attacker = RawClient::connect(&proxy, &[]);
    let bytes = (0..200).flat_map(|n| [get(2 * n + 1), frame(DATA, 0, 2 * n + 1, b"x")].concat());
    attacker.send(&bytes.collect::<Vec<_>>()).unwrap();
    assert_eq!(attacker.end().go_away, Some((PROTOCOL_ERROR, String::new())));
    assert_served(&proxy);
}

#[test]
fn made_you_reset_by_streams_that_depend_on_themselves() {
    assert_goaway("stream-errors", "too_many_internal_resets", 200, |n| {
        let priority = [&(2 * n + 1).to_be_bytes()[..], &[0]].concat();
        [post(2 * n + 1), frame(PRIORITY, 0, 2 * n + 1, &priority)].concat()
    });
}

#[test]
fn more_streams_than_are_allowed() {
    // The limit is 128. Each further stream is refused with a reset.
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = forwarding_to(&upstream);
    let mut attacker = RawClient::connect(&proxy, &[]);
    attacker.send(&(0..1000).flat_map(|n| get(2 * n + 1)).collect::<Vec<_>>()).unwrap();
    assert_eq!(
        attacker.end().go_away,
        Some((ENHANCE_YOUR_CALM, "too_many_internal_resets".to_owned()))
    );
    assert!(upstream.connections() <= 128, "{}", upstream.connections());
    proxy.wait_for_metric("hsm_proxy_http2_abuse_total{kind=\"stream-errors\"} 1\n");
}

#[test]
fn a_flood_of_continuations() {
    assert_goaway("continuations", "too_many_continuations", 20, |n| match n {
        0 => frame(HEADERS, 0, 1, &head("GET", "a.example")),
        _ => frame(CONTINUATION, 0, 1, &[]),
    });
    // The frames are as long as possible: each contains a single header.
    let end = assert_closed("continuations", |n| match n {
        0 => frame(HEADERS, 0, 1, &head("GET", "a.example")),
        _ => {
            let value = vec![b'x'; 16_000];
            frame(CONTINUATION, 0, 1, &[&[0, 1, b'a', 0x7f, 0x81, 0x7c], &value[..]].concat())
        }
    });
    assert!(end.frames.iter().all(|frame| frame.kind != HEADERS), "no answer");
}

#[test]
fn hpack_bomb() {
    // A header of 4,000 bytes is added to the dynamic table, and then referenced thousands of
    // times, at one byte each.
    let field = [&[0x40, 1, b'a', 0x7f, 0xa1, 0x1e], &[b'x'; 4000][..]].concat();
    let bomb = [head("GET", "a.example"), field, vec![0xbe; 12_000]].concat();
    assert_goaway("header-list", "header_list_way_too_large", 1, |_| {
        frame(HEADERS, END_STREAM | END_HEADERS, 1, &bomb)
    });
}

#[test]
fn empty_data() {
    assert_goaway("small-data", "too_many_data_frames", 300, |n| match n {
        0 => post(1),
        _ => frame(DATA, 0, 1, &[]),
    });
}

#[test]
fn floods_of_pings() {
    assert_goaway("pings", "pings", 200, |_| frame(PING, 0, 0, &[0; 8]));
    assert_closed("pings", |_| frame(PING, 0, 0, &[0; 8]));
}

#[test]
fn floods_of_settings() {
    assert_goaway("settings", "settings", 100, |_| frame(SETTINGS, 0, 0, &[]));
    assert_closed("settings", |n| {
        frame(SETTINGS, 0, 0, &[&[0, 4], &(n + 1).to_be_bytes()[..]].concat())
    });
}

#[test]
fn floods_of_window_updates() {
    assert_goaway("window-updates", "window-updates", 3000, |_| window(0, 1));
    assert_closed("window-updates", |_| window(0, 1).repeat(10));
}

#[test]
fn floods_of_priorities_and_unknown_frames() {
    let priority = frame(PRIORITY, 0, 7, &[0, 0, 0, 3, 1]);
    assert_goaway("idle-frames", "idle-frames", 2000, |_| priority.clone());
    assert_closed("idle-frames", |_| frame(0xbe, 0, 0, &[0; 8]).repeat(10));
}

#[test]
fn a_flood_in_pieces_of_one_byte() {
    let proxy = start();
    let mut attacker = RawClient::connect(&proxy, &[]);
    let flood = frame(PING, 0, 0, &[0; 8]).repeat(200);
    let _ = flood.chunks(1).try_for_each(|byte| attacker.send(byte));
    attacker.end();
    proxy.wait_for_metric("hsm_proxy_http2_abuse_total{kind=\"pings\"} 1\n");
}

#[test]
fn stalled_streams_time_out_despite_pings() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = forwarding_to(&upstream);
    let mut client = RawClient::connect(&proxy, &[]);
    client.send(&(0..128).flat_map(|n| post(2 * n + 1)).collect::<Vec<_>>()).unwrap();
    let mut answered = 0;
    while answered < 128 {
        let frame = client.receive().unwrap();
        if frame.kind == HEADERS {
            answered += 1;
            client.send(&crate::http2::frame(PING, 0, 0, &[0; 8])).unwrap();
        }
    }
    proxy.wait_for_metric("hsm_proxy_requests_total{site=\"a.example\",status=\"4xx\"} 128\n");
}

#[test]
fn streams_with_a_zero_window_time_out() {
    let upstream = Upstream::start(Behavior::Endless);
    let proxy = forwarding_to(&upstream);
    // The client sets SETTINGS_INITIAL_WINDOW_SIZE to 0.
    let mut client = RawClient::connect(&proxy, &[0, 4, 0, 0, 0, 0]);
    client.send(&(0..100).flat_map(|n| get(2 * n + 1)).collect::<Vec<_>>()).unwrap();
    let mut resets = 0;
    let mut bytes = 0;
    while resets < 100 {
        let frame = client.receive().unwrap();
        match frame.kind {
            RST_STREAM => resets += 1,
            DATA => bytes += frame.payload.len(),
            HEADERS => client.send(&crate::http2::frame(PING, 0, 0, &[0; 8])).unwrap(),
            _ => {}
        }
    }
    assert_eq!(bytes, 0);
    // The limit is what the sockets and the proxy can hold: one body chunk for each stream.
    assert!(
        upstream.sent() < 100 * (8 << 20),
        "{} bytes were sent although the window is zero",
        upstream.sent()
    );
}

/// A proxy with short timeouts.
fn forwarding_to(upstream: &Upstream) -> TestProxy {
    let mut config = config(&[&["a.example"]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    config.timeouts.stall = Duration::from_millis(300);
    config.timeouts.upstream_response = Duration::from_secs(10);
    TestProxy::start(config, Signing::Immediate)
}

/// Sends this flood on five connections of the same client. The proxy ends each of them.
fn floods_five_times(proxy: &TestProxy, kind: &str, flood: &[u8]) {
    for number in 1..=5 {
        let mut attacker = RawClient::connect(proxy, &[]);
        attacker.send(flood).unwrap();
        attacker.end();
        proxy
            .wait_for_metric(&format!("hsm_proxy_http2_abuse_total{{kind=\"{kind}\"}} {number}\n"));
    }
}

#[test]
fn repeated_floods_throttle_new_connections() {
    let proxy = start();
    floods_five_times(&proxy, "pings", &frame(PING, 0, 0, &[0; 8]).repeat(200));
    assert_served(&proxy);
    let signatures = proxy.signatures();
    let connected =
        (0..1000).take_while(|_| Client::new(&proxy).connect("a.example").is_ok()).count();
    assert!(connected < 1000, "no connection was refused");
    proxy.wait_for_metric("hsm_proxy_refused_connections_total{reason=\"http2-abuse\"} 1\n");
    assert_eq!(proxy.signatures(), signatures + connected, "refusals cost no signature");
}

/// Any page can make its visitors' browsers do this.
#[test]
fn repeated_cancellation_floods_do_not_block_the_client() {
    let proxy = start();
    let flood: Vec<u8> =
        (0..100).flat_map(|n| [get(2 * n + 1), reset(2 * n + 1)].concat()).collect();
    floods_five_times(&proxy, "resets", &flood);
    (0..20).for_each(|_| assert_served(&proxy));
    proxy.wait_for_metric("hsm_proxy_refused_connections_total{reason=\"http2-abuse\"} 0\n");
}
