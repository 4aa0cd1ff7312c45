//! The life of the cluster: beginning, unsealing, its key, its certificate, and its end.

pub(crate) mod health;
pub(crate) mod identity;
pub(crate) mod key_rotation;
pub(crate) mod lifecycle;
pub(crate) mod machines;
pub(crate) mod unseal;
pub(crate) mod zeroization;
