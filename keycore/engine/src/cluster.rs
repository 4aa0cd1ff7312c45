//! Operations on the cluster: initialization, unsealing, key rotation, its certificate, and
//! zeroization.

pub(crate) mod clients;
pub(crate) mod health;
pub(crate) mod identity;
pub(crate) mod key_rotation;
pub(crate) mod lifecycle;
pub(crate) mod machines;
pub(crate) mod old_keys;
pub(crate) mod unseal;
pub(crate) mod zeroization;
