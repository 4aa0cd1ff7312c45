//! Keys and certificates, for the sites and for the CAs of a key machine.

pub(crate) mod handshake;
pub(crate) mod keys;
pub(crate) mod pem;
