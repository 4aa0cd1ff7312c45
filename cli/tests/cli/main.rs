//! Commands of `hsm` that need no engine.

#![allow(clippy::unwrap_used, reason = "a test")]

mod audit_retention;
mod audit_tail;
mod audit_verify;
mod terminal;
mod without_an_engine;
