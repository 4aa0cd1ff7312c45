//! Flood protection for HTTP/3 connections.

use crate::forward::budget::{Budget, IDLE_FRAMES};
use crate::peers::abuse::Abuse;

/// The same allowances for a connection of HTTP/3, whose other frames are QUIC's.
pub(super) struct StreamGuard {
    /// Requests that were cancelled or malformed.
    resets: Budget,
    /// Frames and streams without an effect.
    idle_frames: Budget,
    grown: u64,
}

impl StreamGuard {
    pub(super) fn new(resets: u32) -> Self {
        Self { resets: Budget::of_resets(resets), idle_frames: Budget::new(IDLE_FRAMES), grown: 0 }
    }

    /// A request gets its response.
    pub(super) fn answered(&mut self) {
        self.idle_frames.earn(2);
    }

    /// Whether the client may do this once more, `millis` after the connection's start.
    pub(super) fn allows(&mut self, abuse: Abuse, millis: u64) -> bool {
        let passed = millis.saturating_sub(std::mem::replace(&mut self.grown, millis));
        self.resets.grow(passed);
        self.idle_frames.grow(passed);
        if abuse == Abuse::IdleFrames { self.idle_frames.spend() } else { self.resets.spend() }
    }
}
