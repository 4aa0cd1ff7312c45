//! Clients: their addresses, their certificates, and how many connections and requests each may
//! have.

pub(crate) mod abuse;
pub(crate) mod client_identity;
pub(crate) mod clients;
pub(crate) mod connection;
pub(crate) mod handshake_timer;
pub(crate) mod postgres;
pub(crate) mod proxy_protocol;
pub(crate) mod send_queue;
pub(crate) mod socket;
pub(crate) mod transport;
