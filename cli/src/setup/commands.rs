//! The commands, with a file for each.

pub(crate) mod add_machine;
pub(crate) mod device;
pub(crate) mod join_machine;
pub(crate) mod list;
pub(crate) mod provision;
pub(crate) mod remove_machine;
pub(crate) mod restore;
