//! Measures signatures while the cluster key is rotated.

use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use keycore_wire::{ClusterInfo, ClusterStatus, RotateClusterKey, SpkiSha256};
use serde_json::{Value, json};

use crate::pipeline::Pipeline;
use crate::{BenchResult, Engine, cluster};

/// How often to ask the engine for the progress of the rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time limit for a rotation.
const TIMEOUT: Duration = Duration::from_secs(3600);

const BEFORE_ROTATION: u8 = 0;
const DURING_ROTATION: u8 = 1;
const AFTER_ROTATION: u8 = 2;

/// The latencies of signatures before the rotation and during it.
#[derive(Default)]
struct Latencies([Vec<Duration>; 2]);

impl Latencies {
    fn summary(&mut self) -> Value {
        let [before, during] = self.0.each_mut().map(|times| {
            times.sort_unstable();
            let latency_at = |per_mille: usize| {
                let index = (times.len() * per_mille / 1000).min(times.len().saturating_sub(1));
                times.get(index).map(|time| time.as_secs_f64() * 1e6)
            };
            json!({
                "signatures": times.len(),
                "p50_us": latency_at(500),
                "p99_us": latency_at(990),
                // The maximum.
                "most_us": latency_at(1000),
            })
        });
        json!({ "before": before, "during": during })
    }
}

/// Signs on two connections, with one request at a time on each. One always uses the same key, as
/// the proxy of a site does. The other uses all keys in turn, most of which are not in the engine's
/// memory. A signature that fails ends the benchmark.
pub(crate) fn rotate(engine: &Engine, before: Duration) -> BenchResult<Value> {
    let keys = cluster::all_keys(engine)?;
    let mut admin = cluster::admin(engine)?;
    let single_key = keys.get(..1).ok_or("there are no keys")?;
    let phase = AtomicU8::new(BEFORE_ROTATION);
    thread::scope(|scope| {
        let sign = |keys| {
            let phase = &phase;
            scope.spawn(move || {
                sign_until_done(engine, keys, phase).map_err(|error| error.to_string())
            })
        };
        let hot = sign(single_key);
        let cold = sign(&keys);
        let rotated = (|| {
            thread::sleep(before);
            phase.store(DURING_ROTATION, Ordering::SeqCst);
            let started = Instant::now();
            let status = admin.call(&RotateClusterKey)?;
            let records = resealing(&status).ok_or("the rotation did not start")?;
            while resealing(&admin.call(&ClusterInfo)?).is_some() {
                if started.elapsed() > TIMEOUT || hot.is_finished() || cold.is_finished() {
                    return Err("a signature failed, or the rotation timed out".into());
                }
                thread::sleep(POLL_INTERVAL);
            }
            Ok((started.elapsed(), records))
        })();
        phase.store(AFTER_ROTATION, Ordering::SeqCst);
        let latencies =
            [hot, cold].map(|signer| signer.join().map_err(|_| "a signer panicked".to_owned()));
        let [hot, cold] = latencies.map(|latencies| latencies.and_then(|latencies| latencies));
        let mut hot = hot?;
        let mut cold = cold?;
        let (elapsed, records): (Duration, u64) =
            rotated.map_err(|error: Box<dyn std::error::Error>| error)?;
        Ok(json!({
            "seconds": elapsed.as_secs_f64(),
            "records": records,
            "one_key": hot.summary(),
            "all_keys": cold.summary(),
        }))
    })
}

/// Returns the number of records that the current rotation must reseal, or `None` if no rotation is
/// in progress.
fn resealing(status: &ClusterStatus) -> Option<u64> {
    Some(status.unseal.as_ref()?.resealing?.total)
}

fn sign_until_done(
    engine: &Engine,
    keys: &[SpkiSha256],
    phase: &AtomicU8,
) -> BenchResult<Latencies> {
    let mut pipeline = Pipeline::open(engine)?;
    let mut latencies = Latencies::default();
    for &key in keys.iter().cycle() {
        let current_phase = phase.load(Ordering::SeqCst);
        let Some(times) = latencies.0.get_mut(usize::from(current_phase)) else { break };
        let started = Instant::now();
        pipeline.sign_with(key)?;
        times.push(started.elapsed());
    }
    Ok(latencies)
}
