//! Flow control and pings of HTTP/2 connections, to clients and to upstreams.

mod early_ack;
mod keep_alive;
mod recv;
mod send;

pub(crate) use early_ack::EarlyAck;
pub(crate) use keep_alive::KeepAlive;
pub(crate) use recv::{DATA_FRAME_BUDGET, Receiver, RecvBody};
pub(crate) use send::BodyWriter;
