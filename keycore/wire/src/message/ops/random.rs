//! The `Random` operation.

use crate::message::description::describe_without_details;
use serde::{Deserialize, Serialize};

/// Maximum number of random bytes in one request.
pub const MAX_RANDOM: u16 = 4096;

/// Requests random bytes from the engine's generator. Requires a login.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Random {
    /// Number of bytes, from 1 to [`MAX_RANDOM`].
    pub length: u16,
}

/// Random bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RandomBytes {
    /// The bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

describe_without_details! {
    Random => RandomBytes;
}
