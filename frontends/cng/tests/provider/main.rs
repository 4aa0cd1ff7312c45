//! The provider against real engines, over mutual TLS.
//!
//! * `programs`: call sequences of real applications that fail with other providers
//! * `keys`, `failures`: all functions, and their errors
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
