//! HTTP messages: their heads, bodies and compression, and what the proxy answers itself.

pub(crate) mod alt_svc;
pub(crate) mod authority;
pub(crate) mod body;
pub(crate) mod compression;
pub(crate) mod headers;
pub(crate) mod policy;
pub(crate) mod respond;
