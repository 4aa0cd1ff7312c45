//! What is in `deploy/` leads from nothing to a served site. These tests need the packages, the
//! images and some minutes, so only `cargo xtask images --check` runs them.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod aws;
mod chart;
mod json;
mod kubernetes;
mod workstation;
