//! `hsm kms key`: key management that the KMS API does not offer.

use std::collections::BTreeMap;

use clap::Subcommand;
use hsm_kms_records::{
    AccessKey, Alias, AliasName, Credential, KeyEntry, KeyRecord, KeySpec, Policy, Principal,
    Record, Stored, Uuid,
};
use keycore_files::printable;
use keycore_wire::{
    AttributeChange, FindKey, KeyAlgorithm, KeyId, KeyInfo, KeyLabel, KeySelector, KeyState,
    ListKeyVersions, NEVER_EXPIRES, ObjectFilter, RefusalCode, SetAttribute, UsageOption,
};
use serde_json::json;

use super::import_vault::ImportVault;
use super::records::{self, Labelled, error_with_advice, ignore_refusal};
use crate::connection::UserClient;
use crate::error::CliError;
use crate::output::{Output, table, timestamp};

#[derive(Subcommand)]
pub(crate) enum KmsKeyCommand {
    /// List the KMS keys with their labels, aliases and states
    List,
    /// Make a key that you generated, imported or unwrapped a KMS key; its label becomes kms/ID
    Adopt {
        /// The key's current label; a label of the form kms/ID sets the id
        label: KeyLabel,
        /// Give it this alias, such as alias/orders
        #[arg(long)]
        alias: Option<AliasName>,
        /// Adopt it even if AWS KMS may be using it as an external key; AWS KMS then no longer
        /// finds it
        #[arg(long)]
        force: bool,
    },
    /// Import a Transit key of Vault or OpenBao with its versions, so that its data stays readable
    ImportVault(ImportVault),
    /// Undo a trim of the Transit API, within its seven days
    CancelTrim {
        /// The id in the key's ARN
        id: Uuid,
    },
    /// Give a KMS key the default policy, if its own has locked everybody out
    ResetPolicy {
        /// The id in its ARN
        id: Uuid,
    },
}

impl KmsKeyCommand {
    pub(super) fn run(&self, engine: &UserClient) -> Result<Output, CliError> {
        match self {
            Self::List => list(engine),
            Self::Adopt { label, alias, force } => adopt(engine, label, alias.as_ref(), *force),
            Self::ImportVault(import) => import.run(engine),
            Self::CancelTrim { id } => {
                let mut found = find(engine, *id)?;
                found.stored.record.options.next_trim = None;
                if found.stored.record.options.pending_trim.take().is_none() {
                    let advice = "a trim can be undone for seven days";
                    return Err(error_with_advice("this key has no pending trim", advice));
                }
                found.replace(engine)?;
                let message =
                    "the trim is undone; lower min_decryption_version to use the versions";
                Ok(Output::new(message.to_owned(), json!({ "key_id": id })))
            }
            Self::ResetPolicy { id } => {
                let mut found = find(engine, *id)?;
                let old = found.stored.record.key.policy.take();
                found.replace(engine)?;
                let message = format!("the KMS key {id} has the default policy");
                Ok(Output::new(message, json!({ "key_id": id, "old_policy": old })))
            }
        }
    }
}

fn find(engine: &UserClient, id: Uuid) -> Result<Labelled<KeyEntry>, CliError> {
    Labelled::find(engine, &id.to_string())?
        .ok_or_else(|| error_with_advice("there is no such KMS key", "see hsm kms key list"))
}

/// Returns the name of a key's state, and the time of its deletion.
fn state(
    engine: &UserClient,
    entry: &KeyEntry,
) -> Result<(&'static str, Option<String>), CliError> {
    let lookup = |label| {
        let found = engine.call(&ListKeyVersions { key: KeySelector::Label(label) });
        ignore_refusal(RefusalCode::NotFound, found).map(|found| found.map(|key| key.state))
    };
    let external = entry.options.external.as_ref();
    let material = lookup(entry.key.id.label())?;
    let is_missing =
        material.is_none() || external.is_some_and(|key| key.has_expired(records::now()));
    let state = match material {
        None if external.is_some() => lookup(entry.key.id.placeholder_label())?,
        found => found,
    };
    Ok(match state {
        None => ("missing", None),
        Some(KeyState::PendingDeletion { at }) => ("pending-deletion", Some(timestamp(at))),
        Some(_) if is_missing => ("pending-import", None),
        Some(KeyState::Disabled) => ("disabled", None),
        Some(KeyState::Enabled) => ("enabled", None),
    })
}

fn list(engine: &UserClient) -> Result<Output, CliError> {
    let mut aliases = BTreeMap::<_, Vec<_>>::new();
    for Stored { record: alias, .. } in records::list::<Alias>(engine, &ObjectFilter::All)? {
        aliases.entry(alias.key.to_string()).or_default().push(alias.name.to_string());
    }
    let mut rows = Vec::new();
    let mut json_values = Vec::new();
    let mut warnings = Vec::new();
    for stored in records::list::<KeyEntry>(engine, &KeyEntry::in_group(""))? {
        let (state, deleted_at) = state(engine, &stored.record)?;
        let KeyEntry { key, options, .. } = stored.record;
        let label = key.id.label().to_string();
        let created_at = timestamp(key.created_at);
        let aliases = aliases.remove(&key.id.to_string()).unwrap_or_default();
        let defect = key.policy.as_ref().and_then(Policy::defect).map(ToString::to_string);
        if let Some(defect) = &defect {
            warnings.push(format!(
                "The policy of {label} is invalid; replace it with PutKeyPolicy: {}",
                printable(defect)
            ));
        }
        json_values.push(json!({
            "key_id": key.id,
            "label": label,
            "created_at": created_at,
            "aliases": aliases,
            "description": key.description,
            "policy_defect": defect,
            "state": state,
            "deleted_at": deleted_at,
            "former_alias": options.former_alias,
        }));
        let former = options.former_alias.map(|alias| format!("formerly {alias}"));
        let names = Vec::from_iter(aliases.into_iter().chain(former)).join(",");
        rows.push([label, created_at, names, state.to_owned()]);
    }
    let output = Output::new(
        table(["LABEL", "CREATED", "ALIASES", "STATE"], &rows),
        json!({ "keys": json_values }),
    );
    Ok(warnings.into_iter().fold(output, Output::note))
}

/// Refuses a rotation with a grace period for a key whose clients rely on all its versions.
pub(crate) fn check_grace_period_allowed(engine: &UserClient, key: KeyId) -> Result<(), CliError> {
    let key = engine.call(&FindKey { key: KeySelector::Id(key) })?;
    let problem = if let Some(id) = key.label.as_str().strip_prefix("kms/")
        && records::find::<KeyEntry>(engine, id)?.is_some()
    {
        "this is a KMS key, and its ciphertexts would be lost after the grace period"
    } else if is_exposed_through_xks(engine, &key)? {
        "AWS KMS may use this key through XKS, and its data would be lost after the grace period"
    } else {
        return Ok(());
    };
    Err(error_with_advice(problem, "rotate it with --keep"))
}

/// Fails for an ML-KEM key of the KMS. A ciphertext does not name its version, so the next version
/// would return a wrong secret for it, without an error.
pub(crate) fn check_rotation_allowed(key: &KeyInfo) -> Result<(), CliError> {
    if key.algorithm.is_ml_kem() && key.label.as_str().starts_with("kms/") {
        return Err(error_with_advice(
            "this is an ML-KEM key of the KMS, whose ciphertexts would give wrong secrets",
            "create another KMS key, and keep this one for its ciphertexts",
        ));
    }
    Ok(())
}

/// Returns whether any XKS access key is allowed to use this key.
fn is_exposed_through_xks(engine: &UserClient, key: &KeyInfo) -> Result<bool, CliError> {
    let label = key.label.as_str();
    if key.algorithm != KeyAlgorithm::Aes256 || label.contains('/') {
        return Ok(false);
    }
    let access_keys = records::list::<AccessKey>(engine, &AccessKey::in_group(""))?;
    for Stored { record: access_key, .. } in access_keys {
        if matches!(access_key.credential, Credential::Xks { .. })
            && records::find::<Principal>(engine, access_key.principal.as_str())?
                .is_some_and(|principal| principal.record.allows_key(&format!("xks/{label}")))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn adopt(
    engine: &UserClient,
    label: &KeyLabel,
    alias: Option<&AliasName>,
    force: bool,
) -> Result<Output, CliError> {
    let key = engine.call(&ListKeyVersions { key: KeySelector::Label(label.clone()) })?;
    let first = key.versions.first().map_or(key.current.id, |version| version.id);
    let id = match label.as_str().split_once('/').map(|(prefix, rest)| (prefix, rest.parse())) {
        Some(("kms", Ok(id))) => id,
        Some(("kms" | "sigv4", _)) => {
            return Err(error_with_advice("hsm-kms needs this key for itself", "name another key"));
        }
        // The id must be deterministic, because approvers may already have signed the new label.
        _ => Uuid::from_random(first.0),
    };
    if KeySpec::from_key(&key.current).is_none() || key.current.quorum_usage > 1 {
        return Err(error_with_advice(
            "KMS does not support this kind of key",
            "use AES-256 that encrypts, a key pair that signs, RSA or ML-KEM that encrypts, or a \
             secret of 28, 32, 48 or 64 bytes that signs, without a quorum for its use",
        ));
    }
    if key.current.algorithm.is_ml_kem() {
        let options = crate::query::usage_options(engine, &key.current)?;
        if key.versions.len() > 1 || !options.contains(&UsageOption::ReadableSecrets.name()) {
            return Err(error_with_advice(
                "KMS needs an ML-KEM key that has readable-secrets, and was never rotated",
                "create one with CreateKey, or with --with readable-secrets",
            ));
        }
    }
    // Transit ciphertexts refer to versions by number, which would shift if an old one were
    // deleted.
    if let [.., older, _] = key.versions[..]
        && engine.call(&FindKey { key: KeySelector::Id(older.id) })?.retired_until
            != Some(NEVER_EXPIRES)
    {
        return Err(error_with_advice(
            "an older version of this key will be deleted when its grace period ends",
            "keep all versions with hsm key rotate --keep, then adopt the key",
        ));
    }
    let existing_alias =
        alias.map(|name| records::find::<Alias>(engine, name.as_str())).transpose()?.flatten();
    if existing_alias.as_ref().is_some_and(|alias| alias.record.key != id) {
        return Err(error_with_advice("another key has this alias", "choose another one"));
    }
    if !force && is_exposed_through_xks(engine, &key.current)? {
        return Err(error_with_advice(
            "AWS KMS may use this key through XKS, and would not find it under its new label",
            "if it does not use it, add --force",
        ));
    }
    if *label != id.label() {
        let change = AttributeChange::Label(id.label());
        engine.call(&SetAttribute { key: key.current.id, change })?;
    }
    if records::find::<KeyEntry>(engine, &id.to_string())?.is_none() {
        records::create(engine, &KeyRecord::new(id, first, records::now()))?;
    }
    if let (Some(name), None) = (alias, existing_alias) {
        records::create(engine, &Alias::new(name.clone(), id, records::now()))?;
    }
    let message = format!("{label} is the KMS key {id}, and has the label {}", id.label());
    Ok(Output::new(message, json!({ "key_id": id, "alias": alias })))
}
