//! `hsm-device-link` with real libraries. The tests take the engine's side of the socket.

#![allow(clippy::unwrap_used, reason = "a test")]

mod check;
mod engines;
mod fixture;
mod isolation;
mod keys;
mod kms;
mod opening;
mod pins;
mod recovery;
mod sessions;
mod sharing;
mod wrapping;
