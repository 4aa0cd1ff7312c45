//! Requests and answers that pass between the event loop and the workers.

use core::time::Duration;

pub use keycore_wire::Cost;
use keycore_wire::{DeviceName, KeyId, Refusal, Reply};
use zeroize::Zeroizing;

use crate::session::{Caller, SessionChange};

/// The result of [`Engine::begin`](crate::Engine::begin).
pub enum Step {
    /// The request is answered.
    Answer(Answer),
    /// The request is slow: a worker thread has to pass it to [`Engine::run`](crate::Engine::run).
    Job(Job),
}

/// The answer to one request.
pub struct Answer {
    /// The reply or refusal to send.
    pub result: Result<Reply, Refusal>,
    /// Whether to close the connection after sending it, because the peer does not speak this
    /// protocol.
    pub close: bool,
}

impl Answer {
    pub(crate) fn new(result: Result<Reply, Refusal>) -> Self {
        Self { result, close: false }
    }

    /// Whether the reply has fields for the times of the request.
    pub fn is_timed(&self) -> bool {
        matches!(self.result, Ok(Reply::TimedSignature(_)))
    }

    /// Sets the queueing and processing times, if the reply has fields for them.
    pub fn set_timing(&mut self, queued: Duration, computing: Duration) {
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        if let Ok(Reply::TimedSignature(timed)) = &mut self.result {
            (timed.queued_us, timed.computing_us) = (micros(queued), micros(computing));
        }
    }

    /// The former name of [`Self::set_timing`].
    #[deprecated(note = "renamed to `set_timing`")]
    pub fn note_time(&mut self, queued: Duration, computing: Duration) {
        self.set_timing(queued, computing);
    }

    pub(crate) fn closing(refusal: Refusal) -> Self {
        Self { result: Err(refusal), close: true }
    }
}

/// Whether the event loop has other work than the current request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoopLoad {
    /// Other requests wait, or may be running on workers.
    Busy,
    /// Nothing else is waiting or running, so the event loop may itself compute a signature that
    /// takes a third of a millisecond. A round trip to a worker would cost two thread switches,
    /// half as much as the rest of the request.
    Idle,
}

/// The former name of [`LoopLoad`].
#[deprecated(note = "renamed to `LoopLoad`")]
pub type Leisure = LoopLoad;

/// A request for a worker thread. It owns a copy of the request's bytes, which is wiped when it is
/// dropped.
pub struct Job {
    pub(crate) body: Zeroizing<Vec<u8>>,
    pub(crate) caller: Caller,
    pub(crate) cost: Cost,
    pub(crate) device: Option<DeviceRoute>,
}

impl Job {
    /// The kind of slow work that the job requires.
    pub fn cost(&self) -> Cost {
        self.cost
    }

    /// The device that the job needs, if any. Such a job blocks until the device answers, so it
    /// must not share a thread with other work.
    pub fn device(&self) -> Option<&DeviceRoute> {
        self.device.as_ref()
    }
}

/// The device that a job needs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceRoute {
    /// The device.
    pub device: DeviceName,
    /// The key that signs; `None` for management, such as generating a key, which may take minutes.
    pub key: Option<KeyId>,
}

/// The result of a job, for [`Engine::finish`](crate::Engine::finish).
pub struct Finished {
    pub(crate) result: Result<Reply, Refusal>,
    pub(crate) session: SessionChange,
}

impl Finished {
    /// Whether the request succeeded.
    pub fn is_ok(&self) -> bool {
        self.result.is_ok()
    }
}
