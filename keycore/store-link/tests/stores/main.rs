//! Shared stores do as [`SharedStore`](hsm_store_link::SharedStore) says: each is a real one,
//! started by the tests, and gets the same tasks.

#![allow(clippy::unwrap_used, reason = "the whole crate is tests")]

mod conformance;
mod credentials;
mod etcd;
mod patient;
mod postgres;
mod process;
mod program;
mod relay;
mod samples;
