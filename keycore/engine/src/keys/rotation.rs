//! Key rotation: replaces a key with a new one. The old key keeps limited usages, either until its
//! grace period ends or permanently.

use core::time::Duration;

use keycore_store::RecordId;
use keycore_wire::{
    Attribute, Attributes, GivenNames, IdempotencyKey, KeyId, KeyInfo, KeyOptions, KeySelector,
    KeyTemplate, KeyVersion, NEVER_EXPIRES, RefusalCode, RotateAndKeep, RotateKey, UnixMillis,
    UserId,
};

use crate::approval::ApprovalQuery;
use crate::approval::key::KeyApproval;
use crate::crypto::material::Material;
use crate::denial::Denial;
use crate::keys::countdown::GraceCountdown;
use crate::keys::in_device::{self, GeneratedKey};
use crate::keys::sharing::{put_share, record_change};
use crate::keys::versions::{Lineage, Version, load_lifecycle, put_lifecycle};
use crate::keys::{self, NewKey, extension, given_names, states};
use crate::policy::Permission;
use crate::policy::attributes::{self, Origin};
use crate::state::Engine;
use crate::store::device_records;
use crate::store::key_index::key_record;
use crate::store::records::{KeyLifecycle, Retirement, VersionList};
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Usages that the old key loses immediately.
const REVOKED_USAGES: Attributes =
    Attributes::of(&[Attribute::Sign, Attribute::Encrypt, Attribute::Wrap]);

/// Attributes that a key needs to be rotated. With a grace period it needs `destroyable`, too. A
/// key in a device is never `local`, and doesn't need to be.
const REQUIRED_ATTRIBUTES: Attributes =
    Attributes::of(&[Attribute::Local, Attribute::Token, Attribute::Modifiable]);

/// A request to rotate a key.
pub(crate) struct RotationRequest {
    idempotency_key: IdempotencyKey,
    key: KeyId,
    /// How long the old key is kept; `None` keeps it permanently.
    grace: Option<Duration>,
}

impl From<&RotateKey> for RotationRequest {
    fn from(&RotateKey { idempotency_key, key, grace_secs }: &RotateKey) -> Self {
        Self { idempotency_key, key, grace: Some(Duration::from_secs(grace_secs.into())) }
    }
}

impl From<&RotateAndKeep> for RotationRequest {
    fn from(&RotateAndKeep { idempotency_key, key }: &RotateAndKeep) -> Self {
        Self { idempotency_key, key, grace: None }
    }
}

/// Replaces a key by a new one, which it returns.
pub(crate) fn rotate(
    engine: &Engine,
    permission: &Permission,
    request: &RotationRequest,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    let now = query.now;
    let selector = KeySelector::Id(request.key);
    let find = |txn: &mut Transaction<'_>| {
        let old = keys::find_own(txn, permission, &selector)?;
        let old = Version::from_key(txn, old)?;
        let is_in_device = device_records::load(txn, request.key)?.is_some();
        check(&old, request, is_in_device).map(|()| old)
    };
    let old = engine.transact(|txn| match find_created(txn, owner, request)? {
        Some(created) => Ok(Err(created)),
        None => find(txn).map(Ok),
    })?;
    if let Ok(old) = &old {
        // Checked before the new key is generated, which is slow.
        KeyApproval::find(query, old.info())?;
    }
    let old = match old {
        Ok(old) => old.key.content.info,
        Err(created) => return replay(created, request),
    };
    let old_attributes = old.attributes;
    // The template that the old key was created with. `trusted` is not inherited.
    let assigned_by_engine =
        [Attribute::Local, Attribute::AlwaysSensitive, Attribute::NeverExtractable]
            .into_iter()
            .chain([Attribute::Private, Attribute::Trusted]);
    let template = KeyTemplate {
        label: old.label.clone(),
        attributes: assigned_by_engine
            .fold(old.attributes, |attributes, attribute| attributes.set(attribute, false)),
        quorum_management: old.quorum_management,
        quorum_usage: old.quorum_usage,
        wrap_template: old.wrap_template,
        unwrap_template: old.unwrap_template,
        share_with: Vec::new(),
    };
    let mut options = KeyOptions::default();
    options.restrictions = engine.transact(|txn| extension::load(txn, request.key))?.restrictions;
    let mut new = NewKey {
        permission,
        created_by: request.idempotency_key,
        attributes: attributes::for_new_key(
            Origin::Generated,
            old.algorithm,
            &template,
            engine.options.rsa_purposes(),
        )?,
        template: &template,
        options: &options,
        approval: None,
    };
    engine.self_tests.check_rng_health()?;
    let device = engine.transact(|txn| in_device::successor_device(txn, &old))?;
    let generated = device
        .map(|device| GeneratedKey::generate(engine, &device, old.algorithm, &mut new, now))
        .transpose()?;
    let (mut public, secret) = match &generated {
        Some(generated) => generated.build_records(&new, now)?,
        None => keys::build_records(&new, &Material::generate(old.algorithm)?, now)?,
    };
    public.info.predecessor = Some(request.key);
    let until = request.grace.map_or(NEVER_EXPIRES, |grace| now.wall.plus(grace));
    let created = engine.transact(|txn| {
        if let Some(created) = find_created(txn, owner, request)? {
            return Ok(Some(created));
        }
        user_index::check_exists(txn, owner)?;
        let mut old = find(txn)?;
        keys::check_limits(txn, engine, owner)?;
        if old.key.content.info.attributes != old_attributes {
            let detail = "the key was changed while its successor was being generated; try again";
            return Err(Denial::new(RefusalCode::Overloaded, detail));
        }
        KeyApproval::find_and_consume(txn, query, old.info())?;
        in_device::record_location(txn, &public.info, generated.as_ref())?;
        public.info.label = old.key.content.info.label.clone();
        public.shares = core::mem::take(&mut old.key.content.shares);
        for &sharee in &public.shares {
            put_share(txn, &public.info, sharee)?;
        }
        keys::check_quorum(txn, &public)?;
        old.key.content.shares.clone_from(&public.shares);
        old.key.content.info.attributes = old.key.content.info.attributes.without(REVOKED_USAGES);
        old.key.content.info.retired_until = Some(until);
        let names = given_names::load(txn, request.key)?;
        given_names::put(txn, &old.key.content, &GivenNames::default())?;
        given_names::put(txn, &public, &names)?;
        extension::inherit(txn, &old.key.content, &public)?;
        record_change(txn, &old.key.content)?;
        let list = append_to_version_list(txn, &old, &public.info, request.grace.is_none())?;
        old.lifecycle.list = list.or(old.lifecycle.list);
        old.lifecycle.kept = request.grace.is_none();
        if let Some(grace) = request.grace {
            GraceCountdown::start(engine, txn, key_record(request.key), grace, now)?;
            txn.put(key_record(request.key), None, &Retirement { until }, Vec::new(), None)?;
        }
        let mut stored = public.clone();
        put_lifecycle(txn, None, &mut stored.info, KeyLifecycle { list, ..old.lifecycle })?;
        old.write(txn)?;
        keys::put(txn, None, &stored, &secret)?;
        Ok(None)
    })?;
    match created {
        Some(created) => replay(created, request),
        None => Ok(public.info),
    }
}

/// In the transaction, appends `new` to the version list, and returns the list's id. With `keep`,
/// the versions before `old` are kept permanently too. Otherwise all versions would be renumbered
/// when one's grace period ends.
fn append_to_version_list(
    txn: &mut Transaction<'_>,
    old: &Version,
    new: &KeyInfo,
    keep: bool,
) -> Result<Option<KeyId>, Denial> {
    let mut lineage = Lineage::load(txn, old)?;
    let older = if old.lifecycle.kept { Vec::new() } else { lineage.older(txn)? };
    lineage.versions.push(KeyVersion::from(new));
    match lineage.check_length(new.algorithm) {
        // The version limit does not apply to rotations with a grace period. Beyond it, the new
        // version is left unlisted.
        Err(_) if !keep => return Ok(None),
        checked => checked?,
    }
    let (id, expect) = lineage.list.map_or((new.id, None), |(id, stored)| (id, Some(stored)));
    for mut version in
        older.into_iter().filter(|version| keep || version.lifecycle.list != Some(id))
    {
        version.lifecycle.list = Some(id);
        if keep {
            check_not_due(version.info(), new.created_at)?;
            version.lifecycle.kept = true;
            version.key.content.info.retired_until = Some(NEVER_EXPIRES);
            cancel_retirement(txn, version.key.id)?;
        }
        version.write(txn)?;
    }
    let list = VersionList { versions: lineage.versions };
    txn.put(key_record(id), expect, &list, Vec::new(), None)?;
    Ok(Some(id))
}

/// In the transaction, deletes the date at which a rotated key would be deleted.
pub(super) fn cancel_retirement(txn: &mut Transaction<'_>, key: RecordId) -> Result<(), Denial> {
    let Some(retirement) = txn.load::<Retirement>(key)? else { return Ok(()) };
    txn.delete::<Retirement>(key, retirement.version);
    GraceCountdown::cancel(txn, key)
}

/// Refuses to keep a version whose grace period is over. Its owner considers it deleted, and
/// another engine may be deleting it.
fn check_not_due(version: &KeyInfo, now: UnixMillis) -> Result<(), Denial> {
    let KeyInfo { id, attributes, retired_until, .. } = version;
    if attributes.has(Attribute::Destroyable) && retired_until.is_some_and(|end| end <= now) {
        let detail = format!("the grace period of version id:{id} is over: delete it first");
        return Err(Denial::new(RefusalCode::AttributeFixed, detail));
    }
    Ok(())
}

/// Returns the key that was made with the request's idempotency key, with all its attributes.
fn find_created(
    txn: &mut Transaction<'_>,
    owner: UserId,
    request: &RotationRequest,
) -> Result<Option<KeyInfo>, Denial> {
    let Some(created) = keys::find_created(txn, owner, request.idempotency_key)? else {
        return Ok(None);
    };
    let created = created.content.info;
    let attributes = created.attributes.with(load_lifecycle(txn, created.id)?.withheld);
    Ok(Some(KeyInfo { attributes, ..created }))
}

fn check(old: &Version, request: &RotationRequest, is_in_device: bool) -> Result<(), Denial> {
    if old.info().retired_until.is_some() {
        return Err(Denial::new(RefusalCode::AttributeFixed, "the key was already rotated"));
    }
    states::check_enabled(old.lifecycle.state)?;
    if old.lifecycle.kept && request.grace.is_some() {
        let detail = "the key keeps its versions, so it can't have a grace period; use hsm key \
                      rotate --keep";
        return Err(Denial::new(RefusalCode::AttributeFixed, detail));
    }
    let needed = REQUIRED_ATTRIBUTES
        .set(Attribute::Destroyable, request.grace.is_some())
        .set(Attribute::Local, !is_in_device);
    let missing = needed.without(old.info().attributes);
    if !missing.is_empty() {
        return Err(Denial::new(
            RefusalCode::AttributeFixed,
            format!("rotation requires these attributes: {missing}"),
        ));
    }
    Ok(())
}

fn replay(created: KeyInfo, request: &RotationRequest) -> Result<KeyInfo, Denial> {
    if created.predecessor == Some(request.key) {
        return Ok(created);
    }
    Err(Denial::new(
        RefusalCode::AlreadyExists,
        "this idempotency key was used to create another key",
    ))
}
