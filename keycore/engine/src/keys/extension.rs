//! The stored metadata and restrictions of keys.

use keycore_wire::{
    Attributes, GivenNames, KeyId, KeyInfo, KeyOptions, KeyRestrictions, MAX_OBJECT,
    MAX_OBJECT_ATTRIBUTES, ObjectAttribute, RefusalCode, Secret, UserId,
};

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::keys::given_names;
use crate::store::key_index::key_record;
use crate::store::records::{KeyExtension, PublicKeyPart};
use crate::store::transaction::Transaction;

/// Precedes the stored secret of a restricted key. Engines that predate restrictions can't load
/// such a key, so they never use it without them.
const RESTRICTED_TAG: &[u8] = b"restricted:";

/// Maximum length of a mechanism's name, in bytes.
const MAX_NAME_LEN: usize = 48;

/// Returns the extension of a key, which is empty for most keys.
pub(crate) fn load(txn: &mut Transaction<'_>, key: KeyId) -> Result<KeyExtension, Denial> {
    Ok(txn.load::<KeyExtension>(key_record(key))?.map(|found| found.content).unwrap_or_default())
}

/// In the transaction, replaces the extension of a key, and indexes the public key's names.
pub(crate) fn put(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
    extension: &KeyExtension,
) -> Result<(), Denial> {
    check_limits(extension)?;
    let id = key.info.id;
    if load(txn, id)?.public.names != extension.public.names {
        given_names::index(txn, public_scope(key.info.owner), id, &extension.public.names)?;
    }
    txn.put_unless_default(key_record(id), extension)
}

/// In the transaction, writes the names and the extension of a new key.
pub(crate) fn put_new(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
    options: &KeyOptions,
) -> Result<(), Denial> {
    if options.private.names != GivenNames::default() {
        given_names::put(txn, key, &options.private.names)?;
    }
    put(txn, key, &from_options(options))
}

/// Returns the extension of a new key.
pub(crate) fn from_options(options: &KeyOptions) -> KeyExtension {
    KeyExtension {
        attributes: options.private.attributes.clone(),
        public: options.public.clone(),
        restrictions: options.restrictions.clone(),
        usage: options.usage.clone(),
    }
}

/// In the transaction, copies the extension of a rotated key to its successor. The public key's
/// names move, as those of the private key do.
pub(crate) fn inherit(
    txn: &mut Transaction<'_>,
    old: &PublicKeyPart,
    new: &PublicKeyPart,
) -> Result<(), Denial> {
    let mut extension = load(txn, old.info.id)?;
    put(txn, new, &extension)?;
    extension.public.names = GivenNames::default();
    put(txn, old, &extension)
}

/// Returns the scope of the name index in which a user's public keys are found.
pub(crate) fn public_scope(owner: UserId) -> [u8; 16] {
    let hash = sha256(&[b"public keys of ", &owner.0[..]].concat());
    core::array::from_fn(|index| hash[index])
}

/// Checks that a new key is the one that the client expects, and that its usage options apply.
pub(crate) fn check_new(options: &KeyOptions, key: &KeyInfo) -> Result<(), Denial> {
    if let Some(detail) = options.expected.mismatch(key) {
        return Err(Denial::new(RefusalCode::InvalidKey, detail));
    }
    match options.usage.iter().find(|option| !option.supports_key(key.algorithm, key.attributes)) {
        None => Ok(()),
        Some(option) => {
            let usages = key.attributes.and(Attributes::USAGES);
            let detail =
                format!("a key of type {} with {usages} can't have {option}", key.algorithm);
            Err(Denial::new(RefusalCode::InvalidAttributes, detail))
        }
    }
}

/// Returns the stored form of a key's secret.
pub(crate) fn tag_secret(secret: Secret, restrictions: &KeyRestrictions) -> Secret {
    if restrictions.is_empty() {
        secret
    } else {
        Secret::new([RESTRICTED_TAG, secret.expose()].concat())
    }
}

/// Reverses [`tag_secret`]. The tag may be missing: an engine of an earlier release omits it from a
/// successor if the old key gets its unwrap family during the rotation.
pub(crate) fn untag_secret(stored: Secret, restrictions: &KeyRestrictions) -> Secret {
    match stored.expose().strip_prefix(RESTRICTED_TAG) {
        Some(secret) if !restrictions.is_empty() => Secret::new(secret.to_vec()),
        _ => stored,
    }
}

/// Checks the size of the attributes, and the names of the mechanisms.
pub(crate) fn check_limits(extension: &KeyExtension) -> Result<(), Denial> {
    let fits = |attributes: &[ObjectAttribute]| {
        attributes.len() <= MAX_OBJECT_ATTRIBUTES
            && attributes.iter().map(|attribute| attribute.value.len()).sum::<usize>() <= MAX_OBJECT
    };
    if !fits(&extension.attributes) || !fits(&extension.public.attributes) {
        let detail = format!(
            "a key has at most {MAX_OBJECT_ATTRIBUTES} application attributes, of {MAX_OBJECT} \
             bytes in all"
        );
        return Err(Denial::new(RefusalCode::LimitReached, detail));
    }
    let is_valid = |name: &String| {
        (1..=MAX_NAME_LEN).contains(&name.len())
            && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    if !extension.restrictions.mechanisms.iter().all(is_valid) {
        return Err(Denial::malformed(format!(
            "a mechanism's name has 1 to {MAX_NAME_LEN} lower-case letters, digits or hyphens"
        )));
    }
    Ok(())
}
