//! The `Ping` operation.

use crate::message::description::plain;
use crate::message::request::Done;
use serde::{Deserialize, Serialize};

/// Checks that the engine's event loop is running. Requires no login.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Ping;

plain! {
    Ping => Done;
}
