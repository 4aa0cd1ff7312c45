//! The state of a slot.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use cryptoki_sys::CK_SLOT_ID;

use crate::config::{Config, GcmIv, SlotConfig};
use crate::objects::Known;
use crate::state::batch::Batching;
use crate::state::connection::Connection;
use crate::state::login::Login;
use crate::state::tie::Tie;

/// One slot with its token.
pub(crate) struct Slot {
    pub(crate) label: String,
    pub(crate) serial: String,
    pub(crate) login: Login,
    /// Connections that nobody uses at the moment.
    pub(crate) idle: Vec<Connection>,
    /// Threads that ask engines, and requests that wait for them.
    pub(crate) batching: Batching,
    /// What the session on the engines ends with.
    pub(crate) tie: Tie,
    /// What is known of the user's objects.
    pub(crate) known: Known,
    /// Whether programs find the keys that other users share with this one.
    pub(crate) has_shared_keys: bool,
    pub(crate) gcm_iv: GcmIv,
}

impl Slot {
    /// Returns the slots that the settings describe, numbered in their order.
    pub(crate) fn of(config: &Config) -> BTreeMap<CK_SLOT_ID, Self> {
        (0..).zip(config.slots.iter().map(Self::new)).collect()
    }

    fn new(config: &SlotConfig) -> Self {
        Self {
            label: config.label.clone(),
            serial: serial(config),
            login: Login::new(config),
            idle: Vec::new(),
            batching: Batching::default(),
            tie: Tie::default(),
            known: Known::default(),
            has_shared_keys: config.shared_keys,
            gcm_iv: config.gcm_iv,
        }
    }
}

/// A number for the token that is the same in every process, and known without an engine.
fn serial(config: &SlotConfig) -> String {
    let user = config.user.as_ref().map_or("", |user| user.as_str());
    let hash = digest(&SHA256, format!("{user}\n{}", config.label).as_bytes());
    hash.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
