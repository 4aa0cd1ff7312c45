//! Measures the speed of the server's core during a load. That of a virtual core can change by a
//! factor of two from one second to the next, without any steal time.

use std::sync::LazyLock;
use std::thread::sleep;
use std::time::{Duration, Instant};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::RSA_PKCS1_SHA256;
use rustix::time::{ClockId, clock_gettime};

use crate::bench::cores::Cores;
use xtask::error::Error;

/// The pause between two samples. They take about 2% of the core.
const INTERVAL: Duration = Duration::from_millis(60);

pub(super) static KEY: LazyLock<KeyPair> =
    LazyLock::new(|| KeyPair::generate(KeySize::Rsa2048).expect("a key"));

/// Returns the mean number of signatures per CPU-second during the next `duration`.
pub(super) fn measure(cores: &Cores, duration: Duration) -> Result<f64, Error> {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a time");
    let end = Instant::now() + duration;
    cores.pinned_to_server_core(|| {
        let mut rates = Vec::new();
        while Instant::now() < end {
            let start = cpu_time();
            KEY.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), b"", &mut [0; 256])
                .expect("a signature");
            rates.push((cpu_time() - start).as_secs_f64().recip());
            sleep(INTERVAL);
        }
        Ok(rates.iter().sum::<f64>() / rates.len() as f64)
    })
}
