//! Timing of handshake signatures.

use std::time::{Duration, Instant};

use keycore_wire::TimedSignature;
use rustls::SignatureScheme;

pub(crate) use crate::metrics::EngineTime;

impl EngineTime {
    pub(crate) fn from_signature(signature: &TimedSignature) -> Self {
        let micros = |time: u32| Duration::from_micros(time.into());
        Self { queued: micros(signature.queued_us), computing: micros(signature.computing_us) }
    }
}

/// When a handshake's signature was requested, and how long it took.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SignatureTime {
    pub(crate) requested_at: Instant,
    pub(crate) latency: Duration,
    /// The part of that time that the engine took, if the engine reports it.
    pub(crate) engine: Option<EngineTime>,
    pub(crate) scheme: SignatureScheme,
}
