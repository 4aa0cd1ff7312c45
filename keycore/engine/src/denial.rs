//! Internal refusals: the response for the peer, and the real reason for the audit log.

use std::borrow::Cow;

use keycore_store::StoreError;
use keycore_wire::{DeviceName, MAX_PASSWORD, MIN_PASSWORD, Refusal, RefusalCode};

use crate::error::LeftBehind;

/// A refusal together with its real reason, which is not sent to the peer.
#[derive(Debug)]
pub(crate) struct Denial {
    /// The response for the peer.
    pub(crate) refusal: Refusal,
    /// The real reason, for the audit log; empty if the refusal says everything.
    pub(crate) reason: Cow<'static, str>,
}

impl Denial {
    pub(crate) fn new(code: RefusalCode, detail: impl Into<String>) -> Self {
        Self { refusal: Refusal::new(code, detail), reason: Cow::Borrowed("") }
    }

    /// Adds the real reason, which only the audit log gets.
    pub(crate) fn because(self, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { reason: reason.into(), ..self }
    }

    pub(crate) fn not_logged_in() -> Self {
        Self::new(RefusalCode::NotLoggedIn, "log in first")
    }

    pub(crate) fn permission() -> Self {
        Self::new(
            RefusalCode::PermissionDenied,
            "the role of this user does not allow the operation",
        )
    }

    pub(crate) fn session_ended(reason: &'static str) -> Self {
        Self::new(RefusalCode::SessionEnded, "the session ended; log in again").because(reason)
    }

    pub(crate) fn bad_credentials(reason: &'static str) -> Self {
        Self::new(RefusalCode::BadCredentials, "wrong user name or password").because(reason)
    }

    pub(crate) fn no_key(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::new(RefusalCode::NotFound, "no such key").because(reason)
    }

    pub(crate) fn no_user() -> Self {
        Self::new(RefusalCode::NotFound, "no such user")
    }

    pub(crate) fn password_length() -> Self {
        Self::new(
            RefusalCode::InvalidPassword,
            format!("a password is UTF-8 text of {MIN_PASSWORD} to {MAX_PASSWORD} bytes"),
        )
    }

    pub(crate) fn malformed(detail: impl Into<String>) -> Self {
        Self::new(RefusalCode::Malformed, detail)
    }

    pub(crate) fn cluster_state(detail: &'static str) -> Self {
        Self::new(RefusalCode::WrongClusterState, detail)
    }

    pub(crate) fn sealed() -> Self {
        Self::new(
            RefusalCode::Sealed,
            "this engine is sealed: run hsm cluster unseal, or use another engine",
        )
    }

    pub(crate) fn zeroized() -> Self {
        let detail = "the cluster was zeroized; this engine is about to restart";
        Self::new(RefusalCode::ShuttingDown, detail)
    }

    /// The denial for an engine that can no longer follow its cluster.
    pub(crate) fn left_behind(reason: &LeftBehind) -> Self {
        let detail = "this engine can no longer follow its cluster and refuses requests until it \
                      is restarted; use another engine";
        Self::new(RefusalCode::ShuttingDown, detail).because(reason.to_string())
    }

    /// The denial for an unreachable shared store.
    pub(crate) fn unreachable() -> Self {
        Self::new(
            RefusalCode::StoreUnavailable,
            "this machine is cut off from the shared store, so changes are refused; use another \
             machine",
        )
    }

    /// The denial for a device that is busy, down or absent.
    pub(crate) fn device(device: &DeviceName, reason: impl core::fmt::Display) -> Self {
        Self { refusal: Refusal::device_unavailable(device, reason), reason: Cow::Borrowed("") }
    }

    /// The denial for a store failure. The error goes to the audit log only.
    pub(crate) fn store(error: &impl core::fmt::Display) -> Self {
        Self::new(
            RefusalCode::StoreUnavailable,
            "the engine's store can't be used; see its audit log",
        )
        .because(error.to_string())
    }

    /// The denial for a failed self-test. The reason is the test's name;
    /// [`Denial::failed_self_test`] reads it.
    pub(crate) fn self_test_failed(test: &str) -> Self {
        let detail = format!("this engine stopped because a self-test failed: {test}");
        Self::new(RefusalCode::SelfTestFailed, detail).because(test.to_owned())
    }

    /// Returns the self-test whose failure caused this denial.
    pub(crate) fn failed_self_test(&self) -> Option<&str> {
        (self.refusal.code == RefusalCode::SelfTestFailed).then_some(&*self.reason)
    }

    /// The denial for an internal error of the engine.
    pub(crate) fn internal(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::new(RefusalCode::Internal, "internal engine error; see the engine's audit log")
            .because(reason)
    }
}

impl From<StoreError> for Denial {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Full { .. } => {
                let detail = "the disk of the engine's store is full, so changes are refused \
                              until space is freed";
                Self::new(RefusalCode::StoreUnavailable, detail).because(error.to_string())
            }
            StoreError::Unreachable => Self::unreachable(),
            StoreError::OutcomeUnknown => {
                Self::new(RefusalCode::StoreUnavailable, error.to_string())
            }
            StoreError::Copying { .. } => Self::new(
                RefusalCode::StoreUnavailable,
                "the store is being copied to or from the shared store; try again afterwards",
            ),
            StoreError::Shared { remedy, .. } => Self::new(
                RefusalCode::WrongClusterState,
                format!("the store is shared with other machines; {remedy}"),
            ),
            error => Self::store(&error),
        }
    }
}

impl From<aws_lc_rs::error::Unspecified> for Denial {
    fn from(_: aws_lc_rs::error::Unspecified) -> Self {
        Self::internal("the cryptographic library failed")
    }
}
