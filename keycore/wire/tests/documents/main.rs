//! The documents of the wire protocol agree with this crate.

#![allow(clippy::unwrap_used, reason = "a test")]

mod golden;
mod index;
