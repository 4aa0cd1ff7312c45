//! QUIC (RFC 9000) on `quinn-proto`: sockets, connections and streams. TLS and HTTP/3 are
//! elsewhere.
//!
//! Each connection has a `quinn_proto::Endpoint` of its own. So the calls that may sign touch
//! nothing that another connection needs, and can be suspended in a fiber.

mod congestion;
mod delivery;
mod ids;
mod listener;
mod port;
mod presence;
mod socket;
mod streams;
#[cfg(test)]
mod tests;
mod transport;
mod unread;

pub(crate) use delivery::Delivery;
pub(crate) use listener::{Attempt, Batch, Listener, Settings, transport_settings};
pub(crate) use port::{Port, SOCKET_BUFFER_SIZE, SOCKET_SETS};
pub(crate) use presence::Presence;
pub(crate) use streams::{Connection, RecvStream, SendStream, StreamError};
pub(crate) use transport::Transport;
