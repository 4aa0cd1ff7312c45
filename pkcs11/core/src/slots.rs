//! Slots: one for each user that the settings name. Each always has a token.

use std::collections::BTreeMap;
use std::time::Instant;

use aws_lc_rs::digest::{SHA256, digest};
use cryptoki_sys::{
    CK_FLAGS, CK_MECHANISM_TYPE, CK_SESSION_HANDLE, CK_SLOT_ID, CK_ULONG, CKF_LOGIN_REQUIRED,
    CKF_PROTECTED_AUTHENTICATION_PATH, CKF_RNG, CKF_TOKEN_INITIALIZED, CKF_USER_PIN_INITIALIZED,
    CKR_FUNCTION_NOT_SUPPORTED,
};

use crate::batch::Batching;
use crate::config::{Config, GcmIv, SlotConfig};
use crate::connections::Connection;
use crate::fault::{Fault, Result};
use crate::login::Login;
use crate::module::Module;
use crate::objects::Known;
use crate::tie::Tie;

/// One slot with its token.
pub(crate) struct Slot {
    label: String,
    serial: String,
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

/// What `C_GetTokenInfo` and `C_GetSlotInfo` say that is not the same for all slots.
#[derive(Debug, Clone)]
pub struct TokenInfo {
    /// At most 32 bytes.
    pub label: String,
    /// At most 16 bytes; the same in every process.
    pub serial: String,
    /// `CKF_…` of the token.
    pub flags: CK_FLAGS,
    /// Open sessions, and those of them that may write.
    pub sessions: (CK_ULONG, CK_ULONG),
    /// What the slot is called: the engines that it leads to. At most 64 bytes.
    pub slot: String,
}

/// `CK_MECHANISM_INFO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MechanismInfo {
    /// Smallest key: bits, or bytes for AES and generic secrets.
    pub smallest: CK_ULONG,
    /// Largest key.
    pub largest: CK_ULONG,
    /// `CKF_…` of the mechanism.
    pub flags: CK_FLAGS,
}

impl Module {
    /// `C_GetSlotList`. Never asks an engine, so that a program starts while the engines are down.
    ///
    /// # Errors
    ///
    /// `CKR_CRYPTOKI_NOT_INITIALIZED`.
    pub fn slots(&self) -> Result<Vec<CK_SLOT_ID>> {
        self.with(|library| Ok(library.slots.keys().copied().collect()))
    }

    /// `C_GetTokenInfo` and `C_GetSlotInfo`.
    ///
    /// # Errors
    ///
    /// `CKR_SLOT_ID_INVALID`.
    pub fn token_info(&self, slot: CK_SLOT_ID) -> Result<TokenInfo> {
        self.with(|library| {
            let of_slot = library.sessions.values().filter(|session| session.slot == slot);
            let (mut open, mut writing) = (0, 0);
            for session in of_slot {
                open += 1;
                writing += CK_ULONG::from(session.may_write);
            }
            let engines: Vec<_> = library.config.engines.iter().map(ToString::to_string).collect();
            let mut engines = engines.join(" ");
            engines.truncate(engines.floor_char_boundary(64));
            let slot = library.slot(slot)?;
            let mut flags = CKF_RNG
                | CKF_LOGIN_REQUIRED
                | CKF_TOKEN_INITIALIZED
                | CKF_USER_PIN_INITIALIZED
                | slot.login.flags(Instant::now());
            if slot.login.is_automatic() {
                flags |= CKF_PROTECTED_AUTHENTICATION_PATH;
            }
            let (label, serial) = (slot.label.clone(), slot.serial.clone());
            Ok(TokenInfo { label, serial, flags, sessions: (open, writing), slot: engines })
        })
    }

    /// `C_GetMechanismList`.
    ///
    /// # Errors
    ///
    /// `CKR_SLOT_ID_INVALID`.
    pub fn mechanisms(&self, slot: CK_SLOT_ID) -> Result<Vec<CK_MECHANISM_TYPE>> {
        self.with(|library| library.slot(slot).map(drop))?;
        Ok(crate::operations::mechanisms())
    }

    /// `C_GetMechanismInfo`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`.
    pub fn mechanism_info(
        &self,
        slot: CK_SLOT_ID,
        kind: CK_MECHANISM_TYPE,
    ) -> Result<MechanismInfo> {
        self.with(|library| library.slot(slot).map(drop))?;
        crate::operations::mechanism_info(kind)
    }

    /// `C_InitToken`.
    ///
    /// # Errors
    ///
    /// `CKR_FUNCTION_NOT_SUPPORTED` always: the cluster's admins make users, and `pkcs11.toml` makes
    /// tokens of them.
    pub fn init_token(&self, slot: CK_SLOT_ID) -> Result<()> {
        self.with(|library| library.slot(slot).map(drop))?;
        let reason = "this token has no security officer, and is ready for use: create another \
             with `hsm user create` and a [[slot]] in pkcs11.toml";
        Err(Fault::new(CKR_FUNCTION_NOT_SUPPORTED, reason))
    }

    /// `C_InitPIN`.
    ///
    /// # Errors
    ///
    /// `CKR_FUNCTION_NOT_SUPPORTED` always.
    pub fn init_pin(&self, session: CK_SESSION_HANDLE) -> Result<()> {
        self.slot_of(session)?;
        let reason = "this token has no security officer: an admin can reset its user's password \
             with `hsm user change-password`";
        Err(Fault::new(CKR_FUNCTION_NOT_SUPPORTED, reason))
    }
}
