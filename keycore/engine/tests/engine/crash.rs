//! Simulates a power cut at every write and every sync of a long history. Nothing that was
//! acknowledged may be lost.
//!
//! The history runs in a separate process under strace, which records the system calls of the
//! unmodified store and audit log in order (as in "All File Systems Are Not Created Equal", OSDI
//! 2014, section 3). For every call that changes or syncs a file, `disk` builds the images that a
//! power cut at that moment could leave: all synced data, plus none, all or a random subset of the
//! unsynced sectors. The production code opens each image, and the test compares its state with the
//! replies that clients had received by then.

#![allow(
    clippy::disallowed_methods,
    reason = "the recorded process is configured through the environment"
)]

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};

mod check;
mod custodians;
mod disk;
mod history;
mod recording;

use check::Expected;
use disk::{Disk, PersistedWrites};
use recording::Event;

/// Number of random subsets of the unsynced writes to try per cut. `KEYCORE_CRASH_SEEDS` overrides
/// it.
const SEEDS: u64 = 1;

/// Without `HSM_TEST_FULL`, the power is cut at one in this many calls. A prime, so that the sample
/// does not follow the pattern of a commit.
const STRIDE: usize = 31;

#[test]
#[ignore = "slow; needs strace"]
fn a_power_cut_at_any_write_or_sync_loses_nothing_that_was_acknowledged() {
    let events = recording::record("crash::history::recorded");
    let seeds = std::env::var("KEYCORE_CRASH_SEEDS").map_or(SEEDS, |text| text.parse().unwrap());
    let (writes, syncs) = recording::count_writes_and_syncs(&events);
    assert!(
        writes > 1000 && syncs > 100,
        "{writes} writes, {syncs} syncs: the history is too short"
    );

    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let (queue, cuts) = mpsc::sync_channel(4 * workers);
    let cuts = Mutex::new(cuts);
    let failed = AtomicBool::new(false);
    let image_count = std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                let next = || cuts.lock().ok()?.recv().ok();
                while let Some(cut) = next() {
                    // After a failure, only drain the queue.
                    if !failed.load(Ordering::Relaxed) && !check_power_cut(&cut) {
                        failed.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
        let image_count = queue_power_cuts(&events, seeds, &queue);
        drop(queue);
        image_count
    });
    assert!(!failed.into_inner(), "see above");
    println!("{writes} writes and {syncs} syncs, {image_count} different disks after a power cut");
}

/// A disk image after a power cut, and its expected state.
struct PowerCut {
    /// Description for the failure message: the interrupted call and the persisted writes.
    description: String,
    image: disk::Image,
    expected: Expected,
}

/// Queues each distinct disk image that the history can leave, and returns their number.
fn queue_power_cuts(events: &[Event], seeds: u64, queue: &mpsc::SyncSender<PowerCut>) -> usize {
    let mut disk = Disk::default();
    let mut expected = Expected::default();
    let mut seen = HashSet::new();
    let stride = hsm_hosts::sample_or_full(STRIDE, 1);
    for (index, event) in events.iter().enumerate() {
        if let Event::Acknowledged(line) = event {
            expected.acknowledge(line);
            continue;
        }
        disk.apply(event);
        if index % stride != 0 {
            continue;
        }
        let subsets =
            (0..seeds).map(|seed| PersistedWrites::RandomSubset(seed << 32 | index as u64));
        for persisted in [PersistedWrites::None, PersistedWrites::All].into_iter().chain(subsets) {
            let image = disk.after_power_cut(persisted);
            if seen.insert((image.digest(), expected.acknowledged())) {
                let description = format!("event {index}, {event}: {persisted:?}");
                queue.send(PowerCut { description, image, expected: expected.clone() }).unwrap();
            }
        }
    }
    seen.len()
}

fn check_power_cut(cut: &PowerCut) -> bool {
    let directory = recording::tmpfs_directory();
    cut.image.write_to(directory.path());
    let passed = catch_unwind(AssertUnwindSafe(|| cut.expected.check(directory.path()))).is_ok();
    if !passed {
        eprintln!(
            "failed after a power cut at {}; acknowledged: {}",
            cut.description,
            cut.expected.acknowledged()
        );
    }
    passed
}
