//! `libhsm_pkcs11.so` with real engines: in this process, in a C host and in third-party programs.

#![allow(clippy::unwrap_used, reason = "a test")]

mod clients;
mod library;
mod login;
mod objects;
