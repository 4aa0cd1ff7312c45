//! The steps that the commands share.

pub(crate) mod anchor_replacement;
pub(crate) mod answers;
mod certificates;
pub(crate) mod cluster;
pub(crate) mod engines;
pub(crate) mod key_cluster;
pub(crate) mod key_machine;
pub(crate) mod proxy;
mod proxy_config;
pub(crate) mod remote;
pub(crate) mod saved;
