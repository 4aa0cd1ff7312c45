//! Certificates of every algorithm are verified with webpki and with OpenSSL.

#![allow(clippy::unwrap_used, reason = "a test may fail anywhere")]

mod chains;
mod fake_engine;
mod interop;
mod requests;
mod verifiers;
