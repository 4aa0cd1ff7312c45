//! Checks that the wire protocol documents match this crate.

#![allow(clippy::unwrap_used, reason = "a test")]

mod golden;
mod index;
