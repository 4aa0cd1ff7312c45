//! The `ListKeys` operation.

use serde::{Deserialize, Serialize};

use crate::ids::KeyId;
use crate::message::description::describe_without_details;
use crate::message::ops::generate_key::KeyInfo;

/// Maximum number of entries in one page of a list.
pub const MAX_PAGE: u16 = 256;

/// Lists the user's keys in the order of their ids, a page at a time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListKeys {
    /// The last id of the previous page, or `None` for the first page.
    pub after: Option<KeyId>,
    /// Maximum number of entries to return, capped at [`MAX_PAGE`].
    pub limit: u16,
}

/// One page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The keys.
    pub keys: Vec<KeyInfo>,
    /// Whether more entries follow the last one.
    pub more: bool,
}

describe_without_details! {
    ListKeys => KeyPage;
}
