//! Limits the memory of uploads.
//!
//! Each upload has a fixed window, and a connection's window covers them all, so no upload waits
//! for another. Credit costs nothing: only the bytes that wait for an upstream count against the
//! process's [cap](Charge).

mod cap;

use keycore_files::Resources;

use crate::pace::{LARGE_CHUNK, MIN_CHUNK};
pub(crate) use cap::{Charge, is_memory_scarce};

/// The memory that a small process needs for itself, its connections and its requests.
const BASE_MEMORY: usize = 32 << 20;

/// Returns the most that a client may send of one body before the upstream has accepted it.
pub(crate) fn stream_window() -> u32 {
    window_for(memory_limit()) as u32
}

/// Returns the most unsent bytes of an upstream's socket, and the chunk size of a buffered upload.
pub(crate) fn send_limit() -> usize {
    send_limit_for(memory_limit())
}

/// Returns the bytes that one kind of buffer outside the cap may take in the whole process.
pub(crate) fn memory_share() -> usize {
    memory_limit() / 16
}

fn memory_limit() -> usize {
    Resources::current().memory_mib.saturating_mul(1 << 20)
}

/// The least is nginx's window. The most allows 10 MB a second with a round trip of 100 ms, and is
/// reached at 512 MiB.
fn window_for(memory: usize) -> usize {
    let window = memory.saturating_sub(BASE_MEMORY) / 480;
    window.clamp(64 << 10, 1 << 20) / MIN_CHUNK * MIN_CHUNK
}

fn send_limit_for(memory: usize) -> usize {
    (window_for(memory) / 8).clamp(MIN_CHUNK, LARGE_CHUNK)
}
