//! Key derivation, encapsulation, wrapping and unwrapping. Keys are always stored on workers.

use std::sync::Arc;

use keycore_sync::lock;
use keycore_wire::{
    Attribute, CIPHERTEXT_ATTRIBUTE, CreateKey, DeriveExtended, EncapsulateKey, Encapsulation,
    IdempotencyKey, KemRecipient, KeyAlgorithm, KeyDetails, KeyForm, KeyId, KeyInfo, KeyOptions,
    KeySource, KeyTemplate, MAX_WRAPPED, PlainKey, RefusalCode, Secret, UnwrapExtended,
    UnwrapFamily, WrapAlgorithm, WrapMechanism, WrappedKey,
};

use super::Context;
use super::crypto::with_predecessor_hint;
use super::record::AuditData;
use crate::approval::key::KeyApproval;
use crate::crypto::material::{Material, SecretKey};
use crate::crypto::{mechanism, ml_kem};
use crate::denial::Denial;
use crate::keys::{self, NewKey, details, unwrap_family};
use crate::policy::key_cache::LoadedKey;
use crate::policy::{Permission, restrictions, wrapping};

/// Minimum length of a derived key, in bytes: 112 bits (SP 800-131A). An attacker could guess a
/// shorter one, and then, byte by byte, a longer one that begins with it.
const MIN_DERIVED_LEN: usize = 14;

/// Creates a key from any source, with its metadata.
pub(super) fn create(
    context: &Context<'_>,
    permission: &Permission,
    CreateKey { source, options }: &CreateKey<'_>,
) -> Result<KeyDetails, Denial> {
    let &Context { engine, now, .. } = context;
    keys::extension::check_limits(&keys::extension::from_options(options))?;
    let info = match source {
        KeySource::Generate(request) => keys::generate(engine, permission, request, options, now),
        KeySource::Import(request) => keys::import(engine, permission, request, options, now),
        KeySource::Derive(request) => derive(context, permission, &request.into(), options),
        KeySource::DeriveExtended(request) => derive(context, permission, request, options),
        KeySource::Encapsulate(request) => encapsulate(context, permission, request, options),
        KeySource::Unwrap(request) => unwrap(context, permission, &request.into(), options),
        KeySource::UnwrapExtended(request) => unwrap(context, permission, request, options),
        KeySource::UnwrapPadded(request) if request.mechanism == WrapMechanism::AesKw => {
            let request = UnwrapExtended { mechanism: WrapAlgorithm::AES_PADDED, ..request.into() };
            unwrap(context, permission, &request, options)
        }
        _ => Err(Denial::malformed("only aes-kw is used with PKCS#5 padding")),
    }?;
    details::get(engine, permission, info.id)
}

/// Derives a key and stores it.
pub(super) fn derive(
    context: &Context<'_>,
    permission: &Permission,
    request: &DeriveExtended<'_>,
    options: &KeyOptions,
) -> Result<KeyInfo, Denial> {
    let length = derived_len(request.algorithm)?;
    let base = context.load_key(permission, request.key, request.mechanism.usage())?;
    let attributes =
        wrapping::attributes_of_derived(&base.info, request.algorithm, &request.template)?;
    context.check_can_store(permission, &request.template)?;
    let approval = match KeyApproval::find(context.query, &base.info) {
        Ok(approval) => approval,
        Err(denial) => {
            return find_earlier_result(
                context,
                permission,
                request.idempotency_key,
                &request.template,
                denial,
            );
        }
    };
    let bytes =
        mechanism::derive(base.material(permission, &approval)?, request.mechanism, length)?;
    let material = Material::Secret(SecretKey::new(request.algorithm, Secret::from(bytes))?);
    let new = NewKey {
        permission,
        created_by: request.idempotency_key,
        attributes,
        template: &request.template,
        options,
        approval: Some((&approval, context.query)),
        unwrapped_by: None,
    };
    keys::store_new(context.engine, &new, material, context.now)
}

/// Encapsulates a new secret, and stores it as a derived key with its ciphertext.
fn encapsulate(
    context: &Context<'_>,
    permission: &Permission,
    request: &EncapsulateKey<'_>,
    options: &KeyOptions,
) -> Result<KeyInfo, Denial> {
    let &Context { engine, now, .. } = context;
    let EncapsulateKey { idempotency_key, recipient, algorithm, ref template } = *request;
    let length = derived_len(algorithm)?;
    let attributes = wrapping::attributes_of_shared_secret(algorithm, template)?;
    let Encapsulation { ciphertext, secret } = context
        .encapsulate(permission, recipient, &mut AuditData::default())?
        .ok_or_else(on_event_loop)?;
    let bytes = mechanism::leftmost(secret.expose(), length)?;
    let material = Material::Secret(SecretKey::new(algorithm, Secret::from(bytes))?);
    let mut options = options.clone();
    options.public.set(CIPHERTEXT_ATTRIBUTE, &ciphertext);
    let new = NewKey {
        permission,
        created_by: idempotency_key,
        attributes,
        template,
        options: &options,
        approval: None,
        unwrapped_by: None,
    };
    match keys::store_new(engine, &new, material, now) {
        // A retry has another random secret, so it does not count as the same request.
        Err(denial) if denial.refusal.code == RefusalCode::AlreadyExists => {
            keys::find_created_with_approvals(engine, permission, idempotency_key, template)?
                .filter(|earlier| {
                    (earlier.algorithm, earlier.attributes) == (algorithm, attributes)
                })
                .ok_or(denial)
        }
        stored => stored,
    }
}

/// Returns the length of a derived key in bytes, if the key may have this algorithm.
fn derived_len(algorithm: KeyAlgorithm) -> Result<usize, Denial> {
    algorithm.secret_len().filter(|length| *length >= MIN_DERIVED_LEN).ok_or_else(|| {
        let detail = format!(
            "a derived key is an AES key or a generic secret of {MIN_DERIVED_LEN} bytes or more"
        );
        Denial::new(RefusalCode::WrongInput, detail)
    })
}

/// Wraps `key` under the key `wrapping`.
pub(super) fn wrap(
    context: &Context<'_>,
    permission: &Permission,
    key: KeyId,
    wrapping: KeyId,
    algorithm: WrapAlgorithm<'_>,
    audit: &mut AuditData,
) -> Result<WrappedKey, Denial> {
    let wrapping_key = context.load_key(permission, wrapping, Attribute::Wrap)?;
    let key = context.load_key_to_wrap(permission, key, audit)?;
    wrapping::check_wrap(&wrapping_key.info, &key.info)?;
    restrictions::check_type(&wrapping_key.restrictions.wraps, key.info.algorithm)?;
    let is_protected = key.info.attributes.has(Attribute::Sensitive)
        || key.info.attributes.has(Attribute::WrapWithTrusted);
    let algorithm = match algorithm {
        // Only a temporary key of this size has room for the mark that keeps it from being
        // unwrapped. The recipient can infer the size.
        WrapAlgorithm::RsaAes { oaep, aes_len: 16 | 24 } if is_protected => {
            WrapAlgorithm::RsaAes { oaep, aes_len: 32 }
        }
        other => other,
    };
    let query = context.query;
    let approval =
        KeyApproval::find(query, &wrapping_key.info)?.and(KeyApproval::find(query, &key.info)?);
    let plain = key.material(permission, &approval)?.to_stored()?;
    let nonce = || lock(&context.engine.nonces).next(wrapping);
    let material = wrapping_key.material(permission, &approval)?;
    let bytes = mechanism::wrap(material, algorithm, plain.expose(), nonce)?;
    context.engine.transact(|txn| {
        if let Some(family) = UnwrapFamily::of(algorithm) {
            unwrap_family::fix(txn, wrapping, family)?;
        }
        approval.consume(txn, query)
    })?;
    Ok(WrappedKey { bytes })
}

/// Unwraps a key and stores it.
pub(super) fn unwrap(
    context: &Context<'_>,
    permission: &Permission,
    request: &UnwrapExtended<'_>,
    options: &KeyOptions,
) -> Result<KeyInfo, Denial> {
    if request.wrapped.len() > MAX_WRAPPED {
        return Err(Denial::malformed(format!("a wrapped key has at most {MAX_WRAPPED} bytes")));
    }
    let unwrapping = context.load_key(permission, request.unwrapping, Attribute::Unwrap)?;
    // This is checked before anything is decrypted. The other attributes are checked once the key's
    // algorithm is known.
    wrapping::check_purpose(request.template.attributes)?;
    context.check_can_store(permission, &request.template)?;
    let approval = match KeyApproval::find(context.query, &unwrapping.info) {
        Ok(approval) => approval,
        Err(denial) => {
            return find_earlier_result(
                context,
                permission,
                request.idempotency_key,
                &request.template,
                denial,
            );
        }
    };
    let material = unwrapping.material(permission, &approval)?;
    let plain = mechanism::unwrap(material, request.mechanism, request.wrapped)
        .map_err(|denial| with_predecessor_hint(denial, &unwrapping))?;
    let plain = match request.form {
        KeyForm::Pkcs8 => PlainKey::Pkcs8(plain),
        KeyForm::Aes => PlainKey::Aes(plain),
        KeyForm::GenericSecret => PlainKey::GenericSecret(plain),
    };
    // The refusal does not say what is wrong with the decrypted key, because that would reveal
    // something about its content.
    let material = Material::import(&plain).map_err(|denial| {
        Denial::new(RefusalCode::DecryptionFailed, "it does not decrypt under this key")
            .because(denial.refusal.detail)
    })?;
    restrictions::check_type(&unwrapping.restrictions.unwraps, material.algorithm())?;
    wrapping::check_options_of_unwrapped(&unwrapping, material.algorithm(), &options.usage)?;
    let new = NewKey {
        permission,
        created_by: request.idempotency_key,
        attributes: wrapping::attributes_of_unwrapped(
            &unwrapping.info,
            material.algorithm(),
            &request.template,
            context.engine.options.rsa_purposes(),
        )?,
        template: &request.template,
        options,
        approval: Some((&approval, context.query)),
        unwrapped_by: UnwrapFamily::of(request.mechanism)
            .map(|family| (request.unwrapping, family)),
    };
    keys::store_new(context.engine, &new, material, context.now)
}

/// Returns the key that an earlier attempt of this request created, if the retry is refused only
/// because that attempt consumed the approvals.
fn find_earlier_result(
    context: &Context<'_>,
    permission: &Permission,
    created_by: IdempotencyKey,
    template: &KeyTemplate,
    denial: Denial,
) -> Result<KeyInfo, Denial> {
    if denial.refusal.code != RefusalCode::QuorumRequired {
        return Err(denial);
    }
    keys::find_created_with_approvals(context.engine, permission, created_by, template)?
        .ok_or(denial)
}

impl Context<'_> {
    /// Generates a shared secret for the recipient. Returns `None` if a worker has to load its key.
    pub(super) fn encapsulate(
        &self,
        permission: &Permission,
        recipient: KemRecipient<'_>,
        audit: &mut AuditData,
    ) -> Result<Option<Encapsulation>, Denial> {
        self.engine.self_tests.check_rng_health()?;
        let id = match recipient {
            KemRecipient::Key(id) => id,
            KemRecipient::PublicKey(spki) => return ml_kem::encapsulate(spki).map(Some),
        };
        let Some(key) = self.key_with_usage(permission, id, Attribute::Encrypt, audit)? else {
            return Ok(None);
        };
        if !key.info.algorithm.is_ml_kem() {
            let detail = format!("a key of type {} does not encapsulate", key.info.algorithm);
            return Err(Denial::new(RefusalCode::MechanismNotOffered, detail));
        }
        // This also checks that a session key is used by its own session.
        key.material(permission, &KeyApproval::find(self.query, &key.info)?)?;
        ml_kem::encapsulate(&key.spki).map(Some)
    }

    /// In a dry run, checks that a key with this template could be stored. Otherwise the check is
    /// made when the key is stored, because an earlier attempt of the request may already have
    /// created a key with this label.
    fn check_can_store(
        &self,
        permission: &Permission,
        template: &KeyTemplate,
    ) -> Result<(), Denial> {
        if self.query.is_dry_run {
            keys::check_can_store(self.engine, permission, template)
        } else {
            Ok(())
        }
    }

    /// Returns the key, if it is extractable and the user's own.
    pub(super) fn load_key_to_wrap(
        &self,
        permission: &Permission,
        id: KeyId,
        audit: &mut AuditData,
    ) -> Result<Arc<LoadedKey>, Denial> {
        let key = self.load_key(permission, id, Attribute::Extractable)?;
        audit.record_key(&key.info);
        if key.info.owner != permission.actor()? {
            return Err(Denial::new(
                RefusalCode::PermissionDenied,
                "only a key's owner can wrap it",
            ));
        }
        Ok(key)
    }

    /// Returns the key, if it has `attribute`.
    fn load_key(
        &self,
        permission: &Permission,
        id: KeyId,
        attribute: Attribute,
    ) -> Result<Arc<LoadedKey>, Denial> {
        self.key_with_usage(permission, id, attribute, &mut AuditData::default())?
            .ok_or_else(on_event_loop)
    }
}

fn on_event_loop() -> Denial {
    Denial::internal("a key operation ran on the event loop")
}
