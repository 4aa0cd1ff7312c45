//! The operator's answers, from a file or from the terminal.

pub(crate) mod address;
pub(crate) mod interview;
pub(crate) mod key_machine;
mod nginx;
pub(crate) mod password_user;
pub(crate) mod site;
