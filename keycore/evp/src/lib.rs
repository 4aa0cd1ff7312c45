//! Safe wrappers for functions of AWS-LC that aws-lc-rs does not expose: SHA3-224, HMAC with SHA-3,
//! and RSA signatures with any hash and any PSS salt length.
//!
//! This crate implements no cryptography itself. It always calls the ordinary build of AWS-LC,
//! never the FIPS module.

#![allow(unsafe_code)]
#![deny(missing_docs)]

mod error;
mod hash;
mod rsa;
mod sha256;

pub use error::Failed;
pub use hash::{Hasher, digest, hmac};
pub use rsa::{rsa_sign, rsa_verify};
#[allow(deprecated)]
pub use sha256::Sha256State;
