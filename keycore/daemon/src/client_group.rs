//! Client groups: the unit of fair scheduling.

use std::net::IpAddr;

use keycore_engine::{Peer, network_of};
use keycore_wire::UserId;

/// A set of connections that share one fair portion of the engine's time, so that a client gains
/// nothing by opening more connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ClientGroup {
    /// A logged-in user.
    User(UserId),
    /// Not logged in: the processes of one local user.
    Local(u32),
    /// Not logged in: the clients of one network.
    Remote(IpAddr),
    /// Jobs that must finish although their connection has closed.
    Disconnected,
}

impl ClientGroup {
    /// Returns the group that the requests of `connection` are charged to.
    pub(crate) fn from_connection(connection: &keycore_engine::Connection) -> Self {
        match (connection.user(), connection.peer()) {
            (Some(user), _) => Self::User(user),
            (None, Peer::Local { uid, .. }) => Self::Local(uid),
            (None, Peer::Remote { address, .. }) => Self::Remote(network_of(address.ip())),
        }
    }
}
