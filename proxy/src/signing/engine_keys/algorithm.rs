//! Determines the algorithm of a public key.

pub(crate) use keycore_service::key_algorithm::ml_dsa;
use keycore_service::key_algorithm::{self, SpkiError};
use keycore_wire::KeyAlgorithm;
use rustls::pki_types::SubjectPublicKeyInfoDer;

use crate::signing::keys::KeyError;

/// Returns the algorithm of a public key.
pub(crate) fn from_spki(spki: &SubjectPublicKeyInfoDer<'_>) -> Result<KeyAlgorithm, KeyError> {
    key_algorithm::from_spki(spki).map_err(|error| match error {
        SpkiError::Malformed => KeyError::Malformed,
        SpkiError::Unsupported(kind) => KeyError::Unsupported(kind),
    })
}
