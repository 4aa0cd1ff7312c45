//! Finds the replicas that `hsm cluster info` must list, including those without a socket.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_client::EngineAddress;

/// How long to wait for the socket of a replica, which may be restarting.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Replaces the socket directory of running engines by the sockets of all configured replicas.
pub(super) fn expand(address: EngineAddress) -> Vec<EngineAddress> {
    let EngineAddress::Unix(directory) = &address else { return vec![address] };
    let sockets = configured_sockets(directory);
    if !sockets.iter().any(|socket| socket.exists()) {
        return vec![address];
    }
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while !sockets.iter().all(|socket| socket.exists()) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
    sockets.into_iter().map(EngineAddress::Unix).collect()
}

/// Returns the sockets, present or not. The supervisor keeps an `engine-N.lock` for each replica.
fn configured_sockets(directory: &Path) -> Vec<PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut sockets: Vec<_> = entries
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let stem = name.strip_suffix(".lock").or_else(|| name.strip_suffix(".sock"))?;
            stem.starts_with("engine-").then(|| directory.join(format!("{stem}.sock")))
        })
        .collect();
    sockets.sort_unstable();
    sockets.dedup();
    sockets
}
