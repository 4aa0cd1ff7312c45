//! The subcommands of `hsm-proxy`.

pub(crate) mod check;
pub mod cli;
pub(crate) mod dev;
pub(crate) mod drill;
