//! A well-behaved client that runs alongside a load and measures its effect on latency.

use std::io::Write;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::Error;
use crate::idle::read_response;
use crate::tls::Target;

const REQUEST: &[u8] = b"GET /small HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Sends requests at a fixed rate and prints a report. Latencies are measured from the scheduled
/// times, so a stall also counts against the requests that it delays.
pub(crate) fn run(target: &Target, duration: Duration, per_second: u32) -> Result<(), Error> {
    let mut stream = target.connect()?;
    let started = Instant::now();
    let period = Duration::from_secs(1) / per_second;
    let mut latencies = Vec::new();
    let mut failed = 0_u64;
    for number in 0_u32.. {
        let scheduled = started + period * number;
        if scheduled >= started + duration {
            break;
        }
        std::thread::sleep(scheduled.saturating_duration_since(Instant::now()));
        let status = stream.write_all(REQUEST).and_then(|()| read_response(&mut stream));
        if matches!(status, Ok(200)) {
            latencies.push(scheduled.elapsed());
        } else {
            failed += 1;
            stream = target.connect()?;
        }
    }
    latencies.sort_unstable();
    let percentile = |percent: usize| {
        let index = (latencies.len() * percent / 100).min(latencies.len().saturating_sub(1));
        latencies.get(index).map_or(0.0, |latency| latency.as_secs_f64() * 1000.0)
    };
    let report = json!({
        "requests": latencies.len(), "failed": failed,
        "p50-ms": percentile(50), "p99-ms": percentile(99), "most-ms": percentile(100),
    });
    println!("{report}");
    Ok(())
}
