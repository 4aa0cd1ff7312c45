//! The proxy's configuration, as far as setup reads it before the proxy runs.

pub(crate) mod draft;
