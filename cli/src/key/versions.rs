//! The state of a key, and its versions.

use std::collections::HashMap;

use clap::Subcommand;
use keycore_client::Error;
use keycore_files::shell_quote;
use keycore_wire::{
    Attribute, Attributes, FindKey, KeyId, KeyInfo, KeySelector, KeyState, KeyVersions,
    ListKeyVersions, RefusalCode, RotateAndKeep, SetKeyState, StateChange, UnixMillis,
};
use serde_json::{Value, json};

use super::ca_guard::CaGuard;
use super::manage::{GracePeriod, resolve_id};
use super::view::{
    describe_state, details_with_state, end_of_grace, is_kept_version, view_with_state,
};
use crate::connection::{Connection, UserClient};
use crate::device_status::NOT_DESTROYED;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::key_argument::KeyArgument;
use crate::output::{Output, table, timestamp};
use crate::query::device_key;
use crate::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum VersionsCommand {
    /// Show the state of a key, and its versions
    Versions {
        /// Label, id or hash of the public key
        key: KeyArgument,
    },
    /// Reject every use of a key and of its older versions, until it is enabled
    Disable {
        /// Label, id or hash of the public key
        key: KeyArgument,
        #[command(flatten)]
        wait: Wait,
    },
    /// Re-enable a disabled key
    Enable {
        /// Label, id or hash of the public key
        key: KeyArgument,
        #[command(flatten)]
        wait: Wait,
    },
    /// Reject every use of a key now, and delete all its versions later
    ScheduleDeletion {
        /// Label, id or hash of the public key
        key: KeyArgument,
        /// How long the deletion can be cancelled: 90s, 15m, 12h, 30d
        #[arg(long, value_name = "TIME", default_value = "30d")]
        after: GracePeriod,
        /// Don't ask for confirmation if --after 0s deletes the key at once
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        guard: CaGuard,
        #[command(flatten)]
        wait: Wait,
    },
    /// Cancel a key's scheduled deletion, which leaves it disabled, or that of its older versions
    CancelDeletion {
        /// Label, id or hash of the public key
        key: KeyArgument,
    },
}

impl VersionsCommand {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::Versions { key } => connection.as_user(|engine| list(engine, key)),
            Self::Disable { key, wait } => {
                wait.as_user(connection, |engine| set_state(engine, key, StateChange::Disable))
            }
            Self::Enable { key, wait } => {
                wait.as_user(connection, |engine| set_state(engine, key, StateChange::Enable))
            }
            Self::ScheduleDeletion { key, after, yes, guard, wait } => {
                if after.is_zero() {
                    connection.confirm(
                        *yes,
                        "All versions of the key are deleted permanently within seconds, and \
                         what they encrypted or wrapped is lost. Type yes: ",
                    )?;
                }
                let change = StateChange::ScheduleDeletion { after_secs: after.seconds };
                wait.as_user(connection, |engine| {
                    set_state(engine, &guard.resolve_id(engine, key)?.into(), change)
                })
            }
            Self::CancelDeletion { key } => {
                connection.as_user(|engine| cancel_deletion(engine, key))
            }
        }
    }
}

/// The states of listed keys.
pub(super) struct States(HashMap<KeyId, KeyState>);

impl States {
    /// Fetches the states. Only keys that are listed without usages are queried, because all others
    /// are enabled.
    pub(super) fn fetch<'a>(
        engine: &UserClient,
        keys: impl IntoIterator<Item = &'a KeyInfo>,
    ) -> Result<Self, CliError> {
        let mut states = HashMap::new();
        for key in keys {
            if !key.attributes.has_any(Attributes::USAGES)
                && !states.contains_key(&key.id)
                && let Some(history) = fetch_versions(engine, key.id)?
            {
                states.extend(history.versions.iter().map(|version| (version.id, history.state)));
            }
        }
        Ok(Self(states))
    }

    pub(super) fn get(&self, key: &KeyInfo) -> KeyState {
        self.0.get(&key.id).copied().unwrap_or_default()
    }
}

/// The older versions of a key, which commands on a single version do not affect.
pub(super) struct OlderVersions(Vec<KeyId>);

impl OlderVersions {
    /// The maximum number of ids in a message.
    const MAX_NAMED: usize = 8;

    /// Finds the older versions. This never fails, because the command may already have changed the
    /// key. If the user can't list the versions, like an admin, only the predecessor is returned.
    pub(super) fn find(engine: &UserClient, key: &KeyInfo) -> Self {
        let Some(predecessor) = key.predecessor else { return Self(Vec::new()) };
        if let Ok(Some(history)) = fetch_versions(engine, key.id) {
            let ids = history.versions.iter().map(|version| version.id);
            return Self(ids.take_while(|id| *id != key.id).collect());
        }
        match engine.find(&KeyArgument::from(predecessor)) {
            Err(failure) if failure.is_refusal(RefusalCode::NotFound) => Self(Vec::new()),
            _ => Self(vec![predecessor]),
        }
    }

    pub(super) fn newest(&self) -> Option<KeyId> {
        self.0.last().copied()
    }

    /// Adds a note about the versions. `outcome` completes the sentence "Older versions of the
    /// key".
    pub(super) fn report(&self, output: Output, outcome: &str, advice: &str) -> Output {
        let ids: Vec<_> = self.0.iter().map(KeyId::to_string).collect();
        let output = output.with("versions_left_out", json!(ids));
        let Some(newest) = self.newest() else { return output };
        let named = ids.iter().rev().take(Self::MAX_NAMED).map(|id| format!("id:{id}"));
        let mut named = named.collect::<Vec<_>>().join(", ");
        if ids.len() > Self::MAX_NAMED {
            named = format!("{named} and more (hsm key versions id:{newest})");
        }
        output.note(format!("Older versions of the key {outcome}: {named}.\n{advice}"))
    }
}

/// Returns a key with its state. The newest version has the attributes that apply when it is
/// enabled.
pub(super) fn with_state(
    engine: &UserClient,
    key: KeyInfo,
) -> Result<(KeyInfo, KeyState), CliError> {
    Ok(match fetch_versions(engine, key.id)? {
        Some(history) if history.current.id == key.id => (history.current, history.state),
        Some(history) => (key, history.state),
        None => (key, KeyState::Enabled),
    })
}

/// Returns whether a rotation without `--grace` keeps the old version: stored data may depend on
/// it, or the key already keeps its versions.
pub(super) fn is_kept_by_default(engine: &UserClient, key: &KeyInfo) -> Result<bool, CliError> {
    if key.protects_data() {
        return Ok(true);
    }
    let Some(predecessor) = key.predecessor else { return Ok(false) };
    Ok(find_version(engine, predecessor)?.is_some_and(|older| is_kept_version(&older)))
}

/// Returns a warning if the end of this version's grace period makes data unreadable.
pub(super) fn data_loss_warning(key: &KeyInfo) -> Option<String> {
    let end = deletion_date(key)?;
    key.protects_data().then(|| {
        format!(
            "an old version of {} is deleted on {}, and the data that depends on it is lost. To \
             keep it: hsm key cancel-deletion id:{}",
            key.label,
            timestamp(end),
            key.id
        )
    })
}

/// Returns when the engines delete a version because of a rotation.
fn deletion_date(key: &KeyInfo) -> Option<UnixMillis> {
    end_of_grace(key).filter(|_| key.attributes.has(Attribute::Destroyable))
}

/// Looks up a version, which may have been deleted or not be shared with the user.
fn find_version(engine: &UserClient, id: KeyId) -> Result<Option<KeyInfo>, CliError> {
    match engine.call(&FindKey { key: KeySelector::Id(id) }) {
        Err(error) if error.is_refusal(RefusalCode::NotFound) => Ok(None),
        found => found.map(Some),
    }
}

/// Returns the versions that are in a grace period, newest first.
fn in_grace_period(engine: &UserClient, key: &KeyVersions) -> Result<Vec<KeyInfo>, CliError> {
    let mut found = Vec::new();
    for version in key.versions.iter().rev() {
        if version.id == key.current.id && key.current.retired_until.is_none() {
            continue;
        }
        match find_version(engine, version.id)? {
            // A key keeps either all its versions or none.
            Some(version) if is_kept_version(&version) => break,
            version => found.extend(version),
        }
    }
    Ok(found)
}

/// Cancels the deletion of the whole key if that is pending, and otherwise those of its versions.
fn cancel_deletion(engine: &UserClient, key: &KeyArgument) -> Result<Output, CliError> {
    let change = StateChange::CancelDeletion;
    let id = resolve_id(engine, key)?;
    let history = engine.call(&ListKeyVersions { key: KeySelector::Id(id) })?;
    let retired = in_grace_period(engine, &history)?;
    let Some(version) = retired.first() else { return set_state(engine, &id.into(), change) };
    if matches!(history.state, KeyState::PendingDeletion { .. }) {
        return Ok(set_state(engine, &id.into(), change)?.note(
            "The grace periods of its older versions keep running: see hsm key versions. To \
             cancel those too, repeat this command.",
        ));
    }
    if history.current.attributes.has_any(Attributes::TLS_BOUND) {
        // Repeating a command that has cancelled the deletion of the whole key is no error.
        if id == history.current.id && history.current.retired_until.is_none() {
            return set_state(engine, &id.into(), change);
        }
        return Err(CliError::NotPerformed {
            problem: "the old version of a TLS key is not kept permanently",
            advice: Some(
                "to postpone its deletion until its certificate is replaced, run hsm key \
                 set-attribute id:ID --off destroyable",
            ),
        });
    }
    let request = SetKeyState { key: version.id, change, seen: history.revision };
    let kept = engine.call(&request)?;
    Ok(Output::new(summary(&kept), view(&kept)).note(
        "All its versions are kept until the whole key is deleted (hsm key schedule-deletion).",
    ))
}

pub(super) fn rotate_and_keep(engine: &UserClient, key: KeyId) -> Result<Output, CliError> {
    let new_key = engine.call(&RotateAndKeep { idempotency_key: idempotency_key()?, key })?;
    let state = KeyState::Enabled;
    let place = device_key(engine, &new_key)?;
    let details = details_with_state(&new_key, state, place.as_ref(), &[], None);
    let effect = match new_key.attributes.has_any(Attributes::TLS_BOUND) {
        true => "it still signs handshakes",
        false => "it no longer signs, encrypts or wraps",
    };
    Ok(Output::new(details, view_with_state(&new_key, state)).note(format!(
        "The old version is id:{key}; {effect}.\nIt and all \
         earlier versions are kept until the whole key is deleted (hsm key schedule-deletion)."
    )))
}

/// Fetches a key's versions and state. Returns `None` if the key was just deleted, or has too many
/// versions to be disabled.
pub(super) fn fetch_versions(
    engine: &UserClient,
    key: KeyId,
) -> Result<Option<KeyVersions>, CliError> {
    use RefusalCode::{LimitReached, NotFound};
    match engine.call(&ListKeyVersions { key: KeySelector::Id(key) }) {
        Err(CliError::Engine(Error::Refused(refusal)))
            if matches!(refusal.code, NotFound | LimitReached) =>
        {
            Ok(None)
        }
        history => history.map(Some),
    }
}

fn set_state(
    engine: &UserClient,
    key: &KeyArgument,
    change: StateChange,
) -> Result<Output, CliError> {
    let key = resolve_id(engine, key)?;
    let expected_revision = engine.call(&ListKeyVersions { key: KeySelector::Id(key) })?.revision;
    let key = engine.call(&SetKeyState { key, change, seen: expected_revision })?;
    let output = Output::new(summary(&key), view(&key));
    let name = shell_quote(KeyArgument::for_label(&key.current.label));
    Ok(match (change, key.state) {
        (_, KeyState::PendingDeletion { .. }) if key.current.is_confined_to_device() => {
            output.note(format!("{NOT_DESTROYED}\nTo keep it: hsm key cancel-deletion {name}"))
        }
        (_, KeyState::PendingDeletion { .. }) => output.note(format!(
            "What it encrypted or wrapped is lost with it. To keep it, or to set another date:\n\
             hsm key cancel-deletion {name}"
        )),
        (StateChange::CancelDeletion, KeyState::Disabled) => {
            output.note(format!("To use it again: hsm key enable {name}"))
        }
        _ => output,
    })
}

fn list(engine: &UserClient, key: &KeyArgument) -> Result<Output, CliError> {
    let key = engine.call(&ListKeyVersions { key: KeySelector::Id(resolve_id(engine, key)?) })?;
    let rows: Vec<_> = (1u32..)
        .zip(&key.versions)
        .map(|(number, version)| {
            [number.to_string(), timestamp(version.created_at), version.id.to_string()]
        })
        .collect();
    let mut text = format!("{}\n\n{}", summary(&key), table(["VERSION", "CREATED", "ID"], &rows));
    let mut data = view(&key);
    let retired = in_grace_period(engine, &key)?;
    for (index, version) in key.versions.iter().enumerate() {
        let date = retired.iter().find(|it| it.id == version.id).and_then(deletion_date);
        let date = date.map(timestamp);
        if let Some(date) = &date {
            text.push_str(&format!("\nversion {} is deleted on {date}", index + 1));
        }
        data["versions"][index]["retired_until"] = date.into();
    }
    Ok(Output::new(text, data).warnings(retired.iter().filter_map(data_loss_warning)))
}

fn summary(key: &KeyVersions) -> String {
    format!("key {} ({}) is {}", key.current.label, key.current.id, describe_state(key.state))
}

fn view(key: &KeyVersions) -> Value {
    let mut data = view_with_state(&key.current, key.state);
    data["versions"] = (1u32..)
        .zip(&key.versions)
        .map(|(number, version)| {
            let created_at = timestamp(version.created_at);
            json!({ "version": number, "id": version.id.to_string(), "created_at": created_at })
        })
        .collect();
    data
}
