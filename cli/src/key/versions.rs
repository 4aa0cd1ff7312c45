//! The state of a key, and its versions.

use std::collections::HashMap;

use clap::Subcommand;
use keycore_client::Error;
use keycore_files::shell_quote;
use keycore_wire::{
    Attributes, KeyId, KeyInfo, KeySelector, KeyState, KeyVersions, ListKeyVersions, RefusalCode,
    RotateAndKeep, SetKeyState, StateChange,
};
use serde_json::{Value, json};

use super::ca_guard::CaGuard;
use super::manage::{GracePeriod, resolve_id};
use super::view::{describe_state, details_with_state, view_with_state};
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
    /// Cancel a key's scheduled deletion; the key stays disabled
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
                connection.as_user(|engine| set_state(engine, key, StateChange::CancelDeletion))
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

pub(super) fn rotate_and_keep(
    engine: &UserClient,
    key: &KeyArgument,
    guard: &CaGuard,
) -> Result<Output, CliError> {
    let key = guard.resolve_id(engine, key)?;
    let new_key = engine.call(&RotateAndKeep { idempotency_key: idempotency_key()?, key })?;
    let state = KeyState::Enabled;
    let place = device_key(engine, &new_key)?;
    let details = details_with_state(&new_key, state, place.as_ref(), &[], None);
    Ok(Output::new(details, view_with_state(&new_key, state)).note(format!(
        "The old version is id:{key}; it no longer signs, encrypts or wraps.\nIt supports its \
         other operations until the whole key is deleted (hsm key schedule-deletion)."
    )))
}

/// Fetches a key's versions and state. Returns `None` if the engine predates key states, the key
/// was just deleted, or it has too many versions to be disabled.
pub(super) fn fetch_versions(
    engine: &UserClient,
    key: KeyId,
) -> Result<Option<KeyVersions>, CliError> {
    use RefusalCode::{LimitReached, NotFound, UnknownOperation};
    match engine.call(&ListKeyVersions { key: KeySelector::Id(key) }) {
        Err(CliError::Engine(Error::Refused(refusal)))
            if matches!(refusal.code, UnknownOperation | NotFound | LimitReached) =>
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
    let text = format!("{}\n\n{}", summary(&key), table(["VERSION", "CREATED", "ID"], &rows));
    Ok(Output::new(text, view(&key)))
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
