//! Safe wrappers for functions of AWS-LC that aws-lc-rs does not expose: SHA3-224, HMAC and HKDF
//! with any hash, RSA with any hashes and salt length, signatures with a context, more
//! parameters of AES key wrap and AES-GCM, SHAKE256, ML-DSA with an external mu, and the encodings
//! of ML-KEM keys. It also signs in batches, with Intel's multi-buffer library.
//!
//! This crate implements no cryptography itself. It always calls the ordinary build of AWS-LC,
//! never the FIPS module.

#![allow(unsafe_code)]
#![deny(missing_docs)]

mod aes;
mod batch;
mod context;
mod error;
mod external_mu;
mod hash;
mod key;
mod ml_kem;
mod multi_buffer;
mod oaep;
mod rsa;

pub use aes::{aes_gcm_open, aes_key_unwrap, aes_key_wrap};
pub use batch::{BatchInput, BatchKey, BatchKind};
pub use context::{sign_with_context, verify_with_context};
pub use error::Failed;
pub use external_mu::{sign_mu, verify_mu};
pub use hash::{Hasher, digest, hkdf, hmac, shake256};
pub use key::PrivateKey;
pub use ml_kem::MlKemKeyPair;
pub use multi_buffer::{BatchUnavailable, MAX_LANES, MultiBuffer};
pub use oaep::{oaep_decrypt, oaep_encrypt};
pub use rsa::{rsa_sign, rsa_verify};
