//! Waiting periods before irreversible actions, measured by the engines.
//!
//! The gateway's clock may be wrong, so it destroys nothing by that alone. It creates a timer: a
//! key without usages that is scheduled for deletion. The engines guard that date against wrong
//! clocks, and delete nothing within an hour of a restore. A record names the timer, which
//! distinguishes one that has run out from one that was never started.

use std::time::Duration;

use hsm_kms_records::{KeyEntry, Record, Stored, Uuid};
use keycore_wire::{
    Attribute, Attributes, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyId, KeyInfo, KeySelector,
    KeyState, KeyTemplate, ListKeyVersions, SetKeyState, StateChange, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::external::TOKEN_LIFETIME;
use super::{Cluster, random};
use crate::clock::{self, DAY_SECS};
use crate::error::{Kind, Result, ResultExt};

/// The minimum waiting period of the KMS API. It applies to deleting and trimming, so that no API
/// can destroy a key without a recovery period.
pub(crate) const RECOVERY_DAYS: u32 = 7;

pub(crate) const RECOVERY_PERIOD: Duration = Duration::from_secs((RECOVERY_DAYS * DAY_SECS) as u64);

/// The engines trust their clock after an hour without a jump, so no timer is shorter.
const MIN_PERIOD: Duration = Duration::from_hours(1);

/// The longest validity of imported material.
pub(crate) const MAX_VALIDITY: Duration = Duration::from_hours(365 * 24);

/// The record of a running or finished timer.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Countdown {
    pub(crate) key: Uuid,
    action: PendingAction,
    timer: KeyId,
}

impl Record for Countdown {
    const KIND: &'static str = "kms-countdown:";

    fn name(&self) -> String {
        self.action.countdown_name(self.key)
    }
}

/// An irreversible action that the record of a key calls for.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub(crate) enum PendingAction {
    Trim { below: u32, due_at: UnixMillis },
    DeleteMaterial { valid_to: UnixMillis },
    DeleteToken { id: Uuid, valid_to: UnixMillis },
}

impl PendingAction {
    /// Returns the actions that a key's record calls for.
    pub(crate) fn all_of(entry: &KeyEntry) -> Vec<Self> {
        let mut actions = Vec::new();
        if let Some(external) = &entry.options.external {
            actions.extend(external.valid_to.map(|valid_to| Self::DeleteMaterial { valid_to }));
            let tokens = external.tokens.iter();
            actions.extend(tokens.map(|it| Self::DeleteToken { id: it.id, valid_to: it.valid_to }));
        }
        let trim = entry.options.pending_trim;
        actions.extend(trim.map(|(below, due_at)| Self::Trim { below, due_at }));
        actions
    }

    /// Returns the name of the countdown. An action that is requested again gets a new one.
    pub(crate) fn countdown_name(self, key: Uuid) -> String {
        match self {
            Self::Trim { below, due_at } => format!("{key}/trim-{below}-{}", due_at.0),
            Self::DeleteMaterial { valid_to } => format!("{key}/material-{}", valid_to.0),
            Self::DeleteToken { id, .. } => format!("{key}/token-{id}"),
        }
    }

    /// Returns the period of a timer that starts at `now`, by the engines' clock. Dates that a
    /// gateway has computed are ignored, because its clock may have been behind.
    fn period(self, now: UnixMillis) -> Duration {
        match self {
            Self::Trim { .. } => RECOVERY_PERIOD,
            Self::DeleteToken { .. } => TOKEN_LIFETIME,
            Self::DeleteMaterial { valid_to } => {
                Duration::from_millis(valid_to.0.saturating_sub(now.0))
                    .clamp(MIN_PERIOD, MAX_VALIDITY)
            }
        }
    }

    /// Whether the gateway's clock allows the action. A date that is further away than its whole
    /// period was written by a wrong clock, and nothing waits for it.
    pub(crate) fn is_due(self, now: UnixMillis) -> bool {
        match self {
            Self::DeleteMaterial { valid_to } => valid_to <= now,
            Self::Trim { due_at: end, .. } | Self::DeleteToken { valid_to: end, .. } => {
                end <= now || end > now.plus(self.period(now))
            }
        }
    }
}

impl Cluster<'_> {
    /// Returns whether the waiting period of an action is over. Without a `countdown`, starts it.
    pub(crate) async fn has_waited(
        self,
        key: Uuid,
        action: PendingAction,
        countdown: Option<&Stored<Countdown>>,
    ) -> Result<bool> {
        let Some(countdown) = countdown else {
            return self.start_countdown(key, action).await.map(|()| false);
        };
        let timer = countdown.record.timer;
        let found = self.send(&ListKeyVersions { key: KeySelector::Id(timer) }).await;
        let must_restart = match found.none_if(Kind::NotFound)? {
            Some(found) => !matches!(found.state, KeyState::PendingDeletion { .. }),
            None if action.is_due(clock::now()) => {
                // A cancellation deletes the timer too, but after the record.
                return Ok(self.is_deleted(timer).await?
                    && self
                        .update(countdown, |_| Ok(()))
                        .await
                        .none_if(Kind::NotFound)?
                        .is_some());
            }
            // The engines' clock may have been ahead when the timer started.
            None => matches!(action, PendingAction::DeleteMaterial { .. }),
        };
        if must_restart {
            self.cancel_countdown(countdown).await?;
            self.start_countdown(key, action).await?;
        }
        Ok(false)
    }

    pub(crate) async fn cancel_countdown(self, countdown: &Stored<Countdown>) -> Result<()> {
        self.delete(countdown).await?;
        self.delete_by_id(countdown.record.timer).await
    }

    /// Returns the time by the clock of an engine. Only the creation of a key reveals it.
    pub(crate) async fn engine_time(self) -> Result<UnixMillis> {
        let mut template = KeyTemplate::new(Uuid::from_random(random()?).label(), Attributes::NONE);
        template.attributes = template.attributes.set(Attribute::Token, false);
        let probe = self.generate_unusable(template).await?;
        self.delete_by_id(probe.id).await?;
        Ok(probe.created_at)
    }

    async fn start_countdown(self, key: Uuid, action: PendingAction) -> Result<()> {
        // Each attempt has its own timer, which no other gateway can delete before it is recorded.
        let suffix = u128::from_be_bytes(random()?) as u32;
        let label = format!("{}/timer-{suffix:08x}", key.label()).parse().expect("a valid label");
        let timer = self.generate_unusable(KeyTemplate::new(label, Attributes::NONE)).await?;
        let period = action.period(timer.created_at);
        let after_secs = period.as_millis().div_ceil(1000).try_into().unwrap_or(u32::MAX);
        let change = StateChange::ScheduleDeletion { after_secs };
        if let Err(error) = self.send(&SetKeyState { key: timer.id, change, seen: u64::MAX }).await
        {
            self.delete_by_id(timer.id).await?;
            return Err(error);
        }
        match self.create(&Countdown { key, action, timer: timer.id }).await {
            Err(error) if error.kind == Kind::AlreadyExists => self.delete_by_id(timer.id).await,
            Err(error) if error.kind == Kind::LimitReached => {
                self.delete_by_id(timer.id).await.and(Err(error))
            }
            // After other errors the record may exist, so its timer must stay.
            other => other,
        }
    }

    async fn generate_unusable(self, template: KeyTemplate) -> Result<KeyInfo> {
        let idempotency_key = IdempotencyKey(random()?);
        self.send(&GenerateKey { idempotency_key, algorithm: KeyAlgorithm::Aes256, template }).await
    }
}
