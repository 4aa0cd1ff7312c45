//! The slot and token management functions. Each configured slot always has a token.

use std::time::Instant;

use cryptoki_sys::{
    CK_FLAGS, CK_MECHANISM_TYPE, CK_SESSION_HANDLE, CK_SLOT_ID, CK_ULONG, CKF_LOGIN_REQUIRED,
    CKF_PROTECTED_AUTHENTICATION_PATH, CKF_RNG, CKF_TOKEN_INITIALIZED, CKF_USER_PIN_INITIALIZED,
    CKM_AES_KEY_WRAP_KWP, CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_ECDSA_SHA3_224, CKM_ECDSA_SHA3_512,
    CKM_EDDSA, CKM_HKDF_DERIVE, CKM_ML_DSA, CKM_ML_DSA_KEY_PAIR_GEN, CKM_ML_KEM,
    CKM_ML_KEM_KEY_PAIR_GEN, CKM_SHA3_224_RSA_PKCS_PSS, CKM_SHA3_256, CKM_SHA3_256_RSA_PKCS,
    CKM_SHA3_512_HMAC_GENERAL, CKM_SP800_108_COUNTER_KDF, CKR_FUNCTION_NOT_SUPPORTED,
};

use crate::config::key_policy::Preset;
use crate::fault::{Fault, Result};
use crate::mechanism::table::{self, MechanismInfo};
use crate::module::Module;
use crate::vendor::CKM_ML_DSA_EXTERNAL_MU;

/// The fields of `C_GetTokenInfo` and `C_GetSlotInfo` that differ between slots.
#[derive(Debug, Clone)]
pub struct TokenInfo {
    /// At most 32 bytes.
    pub label: String,
    /// At most 16 bytes; the same in every process.
    pub serial: String,
    /// `CKF_…` of the token.
    pub flags: CK_FLAGS,
    /// The number of open sessions, and of read/write sessions among them.
    pub sessions: (CK_ULONG, CK_ULONG),
    /// The slot description, which lists the engine addresses. At most 64 bytes.
    pub slot: String,
}

impl Module {
    /// `C_GetSlotList`. Sends no request, so that an application can start while the engines are
    /// down.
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
            let slot_sessions = library.sessions.values().filter(|session| session.slot == slot);
            let mut open = 0;
            let mut read_write = 0;
            for session in slot_sessions {
                open += 1;
                read_write += CK_ULONG::from(session.may_write);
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
            let label = slot.label.clone();
            let serial = slot.serial.clone();
            Ok(TokenInfo { label, serial, flags, sessions: (open, read_write), slot: engines })
        })
    }

    /// `C_GetMechanismList`.
    ///
    /// # Errors
    ///
    /// `CKR_SLOT_ID_INVALID`.
    pub fn mechanisms(&self, slot: CK_SLOT_ID) -> Result<Vec<CK_MECHANISM_TYPE>> {
        let preset = self.with(|library| Ok(library.slot(slot)?.preset))?;
        let mut mechanisms = table::mechanisms();
        // CloudHSM implements PKCS#11 2.40, and programs for it may reject unknown numbers.
        mechanisms.retain(|kind| preset != Some(Preset::CloudHsm) || !is_from_version_3(*kind));
        Ok(mechanisms)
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
        table::mechanism_info(kind)
    }

    /// `C_InitToken`.
    ///
    /// # Errors
    ///
    /// Always `CKR_FUNCTION_NOT_SUPPORTED`: admins create users, and `pkcs11.toml` maps them to
    /// tokens.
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
        self.session_slot(session)?;
        let reason = "this token has no security officer: an admin can reset its user's password \
             with `hsm user change-password`";
        Err(Fault::new(CKR_FUNCTION_NOT_SUPPORTED, reason))
    }
}

/// Whether a supported mechanism was added in PKCS#11 3.0 or later.
fn is_from_version_3(kind: CK_MECHANISM_TYPE) -> bool {
    matches!(
        kind,
        CKM_ML_DSA_KEY_PAIR_GEN
            | CKM_ML_DSA
            | CKM_ML_DSA_EXTERNAL_MU
            | CKM_ML_KEM_KEY_PAIR_GEN
            | CKM_ML_KEM
            | CKM_SHA3_256_RSA_PKCS..=CKM_SHA3_224_RSA_PKCS_PSS
            | CKM_SHA3_256..=CKM_SHA3_512_HMAC_GENERAL
            | CKM_SP800_108_COUNTER_KDF
            | CKM_ECDSA_SHA3_224..=CKM_ECDSA_SHA3_512
            | CKM_EC_EDWARDS_KEY_PAIR_GEN
            | CKM_EDDSA
            | CKM_AES_KEY_WRAP_KWP
            | CKM_HKDF_DERIVE
    )
}
