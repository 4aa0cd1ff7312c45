//! The `Hello` operation, which negotiates the protocol version.

use serde::{Deserialize, Serialize};

use crate::ids::ClusterId;
use crate::message::description::describe_without_details;
use crate::message::ops::cluster::ClusterState;

/// The first bytes of a hello. They let the engine recognize clients of other protocols.
pub const MAGIC: [u8; 4] = *b"HSMK";

/// The basic protocol version, for programs that need not read their own writes.
pub const VERSION: u16 = 1;

/// The protocol version in which every frame after the hello's reply ends with a
/// [`Position`](crate::Position).
pub const VERSION_WITH_POSITIONS: u16 = 2;

/// The first request on every connection. It states which protocol versions the client supports.
///
/// Refused with `UnsupportedVersion` if client and engine have no version in common. If anything
/// else is sent first, that is refused with `HelloExpected`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hello<'a> {
    /// Always [`MAGIC`].
    pub magic: [u8; 4],
    /// Lowest version that the client supports.
    pub min_version: u16,
    /// Highest version that the client supports.
    pub max_version: u16,
    /// Name and version of the client program, for the engine's log; at most 64 bytes are kept.
    pub client: &'a str,
}

impl<'a> Hello<'a> {
    /// Returns a hello for the basic version.
    pub fn new(client: &'a str) -> Self {
        Self { magic: MAGIC, min_version: VERSION, max_version: VERSION, client }
    }
}

/// The engine's reply to a hello.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloReply {
    /// The negotiated version: the highest that both sides support.
    pub version: u16,
    /// The cluster, once it is initialized.
    pub cluster: Option<ClusterId>,
    /// The state of the cluster.
    pub state: ClusterState,
    /// The replica's number on its machine, from 0.
    pub replica: u16,
    /// The engine's limits for this connection.
    pub limits: Limits,
}

/// Limits of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum size of a frame that either side may send, header included, in bytes.
    pub max_frame: u32,
    /// Maximum number of requests that may wait for a reply. Further ones are refused with
    /// `TooManyInFlight`.
    pub max_in_flight: u16,
}

describe_without_details! {
    Hello<'_> => HelloReply;
}
