//! The `priority` header over HTTP/2 and HTTP/3. Delays are counted in bytes of other responses.

mod fixture;

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use tokio::task::JoinSet;
use tokio::time::sleep;

use fixture::{End, LARGE_WINDOW, MAX_LEN, Resource, Source, Visitor};

const KIB: usize = 1024;
const SOURCES: [Source; 4] = [Source::Http1, Source::Http2, Source::Buffered, Source::File];

/// The client's action in the middle of a response.
#[derive(Clone, Copy, Debug)]
enum Reader {
    Continues,
    WaitsForOthers,
    Cancels,
}

fn resources() -> impl Strategy<Value = Resource> {
    let priorities = vec!["u=0", "u=0, i", "u=2", "i", "u=5, i", "u=7", "u=9", "", "=;,\"u", "i=2"];
    (
        select(SOURCES.to_vec()),
        prop::option::weighted(0.8, select(priorities)),
        prop_oneof![
            0..3_usize,
            0..5000_usize,
            (1..9_usize).prop_map(|it| it * 8 * KIB),
            0..200 * KIB
        ],
        select(vec!["text/plain", "text/plain", "text/event-stream"]),
        prop::bool::weighted(0.25),
        prop_oneof![Just(1_usize), 2..20_usize],
        select(vec![End::ContentLength, End::LastChunk, End::Trailers]),
    )
        .prop_map(|(source, priority, len, content_type, accepts_gzip, chunks, end)| {
            Resource { source, priority, len, content_type, accepts_gzip, chunks, end }
        })
}

/// Returns the bytes that `others` receive during the body of `resource`.
async fn delay(visitor: &Visitor, resource: Resource, others: &[Resource]) -> usize {
    let start = visitor.received();
    let mut downloads = JoinSet::new();
    for &other in others {
        let visitor = visitor.clone();
        downloads.spawn(async move { visitor.get(other).await.finish().await });
    }
    while visitor.received() < start + 256 * KIB {
        sleep(Duration::from_millis(1)).await;
    }
    let download = visitor.get(resource).await;
    let before = visitor.received();
    download.finish().await;
    visitor.received() - before - resource.len
}

/// The best of three attempts counts, because the others may send while an upstream falls behind.
fn assert_delay(resource: Resource, others: &[Resource], limit: usize) {
    Visitor::run(LARGE_WINDOW, |visitor| async move {
        let mut delays = Vec::new();
        while delays.iter().all(|&it| it >= limit) {
            assert!(delays.len() < 3, "others received {delays:?} bytes beside {resource:?}");
            delays.push(delay(&visitor, resource, others).await);
        }
    });
}

#[test]
fn every_byte_arrives_whatever_the_priorities() {
    let mut runner = TestRunner::deterministic();
    let rounds = if std::env::var_os("HSM_TEST_FULL").is_some() { 10 } else { 1 };
    for window in [3000, 16_384, 65_535, LARGE_WINDOW].repeat(rounds) {
        let readers = prop_oneof![
            4 => Just(Reader::Continues),
            1 => Just(Reader::WaitsForOthers),
            1 => Just(Reader::Cancels),
        ];
        let requests = prop::collection::vec((resources(), readers, 0..50_usize), 30);
        let requests = &requests.new_tree(&mut runner).unwrap().current();
        Visitor::run(window, |visitor| async move {
            let mut tasks = JoinSet::new();
            for &(resource, reader, percent) in requests {
                let visitor = visitor.clone();
                tasks.spawn(async move {
                    let mut download = visitor.get(resource).await;
                    download.read_to(resource.len * percent / 100).await;
                    match reader {
                        Reader::Continues => download.finish().await,
                        Reader::WaitsForOthers => return Some(download),
                        Reader::Cancels => {}
                    }
                    None
                });
            }
            for download in tasks.join_all().await.into_iter().flatten() {
                download.finish().await;
            }
        });
    }
}

#[test]
fn an_urgent_response_overtakes_downloads() {
    // A buffered response waits for the disk at times, and the others rightly use the link.
    for source in [Source::Http1, Source::Http2, Source::File] {
        let downloads = [Resource::new(source, "u=5, i", 1024 * KIB); 24];
        // With equal shares, they would receive 12 MiB.
        assert_delay(Resource::new(source, "u=1", 512 * KIB), &downloads, 4096 * KIB);
    }
}

#[test]
fn a_long_urgent_response_does_not_hold_up_an_image() {
    // Chromium's `fetch()`, and Firefox's video.
    for priority in ["u=1, i", "u=4"] {
        let image = Resource::new(Source::File, "u=5, i", 200 * KIB);
        assert_delay(image, &[Resource::new(Source::File, priority, MAX_LEN)], MAX_LEN / 4);
    }
}

#[test]
fn events_keep_flowing_beside_an_urgent_download() {
    let urgent = Resource::new(Source::File, "u=0", MAX_LEN);
    for event_len in [100, 20 * KIB] {
        let events = Resource {
            content_type: "text/event-stream",
            chunks: 5,
            end: End::LastChunk,
            ..Resource::new(Source::Http1, "u=7, i", 5 * event_len)
        };
        assert_delay(events, &[urgent], MAX_LEN / 2);
    }
}

#[test]
fn a_request_without_a_priority_keeps_its_share() {
    let plain = Resource { priority: None, ..Resource::new(Source::File, "", 512 * KIB) };
    assert_delay(plain, &[Resource::new(Source::File, "u=0", MAX_LEN)], MAX_LEN / 4);
}

#[test]
fn a_stalled_or_unread_urgent_response_holds_up_no_other() {
    Visitor::run(65_535, |visitor| async move {
        let urgent = |source| Resource::new(source, "u=0", 300 * KIB);
        let mut stalled = Vec::new();
        for source in [Source::Http1, Source::Http2, Source::Buffered] {
            let mut download = visitor.get(Resource { end: End::Stall, ..urgent(source) }).await;
            download.read_to(300 * KIB).await;
            stalled.push(download);
        }
        let mut unread = Vec::new();
        for source in SOURCES {
            unread.push(visitor.get(urgent(source)).await);
            visitor.get(Resource::new(source, "u=7", 200 * KIB)).await.finish().await;
        }
        for download in unread.into_iter().rev() {
            download.finish().await;
        }
    });
}
