//! Large transfers and many aborted requests on one connection, in constant memory.

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, Bytes};
use hsm_bench_clients::http3::{Client, raw};
use hsm_e2e::{memory, sample_or_full, wait};

use super::Site;
use super::relay::{Relay, slow_link};

const PART_LEN: usize = 256 << 10;

fn run_with_timeout(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let limited = async { tokio::time::timeout(Duration::from_secs(240), test).await };
    runtime.block_on(limited).expect("the test ends in time");
}

fn resident_kib(site: &mut Site) -> u64 {
    memory::resident_kib(site.proxy.program().pid().as_raw_nonzero().get())
}

/// Streams `length` bytes to the upstream, which echoes them, and compares checksums.
async fn echo(site: &Site, address: SocketAddr, length: usize) {
    let connection = Client::new(address, site.tls()).unwrap().connect("localhost").await.unwrap();
    let head = connection.request("POST", "/echo").header("content-length", length);
    let (mut send_stream, mut recv_stream) = connection.begin(head).await.unwrap().split();
    let mut random = vec![0; 2 * PART_LEN];
    aws_lc_rs::rand::fill(&mut random).unwrap();
    let random = Bytes::from(random);
    let mut sent = Context::new(&SHA256);
    let mut received = Context::new(&SHA256);
    let send = async {
        // No two parts are the same.
        for part in (0..length / PART_LEN).map(|index| random.slice(index..index + PART_LEN)) {
            sent.update(&part);
            send_stream.send_data(part).await.unwrap();
        }
        send_stream.finish().await.unwrap();
    };
    let receive = async {
        assert_eq!(recv_stream.recv_response().await.unwrap().status(), 200);
        while let Some(part) = recv_stream.recv_data().await.unwrap() {
            received.update(part.chunk());
        }
    };
    tokio::join!(send, receive);
    assert_eq!(sent.finish().as_ref(), received.finish().as_ref());
}

#[test]
#[ignore = "slow"]
fn large_bodies_arrive_whole_in_flat_memory() {
    let mib = sample_or_full(64, 1024);
    let mut site = Site::start("");
    run_with_timeout(async {
        let [v4, v6] = site.addresses();
        echo(&site, v6, 16 << 20).await;
        let before = resident_kib(&mut site);
        echo(&site, v4, mib << 20).await;
        let after = resident_kib(&mut site);
        println!("{before} KiB before, {after} KiB after {mib} MiB each way");
        assert!(after < before + 32 * 1024);
    });
}

#[test]
#[ignore = "slow"]
fn lost_repeated_and_reordered_datagrams_change_nothing() {
    let site = Site::start("");
    run_with_timeout(async {
        let relay = Relay::to(site.proxy.address).await;
        echo(&site, relay.address, 2 << 20).await;
        assert!(relay.lost() > 100, "{}", relay.lost());
    });
}

/// The download takes 12 seconds, and a stream may stall for 9.
#[test]
#[ignore = "slow"]
fn a_slow_download_is_not_cut_and_the_log_shows_what_was_delivered() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let timeouts = "[timeouts]\nstall = \"4s\"\nupstream-response = \"4s\"";
    let site = Site::start(&format!("{timeouts}\n[log]\naccess = {:?}\n", log.path()));
    run_with_timeout(async {
        let link = slow_link(site.proxy.address, 100_000).await;
        let connection = Client::new(link, site.tls()).unwrap().connect("localhost").await.unwrap();
        assert_eq!(connection.get("/bytes/1200000").await.unwrap().len(), 1_200_000);
        let mut cancelled =
            connection.begin(connection.request("GET", "/bytes/1200000")).await.unwrap();
        cancelled.finish().await.unwrap();
        cancelled.recv_response().await.unwrap();
        let mut received = 0;
        while received < 100_000 {
            received += cancelled.recv_data().await.unwrap().unwrap().remaining();
        }
        connection.quic.close(0x100_u32.into(), b"");
        let logged = tokio::task::spawn_blocking(move || {
            wait::until("both requests are logged", Duration::from_secs(120), || {
                let text = std::fs::read_to_string(log.path()).unwrap();
                let bytes =
                    |line| serde_json::from_str::<serde_json::Value>(line).ok()?["bytes"].as_u64();
                <[u64; 2]>::try_from(text.lines().filter_map(bytes).collect::<Vec<_>>()).ok()
            })
        });
        let [complete, partial] = logged.await.unwrap();
        assert_eq!(complete, 1_200_000);
        assert!((1..1_200_000).contains(&partial), "{partial}");
    });
}

/// Aborts requests before, during and after their headers.
///
/// The proxy's resident memory follows the largest number of requests that were open at once. With
/// small batches, that peak is low and is reached during the warm-up, however the two processes are
/// scheduled.
async fn abort(connection: &quinn::Connection, count: usize) {
    const BATCH: usize = 25;
    let head = raw::head(raw::GET, "localhost", &[]);
    for batch in 0..count / BATCH {
        let mut streams = Vec::new();
        for index in 0..BATCH {
            let (mut send_stream, recv_stream) = connection.open_bi().await.unwrap();
            send_stream.write_all(&head[..[0, 4, head.len()][(batch + index) % 3]]).await.unwrap();
            streams.push((send_stream, recv_stream));
        }
        // What was written is sent before the resets are.
        tokio::task::yield_now().await;
        for (mut send_stream, mut recv_stream) in streams {
            send_stream.reset(0x10c_u32.into()).unwrap();
            recv_stream.stop(0x10c_u32.into()).unwrap();
        }
    }
}

#[test]
#[ignore = "slow"]
fn aborted_requests_leave_nothing_behind() {
    let count = sample_or_full(25_000, 100_000);
    // The proxy inherits this. A single huge page would use up the allowed memory growth.
    rustix::thread::disable_transparent_huge_pages(true).unwrap();
    let mut site = Site::start("[limits]\nhttp2-resets = 1000000\nhttp2-streams = 50\n");
    run_with_timeout(async {
        let client = Client::new(site.proxy.address, site.tls()).unwrap();
        let connection = client.connect("localhost").await.unwrap();
        abort(&connection.quic, 10_000).await;
        connection.get("/").await.unwrap();
        let before = resident_kib(&mut site);
        abort(&connection.quic, count).await;
        connection.get("/").await.unwrap();
        let after = resident_kib(&mut site);
        println!("{before} KiB before, {after} KiB after {count} aborted requests");
        assert!(after < before + 2 * 1024);
    });
}
