//! Finds the keys in use whose types are no longer recommended.

use core::time::Duration;
use std::collections::HashSet;

use data_encoding::HEXLOWER;
use keycore_audit::Peer;
use keycore_store::GroupTag;
use keycore_wire::{
    Attribute, KeyAlgorithm, KeyId, KeyInfo, KeyState, MAX_OLD_KEYS, ObjectFilter, OldKey,
    OldKeyList, OldKeyRole, RefusalCode, TRUST_ANCHOR_USER, UnixMillis, UserId, UserName,
};
use serde::Deserialize;

use crate::crypto::public_key::{Curve, PublicKey, PublicKeyKind};
use crate::denial::Denial;
use crate::keys::versions::Version;
use crate::objects;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::read::PlainRecord;
use crate::store::records::{Content, PublicKeyPart, User};
use crate::store::seal::TagKind;

/// Number of records read per transaction.
const PAGE_SIZE: usize = 256;

/// Length of a 3,072-bit modulus in bytes. The whole `RSAPublicKey` of RSA-2048 has 270.
const RSA_3072_LEN: usize = 384;

/// The id of the object in which `hsm cert` records a CA (`docs/internals/store-format.md`).
const CA_RECORD_ID: &[u8] = b"crl:state";

/// Returns the old keys, if the client could also read the engine's files.
pub(crate) fn list(
    engine: &Engine,
    _permission: &Permission,
    peer: Option<Peer>,
    now: Now,
) -> Result<OldKeyList, Denial> {
    if !matches!(peer, Some(Peer::Local { uid, .. }) if uid == 0 || Some(uid) == engine.options.uid)
    {
        let detail = "only root and the engine's user on this machine can list the old keys";
        return Err(Denial::new(RefusalCode::PermissionDenied, detail));
    }
    let mut keys = identity_keys(engine);
    for (owner, key) in ca_keys(engine, now)? {
        let role = OldKeyRole::Ca { owner, label: key.label };
        keys.push(OldKey { role, algorithm: key.algorithm });
    }
    for_each::<User>(engine, None, |user| {
        let User { name, approval_key, second_factor, .. } = user.content;
        for (key, role) in [
            (approval_key, OldKeyRole::Approver(name.clone())),
            (second_factor, OldKeyRole::SecondFactor(name)),
        ] {
            let algorithm = key.and_then(|key| old_algorithm(&key.0));
            keys.extend(algorithm.map(|algorithm| OldKey { role, algorithm }));
        }
        Ok(())
    })?;
    let more = keys.len() > MAX_OLD_KEYS;
    keys.truncate(MAX_OLD_KEYS);
    Ok(OldKeyList { keys, more })
}

/// Warns while a private CA has an old key.
#[derive(Debug, Default)]
pub struct OldCaMonitor {
    /// The key that causes the warning.
    key: Option<KeyId>,
    /// The monotonic time of the next search.
    next_search: Duration,
}

impl OldCaMonitor {
    /// Old CAs come with an upgrade or a restore, and are rarely created later.
    const SEARCH_INTERVAL: Duration = Duration::from_hours(1);

    /// Sets or clears the warning. Between searches, this reads at most one key. If the store can't
    /// be read, the warning stays as it is.
    pub fn poll(&mut self, engine: &Engine, now: Now) {
        let is_retired = self.key.is_some_and(|key| matches!(can_sign(engine, key), Ok(false)));
        if now.mono < self.next_search && !is_retired {
            return;
        }
        let Ok(keys) = ca_keys(engine, now) else { return };
        self.key = keys.first().map(|(_, key)| key.id);
        self.next_search = now.mono + Self::SEARCH_INTERVAL;
        // Warnings need no login, so this one omits labels.
        let warning = "a private CA has a P-256 or RSA-2048 key, which is no longer recommended: \
                       `hsm-engine check` names it; see \"Replace a CA's key\" in \
                       docs/private-ca.md";
        engine.set_warning("old CA keys", self.key.map(|_| warning.to_owned()));
    }
}

/// The members of a CA's record that say which key it needs, and for how long.
#[derive(Deserialize)]
struct CaRecord {
    ca: CaHashes,
    #[serde(rename = "unrecorded_until")]
    expires_at: Option<UnixMillis>,
}

#[derive(Deserialize)]
struct CaHashes {
    /// The first 16 bytes of the SHA-256 of the public key, in hexadecimal.
    key: String,
}

fn identity_keys(engine: &Engine) -> Vec<OldKey> {
    let Some(identity) = engine.cluster_identity() else { return Vec::new() };
    let mut certificates = Vec::new();
    for (index, der) in identity.certificate_chain().iter().enumerate() {
        let role = if index == 0 { OldKeyRole::Cluster } else { OldKeyRole::ClusterIntermediate };
        certificates.push((role, der.as_slice()));
    }
    certificates.push((OldKeyRole::TrustAnchor, identity.trust_anchor()));
    if let Some(previous) = identity.previous() {
        certificates.push((OldKeyRole::PreviousTrustAnchor, previous.trust_anchor()));
    }
    let old_key = |(role, der)| {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let algorithm = old_algorithm(certificate.public_key().raw)?;
        algorithm.is_old_for_certificates().then_some(OldKey { role, algorithm })
    };
    certificates.into_iter().filter_map(old_key).collect()
}

/// Returns the old keys of unexpired CAs, with their owners. Reads only the keys of users who have
/// a CA, because a proxy's user may have a million.
fn ca_keys(engine: &Engine, now: Now) -> Result<Vec<(UserName, KeyInfo)>, Denial> {
    let anchors = anchor_keys(engine);
    let mut found = Vec::new();
    for_each::<User>(engine, None, |user| {
        let name = user.content.name;
        // These keys are replaced together with the trust anchor.
        if name.as_str() == TRUST_ANCHOR_USER {
            return Ok(());
        }
        let hashes = ca_key_hashes(engine, UserId(user.id.0), now)?;
        if hashes.is_empty() {
            return Ok(());
        }
        let group = engine.sealing_keys()?.group_tag(TagKind::KeyOwner, &user.id.0);
        for_each::<PublicKeyPart>(engine, Some(&group), |key| {
            let PublicKeyPart { info: key, spki, .. } = key.content;
            if found.len() <= MAX_OLD_KEYS
                && key.algorithm.is_old_for_certificates()
                && !anchors.contains(&spki)
                && let Some(hash) = key.spki_sha256
                && hashes.contains(&HEXLOWER.encode(&hash.0[..16]))
                && can_sign(engine, key.id)?
            {
                found.push((name.clone(), key));
            }
            Ok(())
        })
    })?;
    Ok(found)
}

/// Returns the public keys of the trust anchors, which have their own remedy, whoever owns them.
fn anchor_keys(engine: &Engine) -> Vec<Vec<u8>> {
    let current = engine.cluster_identity();
    let previous = current.as_ref().and_then(|identity| identity.previous());
    let mut keys = Vec::new();
    for identity in current.iter().chain(previous) {
        if let Ok((_, anchor)) = x509_parser::parse_x509_certificate(identity.trust_anchor()) {
            keys.push(anchor.public_key().raw.to_vec());
        }
    }
    keys
}

/// Returns the [hashes](CaHashes::key) of the keys of a user's unexpired CAs.
fn ca_key_hashes(engine: &Engine, owner: UserId, now: Now) -> Result<HashSet<String>, Denial> {
    let id = CA_RECORD_ID.to_vec().try_into().map_err(|_| Denial::internal("an id is too long"))?;
    let mut hashes = HashSet::new();
    for object in objects::all_of(engine, owner, ObjectFilter::WithId(id))? {
        if let Ok(record) = serde_json::from_slice::<CaRecord>(&object.content.value)
            && record.expires_at.is_none_or(|expiry| expiry >= now.wall)
        {
            hashes.insert(record.ca.key);
        }
    }
    Ok(hashes)
}

/// Whether a key exists and is meant to sign again. That includes a disabled root, whose
/// certificates are still trusted.
fn can_sign(engine: &Engine, key: KeyId) -> Result<bool, Denial> {
    let Some(version) = engine.transact(|txn| Version::load(txn, key))? else { return Ok(false) };
    Ok(version.info().attributes.has(Attribute::Sign)
        && version.info().retired_until.is_none()
        && !matches!(version.lifecycle.state, KeyState::PendingDeletion { .. }))
}

/// Returns the type of a public key if it is P-256, Ed25519, or RSA below 3,072 bits.
fn old_algorithm(spki: &[u8]) -> Option<KeyAlgorithm> {
    let key = PublicKey::from_spki(spki).ok()?;
    match key.kind {
        PublicKeyKind::Ec(Curve::P256) => Some(KeyAlgorithm::P256),
        PublicKeyKind::Ed25519 => Some(KeyAlgorithm::Ed25519),
        PublicKeyKind::Rsa if key.bits.len() < RSA_3072_LEN => Some(KeyAlgorithm::Rsa2048),
        _ => None,
    }
}

/// Visits records a page at a time, so that the store is never held for long.
fn for_each<T: Content>(
    engine: &Engine,
    group: Option<&GroupTag>,
    mut visit: impl FnMut(PlainRecord<T>) -> Result<(), Denial>,
) -> Result<(), Denial> {
    let mut after = None;
    loop {
        let page = engine.transact(|txn| txn.scan::<T>(group, after, PAGE_SIZE))?;
        let is_last = page.len() < PAGE_SIZE;
        after = page.last().map(|last| last.id);
        page.into_iter().try_for_each(&mut visit)?;
        if is_last {
            return Ok(());
        }
    }
}
