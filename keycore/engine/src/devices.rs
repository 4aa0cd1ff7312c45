//! The admins' operations on devices that hold keys. Signing and generating are ordinary key
//! operations (`crypto/device_key.rs`, `keys/in_device.rs`).

pub(crate) mod adoption;
pub(crate) mod bindings;
pub(crate) mod inventory;
pub(crate) mod pruning;
pub(crate) mod routing;
