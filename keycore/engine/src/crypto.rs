//! Cryptography: mechanisms, key material, password hashes, and their encodings.

pub(crate) mod certification_request;
pub(crate) mod device_key;
pub(crate) mod extended;
pub(crate) mod fault;
pub(crate) mod hash;
mod low_s;
pub(crate) mod material;
pub(crate) mod mechanism;
pub(crate) mod ml_kem;
pub(crate) mod password;
pub(crate) mod private_key;
pub(crate) mod public_key;
pub(crate) mod roca;
pub(crate) mod signature;
pub(crate) mod tls_message;

use core::fmt::Display;

use keycore_wire::{KeyAlgorithm, RefusalCode};

use crate::denial::Denial;

/// Returns the denial for a mechanism that keys of `algorithm` don't support.
fn unsupported_mechanism(algorithm: KeyAlgorithm, mechanism: impl Display) -> Denial {
    not_supported(format!("a key of type {algorithm} has no {mechanism}"))
}

/// In the FIPS build, refuses a mechanism that would run outside the FIPS module.
fn check_not_fips(mechanism: impl Display) -> Result<(), Denial> {
    if cfg!(feature = "fips") {
        return Err(not_supported(format!("the FIPS build has no {mechanism}")));
    }
    Ok(())
}

/// Returns the denial for a failure of `keycore-evp` that no input explains.
fn evp_failed(_: keycore_evp::Failed) -> Denial {
    Denial::internal("a call into AWS-LC failed")
}

/// Returns a `MechanismNotOffered` denial with a custom message.
fn not_supported(detail: impl Into<String>) -> Denial {
    Denial::new(RefusalCode::MechanismNotOffered, detail)
}

/// Returns the denial for a parameter that is invalid for the mechanism.
fn bad_input(detail: impl Into<String>) -> Denial {
    Denial::new(RefusalCode::WrongInput, detail)
}
