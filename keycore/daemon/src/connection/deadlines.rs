//! How long a client may take for its hello, for a frame, and to read its replies.

use std::time::Duration;

use super::CloseReason;

/// The deadlines of one connection. After the hello, a connection may stay idle indefinitely as
/// long as it has no partial frame and no unread replies.
#[derive(Debug)]
pub(super) struct Deadlines {
    /// When the connection was accepted; `None` once the hello is answered.
    hello_since: Option<Duration>,
    /// When the first byte of an unfinished frame arrived.
    frame_since: Option<Duration>,
    /// When a write last made progress, if more reply bytes are waiting.
    write_since: Option<Duration>,
}

impl Deadlines {
    /// Time from accepting the connection to the hello.
    pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
    /// Time from the first byte of a frame to its last.
    pub(super) const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
    /// Time between two successful writes.
    pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

    /// Creates the deadlines of a connection that was accepted at `now`.
    pub(super) fn new(now: Duration) -> Self {
        Self { hello_since: Some(now), frame_since: None, write_since: None }
    }

    /// Cancels the hello deadline.
    pub(super) fn on_hello(&mut self) {
        self.hello_since = None;
    }

    /// Cancels the frame deadline: the engine has stopped reading, so a partial frame is not the
    /// peer's fault.
    pub(super) fn on_read_paused(&mut self) {
        self.frame_since = None;
    }

    /// Records that `unread` bytes of a frame have arrived. `is_new_frame` means that the previous
    /// call was for another frame.
    pub(super) fn on_partial_frame(&mut self, unread: usize, is_new_frame: bool, now: Duration) {
        if unread == 0 {
            self.frame_since = None;
        } else if is_new_frame || self.frame_since.is_none() {
            self.frame_since = Some(now);
        }
    }

    /// Starts the write deadline, unless it is running.
    pub(super) fn on_reply_queued(&mut self, now: Duration) {
        self.write_since.get_or_insert(now);
    }

    /// Records a write that left `unsent` bytes. `progress` is whether it wrote any.
    pub(super) fn on_write(&mut self, progress: bool, unsent: usize, now: Duration) {
        if unsent == 0 {
            self.write_since = None;
        } else if progress {
            self.write_since = Some(now);
        }
    }

    /// Returns the reason to close the connection if a deadline has expired at `now`.
    pub(super) fn expired_deadline(&self, now: Duration) -> Option<CloseReason> {
        let is_expired = |since: Option<Duration>, limit| {
            since.is_some_and(|since| now.saturating_sub(since) > limit)
        };
        if is_expired(self.hello_since, Self::HELLO_TIMEOUT) {
            Some(CloseReason::NoHello)
        } else if is_expired(self.frame_since, Self::FRAME_TIMEOUT) {
            Some(CloseReason::UnfinishedFrame)
        } else if is_expired(self.write_since, Self::WRITE_TIMEOUT) {
            Some(CloseReason::WriteTimeout)
        } else {
            None
        }
    }

    /// Whether any deadline is running.
    pub(super) fn is_running(&self) -> bool {
        self.hello_since.or(self.frame_since).or(self.write_since).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn after_hello() -> Deadlines {
        let mut deadlines = Deadlines::new(s(0));
        deadlines.on_hello();
        deadlines
    }

    #[test]
    fn idling_is_allowed_only_after_the_hello() {
        let deadlines = Deadlines::new(s(100));
        assert!(deadlines.expired_deadline(s(105)).is_none());
        assert!(matches!(deadlines.expired_deadline(s(106)), Some(CloseReason::NoHello)));
        assert!(!after_hello().is_running());
        assert!(after_hello().expired_deadline(s(1_000_000)).is_none());
    }

    #[test]
    fn only_a_new_frame_resets_the_frame_deadline() {
        let mut deadlines = after_hello();
        deadlines.on_partial_frame(1, false, s(0));
        deadlines.on_partial_frame(2, false, s(9));
        assert!(matches!(deadlines.expired_deadline(s(11)), Some(CloseReason::UnfinishedFrame)));
        deadlines.on_partial_frame(1, true, s(11));
        assert!(deadlines.expired_deadline(s(20)).is_none());
        deadlines.on_partial_frame(0, true, s(20));
        assert!(!deadlines.is_running());
    }

    #[test]
    fn backpressure_cancels_the_frame_deadline() {
        let mut deadlines = after_hello();
        deadlines.on_partial_frame(1, false, s(0));
        deadlines.on_read_paused();
        assert!(deadlines.expired_deadline(s(100)).is_none());
        deadlines.on_partial_frame(1, false, s(100));
        assert!(deadlines.expired_deadline(s(109)).is_none());
    }

    #[test]
    fn a_peer_that_reads_no_replies_times_out() {
        let mut deadlines = after_hello();
        deadlines.on_reply_queued(s(0));
        deadlines.on_write(true, 10, s(5));
        deadlines.on_reply_queued(s(8));
        deadlines.on_write(false, 20, s(14));
        assert!(deadlines.expired_deadline(s(15)).is_none());
        assert!(matches!(deadlines.expired_deadline(s(16)), Some(CloseReason::WriteTimeout)));
        deadlines.on_write(true, 0, s(16));
        assert!(!deadlines.is_running());
    }
}
