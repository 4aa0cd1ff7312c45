//! The provider against real engines, over mutual TLS.
//!
//! * `programs`: what real programs ask, on which other providers have failed
//! * `keys`, `failures`: all functions, and what goes wrong
//! * `wine`: the DLLs themselves; `cargo xtask windows --check` builds them and runs these

#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "a test")]

mod caller;
mod cluster;
mod failures;
mod keys;
mod openssl;
mod programs;
mod wine;
