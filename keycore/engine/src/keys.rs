//! Operations on users' keys. Every lookup is scoped to the acting user, who is taken from the
//! permission, so other users' keys are not found.

pub(crate) mod changes;
mod countdown;
mod deletion_warnings;
pub(crate) mod details;
pub(crate) mod device_tie;
pub(crate) mod expiry;
pub(crate) mod extension;
pub(crate) mod given_names;
pub(crate) mod in_device;
pub(crate) mod named_list;
pub(crate) mod rotation;
pub(crate) mod session_keys;
pub(crate) mod session_ties;
pub(crate) mod sharing;
pub(crate) mod states;
pub(crate) mod unwrap_family;
pub(crate) mod versions;

use std::sync::Arc;

use aws_lc_rs::rand;
use keycore_store::{IndexTag, Revision};
use keycore_sync::lock;
use keycore_wire::{
    Attribute, Attributes, GenerateKey, GivenNames, IdempotencyKey, ImportKey, KeyAlgorithm, KeyId,
    KeyInfo, KeyLabel, KeyOptions, KeyPage, KeySelector, KeyTemplate, ListKeys, MAX_PAGE,
    PublicKeyReply, RefusalCode, SpkiSha256, UnwrapFamily, UserId,
};

use crate::approval::key::KeyApproval;
use crate::approval::{ApprovalQuery, reachability, revocations};
use crate::crypto::material::Material;
use crate::crypto::private_key::spki_sha256;
use crate::denial::Denial;
use crate::keys::in_device::GeneratedKey;
use crate::keys::sharing::{delete_share, find_shared_pair, for_sharee, share_new};
use crate::keys::versions::Version;
use crate::options::Now;
use crate::policy::Permission;
use crate::policy::attributes::{self, Origin};
use crate::policy::key_cache::LoadedKey;
use crate::session::Session;
use crate::state::Engine;
use crate::store::key_index::{self, key_record};
use crate::store::read::PlainRecord;
use crate::store::records::{Content, KeyExtension, PublicKeyPart, SecretKeyPart};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Maximum number of attempts to cache a key while other keys are being evicted.
const MAX_LOAD_ATTEMPTS: usize = 4;

/// Generates a key or a key pair.
pub(crate) fn generate(
    engine: &Engine,
    permission: &Permission,
    request: &GenerateKey,
    options: &KeyOptions,
    now: Now,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    let mut new = NewKey {
        permission,
        created_by: request.idempotency_key,
        attributes: attributes::for_new_key(
            Origin::Generated,
            request.algorithm,
            &request.template,
            engine.options.rsa_purposes(),
        )?,
        template: &request.template,
        options,
        approval: None,
        unwrapped_by: None,
    };
    // Generating an RSA key takes seconds, so run all checks first.
    let (replayed, device) = engine.transact(|txn| {
        let created = find_created(txn, owner, request.idempotency_key)?;
        if created.is_none() {
            check_label_and_limits(txn, engine, &new)?;
        }
        Ok((created, in_device::required_device(txn, owner, request.algorithm, new.attributes)?))
    })?;
    if let Some(created) = replayed {
        if created.content.info.is_confined_to_device() {
            new.attributes = new.attributes.set(Attribute::Local, false);
        }
        return replay(created, &new, request.algorithm, None);
    }
    engine.self_tests.check_rng_health()?;
    let Some(device) = device else {
        return store_new(engine, &new, Material::generate(request.algorithm)?, now);
    };
    let generated = GeneratedKey::generate(engine, &device, request.algorithm, &mut new, now)?;
    let (public, secret) = generated.build_records(&new, now)?;
    store_records(engine, &new, public, &secret, Some(&generated))
}

/// Imports a key or a key pair.
pub(crate) fn import(
    engine: &Engine,
    permission: &Permission,
    request: &ImportKey,
    options: &KeyOptions,
    now: Now,
) -> Result<KeyInfo, Denial> {
    let material = Material::import(&request.key)?;
    let new = NewKey {
        permission,
        created_by: request.idempotency_key,
        attributes: attributes::for_new_key(
            Origin::Imported,
            material.algorithm(),
            &request.template,
            engine.options.rsa_purposes(),
        )?,
        template: &request.template,
        options,
        approval: None,
        unwrapped_by: None,
    };
    store_new(engine, &new, material, now)
}

/// Returns a page of keys.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: ListKeys,
) -> Result<KeyPage, Denial> {
    let owner = permission.actor()?;
    let limit = usize::from(request.limit.clamp(1, MAX_PAGE));
    let mut found = engine.transact(|txn| {
        let group = txn.keys().group_tag(TagKind::KeyOwner, &owner.0);
        txn.scan::<PublicKeyPart>(Some(&group), request.after.map(key_record), limit + 1)
    })?;
    let more = found.len() > limit;
    found.truncate(limit);
    Ok(KeyPage { keys: found.into_iter().map(|key| key.content.info).collect(), more })
}

/// Returns the public part of a key.
pub(crate) fn public(
    engine: &Engine,
    permission: &Permission,
    selector: &KeySelector,
) -> Result<PublicKeyReply, Denial> {
    let PublicKeyPart { info, spki, .. } =
        engine.transact(|txn| find(txn, permission, selector))?.content;
    let info = if info.owner == permission.actor()? { info } else { for_sharee(info) };
    Ok(PublicKeyReply { info, spki })
}

/// Deletes a key, and returns its metadata.
pub(crate) fn delete(
    engine: &Engine,
    permission: &Permission,
    key: KeyId,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    engine.transact(|txn| {
        let key = find_own(txn, permission, &KeySelector::Id(key))?;
        let version = Version::from_key(txn, key)?;
        if !versions::unlist_if_obsolete(txn, &version)? {
            states::check_deletable_alone(txn, &version)?;
        }
        let key = version.key;
        // A session key ends with its session anyway, and one PKCS#11 login has many sessions.
        if !key.content.info.attributes.has(Attribute::Destroyable) && key.content.session.is_none()
        {
            return Err(Denial::new(RefusalCode::AttributeFixed, "the key is not destroyable"));
        }
        KeyApproval::find_and_consume(txn, query, &key.content.info)?;
        remove(txn, key)
    })
}

/// In the transaction, deletes a key, with everything that belongs to it.
pub(crate) fn remove(
    txn: &mut Transaction<'_>,
    key: PlainRecord<PublicKeyPart>,
) -> Result<KeyInfo, Denial> {
    for &user in &key.content.shares {
        delete_share(txn, &key.content.info, user)?;
    }
    reachability::remove_member(txn, &key.content.info, key.content.info.owner)?;
    if let Some(session) = key.content.session {
        session_keys::unregister(txn, session, key.content.info.id)?;
    }
    rotation::cancel_retirement(txn, key.id)?;
    versions::unregister(txn, key.content.info.id)?;
    delete_records(txn, &key)?;
    Ok(key.content.info)
}

/// In the transaction, deletes the two records of a key, and its names.
pub(crate) fn delete_records(
    txn: &mut Transaction<'_>,
    key: &PlainRecord<PublicKeyPart>,
) -> Result<(), Denial> {
    given_names::put(txn, &key.content, &GivenNames::default())?;
    extension::put(txn, &key.content, &KeyExtension::default())?;
    if key.content.info.spki_sha256.is_some() {
        revocations::delete(txn, key.content.info.id)?;
    }
    txn.delete::<PublicKeyPart>(key.id, key.version);
    // Both records were written in one commit, so they have the same version. If not, the commit
    // fails.
    txn.delete::<SecretKeyPart>(key.id, key.version);
    Ok(())
}

/// Reads and decrypts a key, and adds it to the cache. Refuses a key that is not enabled, so the
/// cache holds only enabled keys.
pub(crate) fn load(
    engine: &Engine,
    permission: &Permission,
    selector: &KeySelector,
) -> Result<Arc<LoadedKey>, Denial> {
    let mut attempt = 0;
    loop {
        let epoch = lock(&engine.key_cache).epoch();
        let (public, stored, extension, in_device) = engine.transact(|txn| {
            let public = find(txn, permission, selector)?;
            if !public.content.info.attributes.has_any(Attributes::USAGES) {
                states::check_enabled(
                    versions::load_lifecycle(txn, public.content.info.id)?.state,
                )?;
            }
            let secret = txn.load::<SecretKeyPart>(public.id)?;
            let secret = secret.ok_or_else(|| Denial::no_key("deleted while it was looked up"))?;
            // If another replica has changed the key in between, the transaction runs again.
            if public.version != secret.version {
                return Err(Denial::internal(
                    "a key's public and secret records have different versions",
                ));
            }
            let extension = extension::load(txn, public.content.info.id)?;
            let stored = extension::untag_secret(secret.content.secret, &extension.restrictions);
            let is_in_device = stored.expose().is_empty();
            let in_device = is_in_device.then(|| in_device::load(txn, &public.content));
            Ok((public, stored, extension, in_device.transpose()?))
        })?;
        let material = match in_device {
            Some(key) => Material::Device(Box::new(key)),
            None => Material::load(public.content.info.algorithm, stored)?,
        };
        let key = Arc::new(LoadedKey::new(public.content, material).with_extension(extension));
        attempt += 1;
        if lock(&engine.key_cache).insert(epoch, Arc::clone(&key)) || attempt == MAX_LOAD_ATTEMPTS {
            return Ok(key);
        }
    }
}

/// The properties of a new key, besides its material.
pub(crate) struct NewKey<'a> {
    /// The permission of the key's future owner. A session key belongs to this permission's
    /// session.
    pub(crate) permission: &'a Permission,
    /// The idempotency key of the request that creates the key.
    pub(crate) created_by: IdempotencyKey,
    /// The attributes of the template, and those that the engine adds.
    pub(crate) attributes: Attributes,
    pub(crate) template: &'a KeyTemplate,
    pub(crate) options: &'a KeyOptions,
    /// The approvals that are consumed when the key is stored; `None` unless it is made from
    /// another key.
    pub(crate) approval: Option<(&'a KeyApproval, &'a ApprovalQuery<'a>)>,
    /// The RSA key that unwrapped it, whose family is fixed in the commit that stores it.
    pub(crate) unwrapped_by: Option<(KeyId, UnwrapFamily)>,
}

/// Stores a new key, unless the same request has stored it already.
pub(crate) fn store_new(
    engine: &Engine,
    new: &NewKey<'_>,
    material: Material,
    now: Now,
) -> Result<KeyInfo, Denial> {
    let (public, secret) = build_records(new, &material, now)?;
    drop(material);
    store_records(engine, new, public, &secret, None)
}

/// Stores the records of a new key. `generated` is `None` for a software key.
fn store_records(
    engine: &Engine,
    new: &NewKey<'_>,
    public: PublicKeyPart,
    secret: &SecretKeyPart,
    generated: Option<&GeneratedKey>,
) -> Result<KeyInfo, Denial> {
    let owner = new.permission.actor()?;
    extension::check_new(new.options, &public.info)?;
    let session = new.session()?;
    let replayed = engine.transact(|txn| {
        if let Some(created) = find_created(txn, owner, new.created_by)? {
            return Ok(Some(created));
        }
        user_index::check_exists(txn, owner)?;
        check_label_and_limits(txn, engine, new)?;
        check_pair_is_new(txn, &public)?;
        in_device::record_location(txn, &public.info, generated)?;
        if let Some((approval, query)) = new.approval {
            approval.consume(txn, query)?;
        }
        if let Some((unwrapping, family)) = new.unwrapped_by {
            unwrap_family::fix(txn, unwrapping, family)?;
        }
        let mut public = public.clone();
        share_new(engine, txn, &mut public, &new.template.share_with)?;
        check_quorum(txn, &public)?;
        if let Some(session) = &session {
            session_keys::register(txn, session, public.info.id, engine.options.max_session_keys)?;
        }
        extension::put_new(txn, &public, new.options)?;
        put(txn, None, &public, secret)?;
        Ok(None)
    })?;
    match replayed {
        Some(created) => replay(created, new, public.info.algorithm, Some(public.info.check_value)),
        None => Ok(public.info),
    }
}

/// Checks that the user does not have the same key pair already. Session keys may be duplicates.
pub(crate) fn check_pair_is_new(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
) -> Result<(), Denial> {
    let (Some(spki), None) = (key.info.spki_sha256, key.session) else { return Ok(()) };
    let tag = spki_tag(txn.keys(), &scope(key.info.owner, key.session), &spki);
    match txn.find(&tag, |key: &PublicKeyPart| key.info.spki_sha256 == Some(spki))? {
        None => Ok(()),
        Some(existing) => {
            Err(Denial::new(RefusalCode::AlreadyExists, describe_duplicate(&existing.content.info)))
        }
    }
}

/// Describes an existing key with the same key pair, and how to refer to it.
fn describe_duplicate(key: &KeyInfo) -> String {
    match key.retired_until {
        None => format!("the user already has this key, with the label {}", key.label),
        // A rotated key can't be selected by label, because the label has moved to its successor.
        Some(_) => format!("the user already has this key: it was rotated, and is id:{}", key.id),
    }
}

/// Checks that a new key has enough approvers, and records its owner as one of them.
pub(crate) fn check_quorum(txn: &mut Transaction<'_>, key: &PublicKeyPart) -> Result<(), Denial> {
    reachability::check_key(txn, key, None)?;
    reachability::add_member(txn, &key.info, key.info.owner)
}

/// Creates both records of a new key.
pub(crate) fn build_records(
    new: &NewKey<'_>,
    material: &Material,
    now: Now,
) -> Result<(PublicKeyPart, SecretKeyPart), Denial> {
    let spki = material.spki()?;
    let mut id = [0; 16];
    rand::fill(&mut id)?;
    let info = KeyInfo {
        id: KeyId(id),
        owner: new.permission.actor()?,
        label: new.template.label.clone(),
        algorithm: material.algorithm(),
        attributes: new.attributes,
        spki_sha256: spki.as_deref().map(spki_sha256),
        check_value: material.check_value()?,
        quorum_management: new.template.quorum_management,
        quorum_usage: new.template.quorum_usage,
        wrap_template: new.template.wrap_template,
        unwrap_template: new.template.unwrap_template,
        predecessor: None,
        retired_until: None,
        created_at: now.wall,
    };
    let session = new.session()?.map(|session| session.id);
    let spki = spki.unwrap_or_default();
    let created_by = new.created_by;
    let shares = Vec::new();
    Ok((
        PublicKeyPart { info, spki, created_by, shares, session },
        SecretKeyPart {
            secret: extension::tag_secret(material.to_stored()?, &new.options.restrictions),
        },
    ))
}

/// In the transaction, writes both records of a key with all their tags. `expect` is the version
/// that was read, or `None` for a new key.
pub(crate) fn put(
    txn: &mut Transaction<'_>,
    expect: Option<Revision>,
    public: &PublicKeyPart,
    secret: &SecretKeyPart,
) -> Result<(), Denial> {
    let PublicKeyPart { info, created_by, session, .. } = public;
    let scope = scope(info.owner, *session);
    // Tags are unique, so only the first of a session's equal keys is found by its public key.
    let mut spki = info.spki_sha256;
    if let (Some(hash), Some(_)) = (spki, session) {
        let tag = spki_tag(txn.keys(), &scope, &hash);
        let holder = txn.find(&tag, |key: &PublicKeyPart| key.info.spki_sha256 == spki)?;
        spki.take_if(|_| holder.is_some_and(|holder| holder.content.info.id != info.id));
    }
    let keys = txn.keys();
    let mut index = vec![request_tag(keys, info.owner, *created_by)];
    // A rotated key's label belongs to its successor.
    index.extend(info.retired_until.is_none().then(|| label_tag(keys, &scope, &info.label)));
    index.extend(spki.iter().map(|spki| spki_tag(keys, &scope, spki)));
    // Session keys are not in the owner's list of keys, but they are counted.
    let group = match session {
        None => TagKind::KeyOwner,
        Some(_) => TagKind::SessionKeyOwner,
    };
    let group = Some(keys.group_tag(group, &info.owner.0));
    let record = key_record(info.id);
    txn.put(record, expect, public, index, group)?;
    txn.put(record, expect, secret, Vec::new(), None)
}

/// Returns the scope in which labels and public keys are unique: the owner, or the session.
pub(crate) fn scope(owner: UserId, session: Option<[u8; 16]>) -> [u8; 16] {
    session.unwrap_or(owner.0)
}

impl NewKey<'_> {
    /// The session that owns the key; `None` for a persistent key.
    fn session(&self) -> Result<Option<Session>, Denial> {
        if self.attributes.has(Attribute::Token) {
            return Ok(None);
        }
        self.permission.login_session().map(Some).ok_or_else(Denial::not_logged_in)
    }
}

/// Answers a retried request with the key that it created, or refuses if the parameters differ.
/// Imported keys are compared by check value.
fn replay(
    created: PlainRecord<PublicKeyPart>,
    new: &NewKey<'_>,
    algorithm: KeyAlgorithm,
    imported_check_value: Option<[u8; 3]>,
) -> Result<KeyInfo, Denial> {
    let info = created.content.info;
    let template = KeyTemplate {
        label: info.label.clone(),
        attributes: new.template.attributes,
        quorum_management: info.quorum_management,
        quorum_usage: info.quorum_usage,
        wrap_template: info.wrap_template,
        unwrap_template: info.unwrap_template,
        // Shares may have changed since.
        share_with: new.template.share_with.clone(),
    };
    let is_same = (info.attributes, info.algorithm, &template)
        == (new.attributes, algorithm, new.template)
        && (info.is_generated()
            || imported_check_value.is_none_or(|value| value == info.check_value));
    if is_same {
        Ok(info)
    } else {
        Err(Denial::new(
            RefusalCode::AlreadyExists,
            "this idempotency key was used to create another key",
        ))
    }
}

/// Returns the key that an earlier attempt of this request created. That attempt consumed the
/// approvals, so they can't be checked again.
pub(crate) fn find_created_with_approvals(
    engine: &Engine,
    permission: &Permission,
    created_by: IdempotencyKey,
    template: &KeyTemplate,
) -> Result<Option<KeyInfo>, Denial> {
    let owner = permission.actor()?;
    let created = engine.transact(|txn| find_created(txn, owner, created_by))?;
    let properties = |info: &KeyInfo| {
        (
            info.label.clone(),
            info.quorum_management,
            info.quorum_usage,
            info.wrap_template,
            info.unwrap_template,
        )
    };
    let requested = (
        template.label.clone(),
        template.quorum_management,
        template.quorum_usage,
        template.wrap_template,
        template.unwrap_template,
    );
    Ok(created.map(|created| created.content.info).filter(|info| properties(info) == requested))
}

fn check_label_and_limits(
    txn: &mut Transaction<'_>,
    engine: &Engine,
    new: &NewKey<'_>,
) -> Result<(), Denial> {
    let owner = new.permission.actor()?;
    let session = new.session()?.map(|session| session.id);
    check_label_in(txn, &scope(owner, session), &new.template.label)?;
    check_limits(txn, engine, owner)
}

/// Checks that a key with this template could be stored.
pub(crate) fn check_can_store(
    engine: &Engine,
    permission: &Permission,
    template: &KeyTemplate,
) -> Result<(), Denial> {
    let owner = permission.actor()?;
    let session = permission.session_id().filter(|_| !template.attributes.has(Attribute::Token));
    engine.transact(|txn| {
        check_label_in(txn, &scope(owner, session), &template.label)?;
        check_limits(txn, engine, owner)
    })
}

/// Checks that the owner may have one more key. Session keys count, too.
pub(crate) fn check_limits(
    txn: &mut Transaction<'_>,
    engine: &Engine,
    owner: UserId,
) -> Result<(), Denial> {
    if txn.count::<PublicKeyPart>(None)? >= engine.options.max_keys {
        return Err(Denial::new(
            RefusalCode::LimitReached,
            "the cluster has reached its key limit",
        ));
    }
    let mut count = 0;
    for kind in [TagKind::KeyOwner, TagKind::SessionKeyOwner] {
        let group = txn.keys().group_tag(kind, &owner.0);
        count += txn.count::<PublicKeyPart>(Some(&group))?;
    }
    if count >= engine.options.max_user_keys {
        return Err(Denial::new(
            RefusalCode::LimitReached,
            "the user has reached the per-user key limit",
        ));
    }
    Ok(())
}

/// Finds a key that the user owns or that is shared with the user. Only the owner can select a key
/// by label.
pub(crate) fn find(
    txn: &mut Transaction<'_>,
    permission: &Permission,
    selector: &KeySelector,
) -> Result<PlainRecord<PublicKeyPart>, Denial> {
    let user = permission.actor()?;
    let found = match selector {
        KeySelector::Id(id) => txn.load::<PublicKeyPart>(key_record(*id))?,
        KeySelector::Label(label) => find_tagged(
            txn,
            permission,
            |keys, scope| label_tag(keys, scope, label),
            |info| info.label == *label,
        )?,
        KeySelector::SpkiSha256(spki) => {
            let is_match = |info: &KeyInfo| info.spki_sha256 == Some(*spki);
            let owned =
                find_tagged(txn, permission, |keys, scope| spki_tag(keys, scope, spki), is_match)?;
            match owned {
                Some(owned) => Some(owned),
                None => match find_shared_pair(txn, user, spki)? {
                    Some(shared) => key_index::load(txn, shared)?,
                    None => None,
                },
            }
        }
    };
    let Some(key) = found else { return Err(Denial::no_key("the user has no such key")) };
    let PublicKeyPart { info, shares, session, .. } = &key.content;
    if info.owner != user && !shares.contains(&user) {
        return Err(Denial::no_key(format!("the key belongs to user {}", info.owner)));
    }
    if session.is_some_and(|session| permission.session_id() != Some(session)) {
        return Err(Denial::no_key("the key belongs to another session"));
    }
    Ok(key)
}

/// Finds a key by a tag, first among the session's keys, then among the user's.
fn find_tagged(
    txn: &mut Transaction<'_>,
    permission: &Permission,
    tag: impl Fn(&SealingKeys, &[u8; 16]) -> IndexTag,
    is_match: impl Fn(&KeyInfo) -> bool,
) -> Result<Option<PlainRecord<PublicKeyPart>>, Denial> {
    for scope in permission.session_id().into_iter().chain([permission.actor()?.0]) {
        let tag = tag(txn.keys(), &scope);
        let found = txn.find(&tag, |key: &PublicKeyPart| is_match(&key.info))?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Finds a key that the user owns. Refuses shared ones, which only their owner manages.
pub(crate) fn find_own(
    txn: &mut Transaction<'_>,
    permission: &Permission,
    selector: &KeySelector,
) -> Result<PlainRecord<PublicKeyPart>, Denial> {
    let key = find(txn, permission, selector)?;
    if key.content.info.owner == permission.actor()? {
        return Ok(key);
    }
    let detail = "the key is shared with this user, who may only use it; its owner manages it";
    Err(Denial::new(RefusalCode::PermissionDenied, detail))
}

/// Checks that a key may have this label.
pub(crate) fn check_label(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
    label: &KeyLabel,
) -> Result<(), Denial> {
    check_label_in(txn, &scope(key.info.owner, key.session), label)
}

fn check_label_in(
    txn: &mut Transaction<'_>,
    scope: &[u8; 16],
    label: &KeyLabel,
) -> Result<(), Denial> {
    let tag = label_tag(txn.keys(), scope, label);
    if txn.is_taken(PublicKeyPart::KIND, &tag)? {
        return Err(Denial::new(RefusalCode::AlreadyExists, "the user has a key with this label"));
    }
    Ok(())
}

pub(crate) fn find_created(
    txn: &mut Transaction<'_>,
    owner: UserId,
    request: IdempotencyKey,
) -> Result<Option<PlainRecord<PublicKeyPart>>, Denial> {
    let tag = request_tag(txn.keys(), owner, request);
    txn.find(&tag, |key: &PublicKeyPart| key.info.owner == owner && key.created_by == request)
}

pub(crate) fn label_tag(keys: &SealingKeys, scope: &[u8; 16], label: &KeyLabel) -> IndexTag {
    keys.index_tag(TagKind::KeyLabel, scope, label.as_str().as_bytes())
}

fn spki_tag(keys: &SealingKeys, scope: &[u8; 16], spki: &SpkiSha256) -> IndexTag {
    keys.index_tag(TagKind::KeySpki, scope, &spki.0)
}

fn request_tag(keys: &SealingKeys, owner: UserId, request: IdempotencyKey) -> IndexTag {
    keys.index_tag(TagKind::KeyRequest, &owner.0, &request.0)
}
