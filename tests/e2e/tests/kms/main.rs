//! `hsm-kms` with real engines, as clients of its three APIs see it.

#![allow(clippy::unwrap_used, reason = "a test")]

mod clients;
mod duplicates;
mod files;
mod fixture;
mod front;
mod history;
mod process;
mod released_cluster;
mod smoke;
mod tables;
