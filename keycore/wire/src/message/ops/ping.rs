//! The `Ping` operation.

use crate::message::description::describe_without_details;
use crate::message::request::Done;
use serde::{Deserialize, Serialize};

/// Checks that the engine's event loop is running. Requires no login.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Ping;

describe_without_details! {
    Ping => Done;
}
