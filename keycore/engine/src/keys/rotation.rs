//! Rotation: replaces a key by a new one. The old key can still be used in a limited way, until its
//! grace period ends or for ever.

use core::time::Duration;

use keycore_store::RecordId;
use keycore_wire::{
    Attribute, Attributes, GivenNames, IdempotencyKey, KEPT_FOR_EVER, KeyId, KeyInfo, KeySelector,
    KeyTemplate, KeyVersion, RefusalCode, RotateAndKeep, RotateKey, UnixMillis, UserId,
};

use crate::approval::Proposal;
use crate::approval::key::KeyApproval;
use crate::crypto::material::Material;
use crate::denial::Denial;
use crate::keys::countdown::GraceCountdown;
use crate::keys::sharing::{note_change, put_share};
use crate::keys::versions::{Lineage, Version, put_standing, standing_of};
use crate::keys::{self, NewKey, given_names, states};
use crate::policy::Permission;
use crate::policy::attributes::{self, Origin};
use crate::state::Engine;
use crate::store::key_index::key_record;
use crate::store::ledger::Transaction;
use crate::store::records::{KeyStanding, Retirement, VersionList};
use crate::store::user_index;

/// Usages that the old key loses at once.
const ENDS_AT_ONCE: Attributes =
    Attributes::of(&[Attribute::Sign, Attribute::Encrypt, Attribute::Wrap]);

/// Attributes that a key needs to be rotated. With a grace period it needs `destroyable`, too.
const NEEDED: Attributes =
    Attributes::of(&[Attribute::Local, Attribute::Token, Attribute::Modifiable]);

/// A request to rotate a key.
pub(crate) struct Rotation {
    idempotency_key: IdempotencyKey,
    key: KeyId,
    /// How long the old key is kept; `None` for ever.
    grace: Option<Duration>,
}

impl From<&RotateKey> for Rotation {
    fn from(&RotateKey { idempotency_key, key, grace_secs }: &RotateKey) -> Self {
        Self { idempotency_key, key, grace: Some(Duration::from_secs(grace_secs.into())) }
    }
}

impl From<&RotateAndKeep> for Rotation {
    fn from(&RotateAndKeep { idempotency_key, key }: &RotateAndKeep) -> Self {
        Self { idempotency_key, key, grace: None }
    }
}

/// Replaces a key by a new one, which it returns.
pub(crate) fn rotate(
    engine: &Engine,
    permission: &Permission,
    request: &Rotation,
    asked: &Proposal<'_>,
) -> Result<KeyInfo, Denial> {
    let (owner, now) = (permission.actor()?, asked.now);
    let selector = KeySelector::Id(request.key);
    let find = |records: &mut Transaction<'_>| {
        let old = keys::find_own(records, permission, &selector)?;
        let old = Version::of(records, old)?;
        check(&old, request).map(|()| old)
    };
    let old = engine.transact(|records| match find_made(records, owner, request)? {
        Some(made) => Ok(Err(made)),
        None => find(records).map(Ok),
    })?;
    if let Ok(old) = &old {
        // Checked before the new key is generated, which takes long.
        KeyApproval::find(asked, old.info())?;
    }
    let old = match old {
        Ok(old) => old.key.content.info,
        Err(made) => return repeated(made, request),
    };
    let seen = old.attributes;
    // The template that the old key was made with. `trusted` is not inherited.
    let not_asked = [Attribute::Local, Attribute::AlwaysSensitive, Attribute::NeverExtractable]
        .into_iter()
        .chain([Attribute::Private, Attribute::Trusted]);
    let template = KeyTemplate {
        label: old.label,
        attributes: not_asked.fold(old.attributes, |attributes, one| attributes.set(one, false)),
        quorum_management: old.quorum_management,
        quorum_usage: old.quorum_usage,
        wrap_template: old.wrap_template,
        unwrap_template: old.unwrap_template,
        share_with: Vec::new(),
    };
    let new = NewKey {
        permission,
        made_by: request.idempotency_key,
        attributes: attributes::of_new(
            Origin::Generated,
            old.algorithm,
            &template,
            engine.options.rsa_purposes(),
        )?,
        template: &template,
        approval: None,
    };
    engine.self_tests.generator_is_healthy()?;
    let (mut public, secret) = keys::halves(&new, &Material::generate(old.algorithm)?, now)?;
    public.info.predecessor = Some(request.key);
    let until = request.grace.map_or(KEPT_FOR_EVER, |grace| now.wall.plus(grace));
    let made = engine.transact(|records| {
        if let Some(made) = find_made(records, owner, request)? {
            return Ok(Some(made));
        }
        user_index::check_exists(records, owner)?;
        let mut old = find(records)?;
        keys::check_limits(records, engine, owner)?;
        if old.key.content.info.attributes != seen {
            let detail = "the key was changed while its successor was being generated; try again";
            return Err(Denial::new(RefusalCode::Overloaded, detail));
        }
        KeyApproval::take(records, asked, old.info())?;
        public.info.label = old.key.content.info.label.clone();
        public.shares = core::mem::take(&mut old.key.content.shares);
        for &sharee in &public.shares {
            put_share(records, &public.info, sharee)?;
        }
        keys::check_quorum(records, &public)?;
        old.key.content.shares.clone_from(&public.shares);
        old.key.content.info.attributes = old.key.content.info.attributes.without(ENDS_AT_ONCE);
        old.key.content.info.retired_until = Some(until);
        let names = given_names::of(records, request.key)?;
        given_names::put(records, &old.key.content, &GivenNames::default())?;
        given_names::put(records, &public, &names)?;
        note_change(records, &old.key.content)?;
        let list = list_versions(records, &old, &public.info, request.grace.is_none())?;
        old.standing.list = list.or(old.standing.list);
        old.standing.kept = request.grace.is_none();
        if let Some(grace) = request.grace {
            GraceCountdown::start(engine, records, key_record(request.key), grace, now)?;
            records.put(key_record(request.key), None, &Retirement { until }, Vec::new(), None)?;
        }
        let mut stored = public.clone();
        put_standing(records, None, &mut stored.info, KeyStanding { list, ..old.standing })?;
        old.write(records)?;
        keys::put(records, None, &stored, &secret)?;
        Ok(None)
    })?;
    match made {
        Some(made) => repeated(made, request),
        None => Ok(public.info),
    }
}

/// Adds changes: writes the list of versions, with `new` at its end, and returns its id. With
/// `keep`, the versions before `old` are kept, too: otherwise the numbers of all would change when
/// a grace period ends.
fn list_versions(
    records: &mut Transaction<'_>,
    old: &Version,
    new: &KeyInfo,
    keep: bool,
) -> Result<Option<KeyId>, Denial> {
    let mut lineage = Lineage::of(records, old)?;
    let older = if old.standing.kept { Vec::new() } else { lineage.older(records)? };
    lineage.versions.push(KeyVersion::from(new));
    match lineage.check_length(new.algorithm) {
        // Rotations with a grace period have no limit. The new version is then in no list.
        Err(_) if !keep => return Ok(None),
        checked => checked?,
    }
    let (id, expect) = lineage.list.map_or((new.id, None), |(id, stored)| (id, Some(stored)));
    for mut version in older.into_iter().filter(|one| keep || one.standing.list != Some(id)) {
        version.standing.list = Some(id);
        if keep {
            check_not_due(version.info(), new.created_at)?;
            version.standing.kept = true;
            version.key.content.info.retired_until = Some(KEPT_FOR_EVER);
            cancel_retirement(records, version.key.id)?;
        }
        version.write(records)?;
    }
    let list = VersionList { versions: lineage.versions };
    records.put(key_record(id), expect, &list, Vec::new(), None)?;
    Ok(Some(id))
}

/// Adds changes: deletes the date at which a rotated key would be deleted.
pub(super) fn cancel_retirement(
    records: &mut Transaction<'_>,
    key: RecordId,
) -> Result<(), Denial> {
    let Some(retirement) = records.load::<Retirement>(key)? else { return Ok(()) };
    records.delete::<Retirement>(key, retirement.version);
    GraceCountdown::cancel(records, key)
}

/// Refuses to keep a version whose grace period is over. Its owner takes it for deleted, and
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
fn find_made(
    records: &mut Transaction<'_>,
    owner: UserId,
    request: &Rotation,
) -> Result<Option<KeyInfo>, Denial> {
    let Some(made) = keys::find_made(records, owner, request.idempotency_key)? else {
        return Ok(None);
    };
    let made = made.content.info;
    let attributes = made.attributes.with(standing_of(records, made.id)?.withheld);
    Ok(Some(KeyInfo { attributes, ..made }))
}

fn check(old: &Version, request: &Rotation) -> Result<(), Denial> {
    if old.info().retired_until.is_some() {
        return Err(Denial::new(RefusalCode::AttributeFixed, "the key was already rotated"));
    }
    states::check_enabled(old.standing.state)?;
    if old.standing.kept && request.grace.is_some() {
        let detail =
            "the key keeps its versions, so none has a grace period: hsm key rotate --keep";
        return Err(Denial::new(RefusalCode::AttributeFixed, detail));
    }
    let needed = NEEDED.set(Attribute::Destroyable, request.grace.is_some());
    let missing = needed.without(old.info().attributes);
    if !missing.is_empty() {
        return Err(Denial::new(
            RefusalCode::AttributeFixed,
            format!("to be rotated a key has to be {missing}"),
        ));
    }
    Ok(())
}

fn repeated(made: KeyInfo, request: &Rotation) -> Result<KeyInfo, Denial> {
    if made.predecessor == Some(request.key) {
        return Ok(made);
    }
    Err(Denial::new(
        RefusalCode::AlreadyExists,
        "this idempotency key was used to create another key",
    ))
}
