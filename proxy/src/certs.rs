//! Site and client certificates: loading, selection, OCSP stapling and health checks.

pub(crate) mod chain;
pub(crate) mod client_auth;
pub(crate) mod cnsa2;
pub(crate) mod directory;
pub(crate) mod files;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod interim;
pub(crate) mod metrics;
mod ml_dsa;
pub(crate) mod negotiated;
pub(crate) mod ocsp;
#[cfg(test)]
pub(crate) mod pinned_tests;
pub(crate) mod renewed;
pub(crate) mod replacement;
pub(crate) mod retained;
pub(crate) mod selection;
pub(crate) mod served;
pub(crate) mod system_roots;
pub(crate) mod trust_anchor;
pub(crate) mod validation;
