//! Keys in devices, through the real engines, link and proxy.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod cluster;
mod inventory;
mod lifecycle;
mod model;
mod monitoring;
mod pkcs11;
mod recovery;
mod secrets;
mod slow;
mod unseal;
