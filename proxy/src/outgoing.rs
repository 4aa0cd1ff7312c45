//! Connections that the proxy makes for itself, and the trust anchors for them.

pub(crate) mod http_client;
pub(crate) mod trust;
