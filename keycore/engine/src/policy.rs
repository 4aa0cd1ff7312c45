//! Access control: permissions of users, and allowed uses of keys.

pub(crate) mod acme;
pub(crate) mod attributes;
pub(crate) mod key_cache;
mod permission;
pub(crate) mod renewal;
pub(crate) mod restrictions;
pub(crate) mod signable;
#[cfg(test)]
mod verify;
pub(crate) mod wrapping;

pub(crate) use permission::{Permission, Requester, authorize, is_allowed_after_session_end};
