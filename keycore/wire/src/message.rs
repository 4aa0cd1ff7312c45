//! Requests and replies, and the table that connects them.
//!
//! These modules refer to each other: an operation names its reply type, and `Reply` and `Request`
//! enumerate the operations' types.

pub(crate) mod description;
pub(crate) mod operations;
pub(crate) mod ops;
pub(crate) mod reply;
pub(crate) mod request;
