//! The steps that the commands share. From the top:
//!
//! * [`anchor_replacement`] replaces the trust anchor.
//! * [`saved`] installs a saved configuration.
//! * [`key_cluster`] has etcd and the shared store of several key machines.
//! * [`key_machine`] has the trust anchor, and admits web machines.
//! * [`site`] and [`proxy`] give a site its certificate, and start the proxy.
//! * [`cluster`] creates the users, and logs in as them.
//! * [`remote`] connects a web machine to its key machines, and [`client_list`] reads their list.
//! * [`engine_options`] and [`answers`] have the operator's choices.
//! * [`engines`] configures, starts and unseals the engines and their devices.
//! * [`certificates`], [`proxy_config`] and [`session`] have the basic types and readers.

pub(crate) mod anchor_replacement;
pub(crate) mod answers;
pub(crate) mod certificates;
pub(crate) mod client_list;
pub(crate) mod cluster;
pub(crate) mod engine_options;
pub(crate) mod engines;
pub(crate) mod key_cluster;
pub(crate) mod key_machine;
pub(crate) mod proxy;
pub(crate) mod proxy_config;
pub(crate) mod remote;
pub(crate) mod saved;
mod session;
pub(crate) mod site;
