//! Wipes the stacks of threads that use TLS. Handshakes, ciphers and key updates leave secrets
//! there, and wiping after each record would cost too much.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;

/// Threads have 2 MiB.
const WIPED_LEN: usize = 256 * 1024;

const INTERVAL: Duration = Duration::from_secs(2);

/// Periodically wipes the stack below the caller, where the thread's other futures are polled.
pub(crate) async fn wipe_periodically() -> Infallible {
    loop {
        zeroize::zeroize_stack::<WIPED_LEN>();
        sleep(INTERVAL).await;
    }
}
