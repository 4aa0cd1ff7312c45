//! Everything that touches this machine: files, accounts, units and ports.

mod account;
pub(crate) mod files;
pub(crate) mod lock;
pub(crate) mod paths;
pub(crate) mod ports;
pub(crate) mod program;
pub(crate) mod scratch;
pub(crate) mod service;
pub(crate) mod terminal;
pub(crate) mod trust;
pub(crate) mod units;
