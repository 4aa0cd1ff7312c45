//! Tests that real shared stores, started by the tests, fulfil the contract of
//! [`SharedStore`](hsm_store_link::SharedStore).

#![allow(clippy::unwrap_used, reason = "the whole crate is tests")]

mod conformance;
mod credentials;
mod etcd;
mod postgres;
mod process;
mod program;
mod relay;
mod retrying;
mod samples;
