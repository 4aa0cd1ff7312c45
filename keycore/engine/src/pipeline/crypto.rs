//! Signs, verifies, encrypts and decrypts data with keys that may be used for it.

use std::sync::Arc;

use keycore_sync::lock;
use keycore_wire::{
    Attribute, CipherMechanism, DataKey, Decrypt, DecryptOaep, Digest, DigestValue, Done, Encrypt,
    GenerateDataKey, KeyId, KeySelector, MAX_CRYPTO_INPUT, MAX_DATA_KEY, MAX_RANDOM, Plaintext,
    Random, RandomBytes, ReEncrypt, Refusal, RefusalCode, Reply, Secret, SignData, Signature,
    Signer, VerifyData,
};

use super::record::AuditData;
use super::signing::MAX_INLINE_MESSAGE;
use super::{Context, Executor, OperationOutcome};
use crate::approval::key::KeyApproval;
use crate::crypto::material::Material;
use crate::crypto::mechanism::{self, PublicKey};
use crate::denial::Denial;
use crate::policy::key_cache::LoadedKey;
use crate::policy::{Permission, attributes};
use crate::session::SessionChange;
use crate::session::job::Cost;
use crate::state::Engine;

/// Maximum number of bytes by which a ciphertext exceeds its plaintext: a block or a tag.
const MAX_EXPANSION: usize = 16;

/// Signs with any mechanism.
pub(super) fn sign(
    context: &Context<'_>,
    permission: &Permission,
    request: &SignData<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    check_length(request.data, MAX_CRYPTO_INPUT)?;
    let Some(key) = context.key_with_usage(permission, request.key, Attribute::Sign, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    if let Some(device) = key.device() {
        let input = (request.mechanism, request.prehashed, request.data);
        return context.sign_in_device(permission, &key, device, input, audit);
    }
    let must_defer = if key.is_pair() {
        context.must_defer(&key, key.is_slow(), request.data)
    } else {
        context.must_defer_cipher(&key, request.data)
    };
    if must_defer {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    if context.query.is_dry_run {
        mechanism::check_sign(key.info.algorithm, request.mechanism)?;
    }
    let bytes = context.with_material(permission, &key, |material| {
        mechanism::sign(material, request.mechanism, request.prehashed, request.data)
    })?;
    Ok(replied(Reply::Signature(Signature { bytes })))
}

/// Verifies a signature with a key of the engine, or with a public key from the request.
pub(super) fn verify(
    context: &Context<'_>,
    permission: &Permission,
    request: &VerifyData<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let VerifyData { mechanism, prehashed, data, signature, .. } = *request;
    check_length(data, MAX_CRYPTO_INPUT)?;
    check_length(signature, MAX_CRYPTO_INPUT)?;
    let key = match request.signer {
        Signer::Key(id) => {
            let Some(key) = context.key_with_usage(permission, id, Attribute::Verify, audit)?
            else {
                return Ok(OperationOutcome::Deferred(Cost::Lookup));
            };
            Some(key)
        }
        Signer::PublicKey(_) => None,
    };
    let must_defer = match &key {
        Some(key) if !key.is_pair() => context.must_defer_cipher(key, data),
        // Verifying with a public key takes as long as signing with P-256, or longer.
        _ => context.must_defer_public(true, data),
    };
    if must_defer {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    match (&key, request.signer) {
        (Some(key), _) => context.with_material(permission, key, |material| match material {
            Material::Secret(secret) => {
                mechanism::verify_mac(secret, mechanism, prehashed, data, signature)
            }
            Material::Private(_) | Material::Device(_) => {
                let public = PublicKey::from_spki(&key.spki)?;
                mechanism::verify(&public, mechanism, prehashed, data, signature)
            }
        }),
        (None, Signer::PublicKey(spki)) => {
            mechanism::verify(&PublicKey::from_spki(spki)?, mechanism, prehashed, data, signature)
        }
        (None, Signer::Key(_)) => Err(Denial::internal("a key was not loaded")),
    }
    .map_err(|denial| match &key {
        Some(key) => with_predecessor_hint(denial, key),
        None => denial,
    })?;
    Ok(replied(Reply::Done(Done)))
}

pub(super) fn encrypt(
    context: &Context<'_>,
    permission: &Permission,
    request: &Encrypt<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    check_length(request.data, MAX_CRYPTO_INPUT)?;
    let Some(key) = context.key_with_usage(permission, request.key, Attribute::Encrypt, audit)?
    else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    require_pkcs1(&key, request.mechanism)?;
    if context.must_defer_cipher(&key, request.data) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    if context.query.is_dry_run {
        mechanism::check_cipher(key.info.algorithm, request.mechanism)?;
    }
    let nonce = || lock(&context.engine.nonces).next(request.key);
    let encrypted = context.with_material(permission, &key, |material| {
        mechanism::encrypt(material, request.mechanism, request.iv, request.data, nonce)
    })?;
    Ok(replied(Reply::Ciphertext(encrypted)))
}

/// Decrypts with the key or, if there is a `subkey_info`, with its subkey.
pub(super) fn decrypt(
    context: &Context<'_>,
    permission: &Permission,
    request: &Decrypt<'_>,
    subkey_info: Option<&[u8]>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    check_length(request.data, MAX_CRYPTO_INPUT + MAX_EXPANSION)?;
    let Some(key) = context.key_with_usage(permission, request.key, Attribute::Decrypt, audit)?
    else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    require_pkcs1(&key, request.mechanism)?;
    if context.must_defer_cipher(&key, request.data) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    if context.query.is_dry_run {
        mechanism::check_cipher(key.info.algorithm, request.mechanism)?;
    }
    let bytes = context.with_material(permission, &key, |material| {
        mechanism::decrypt_request(material, request, subkey_info)
    });
    let bytes = bytes.map_err(|denial| with_predecessor_hint(denial, &key))?;
    Ok(replied(Reply::Plaintext(Plaintext { bytes })))
}

/// Decrypts with RSAES-OAEP and any hash functions.
pub(super) fn decrypt_oaep(
    context: &Context<'_>,
    permission: &Permission,
    &DecryptOaep { key, oaep, data }: &DecryptOaep<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    check_length(data, MAX_CRYPTO_INPUT)?;
    let Some(key) = context.key_with_usage(permission, key, Attribute::Decrypt, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    if context.must_defer(&key, true, data) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    if context.query.is_dry_run {
        let any_oaep = CipherMechanism::RsaOaep { hash: oaep.hash.with_same_len(), label: &[] };
        mechanism::check_cipher(key.info.algorithm, any_oaep)?;
    }
    let bytes = context
        .with_material(permission, &key, |material| mechanism::decrypt_oaep(material, oaep, data));
    let bytes = bytes.map_err(|denial| with_predecessor_hint(denial, &key))?;
    Ok(replied(Reply::Plaintext(Plaintext { bytes })))
}

/// Generates a data key and encrypts it.
pub(super) fn data_key(
    context: &Context<'_>,
    permission: &Permission,
    request: &GenerateDataKey<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let &GenerateDataKey { aad, length, with_plaintext, .. } = request;
    if !(1..=MAX_DATA_KEY).contains(&length) {
        return Err(Denial::malformed(format!("a data key has 1 to {MAX_DATA_KEY} bytes")));
    }
    let Some(key) = context.key_with_usage(permission, request.key, Attribute::Encrypt, audit)?
    else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    let gcm = CipherMechanism::AesGcm { aad };
    mechanism::check_cipher(key.info.algorithm, gcm)?;
    if context.must_defer(&key, false, aad) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    let plain = Secret::new(random(context.engine, Random { length })?.bytes);
    let nonce = || lock(&context.engine.nonces).next(request.key);
    let ciphertext = context.with_material(permission, &key, |material| {
        mechanism::encrypt(material, gcm, &[], plain.expose(), nonce)
    })?;
    Ok(replied(Reply::DataKey(DataKey { ciphertext, plaintext: with_plaintext.then_some(plain) })))
}

/// Decrypts with one key, and encrypts with another.
pub(super) fn re_encrypt(
    context: &Context<'_>,
    permission: &Permission,
    request: &ReEncrypt<'_>,
    subkey_info: Option<&[u8]>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let from = &request.from;
    let query = context.query;
    check_length(from.data, MAX_CRYPTO_INPUT + MAX_EXPANSION)?;
    let Some(old) = context.key_with_usage(permission, from.key, Attribute::Decrypt, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    // The record's subject is the first key, so a refusal has to say if it is about the second.
    let new = context.key_with_usage(
        permission,
        request.to,
        Attribute::Encrypt,
        &mut AuditData::default(),
    );
    let new = new.map_err(|denial| {
        let detail = format!("encrypting with id:{}: {}", request.to, denial.refusal);
        let reason = format!("{detail} {}", denial.reason).trim_end().to_owned();
        Denial::new(denial.refusal.code, detail).because(reason)
    })?;
    let Some(new) = new else { return Ok(OperationOutcome::Deferred(Cost::Lookup)) };
    for (key, cipher) in [(&old, from.mechanism), (&new, request.mechanism)] {
        require_pkcs1(key, cipher)?;
        mechanism::check_cipher(key.info.algorithm, cipher)?;
        if context.must_defer(key, key.is_slow(), from.data) {
            return Ok(OperationOutcome::Deferred(Cost::Signature));
        }
    }
    let approval = KeyApproval::find(query, &old.info)?.and(KeyApproval::find(query, &new.info)?);
    let plain = mechanism::decrypt_request(old.material(permission, &approval)?, from, subkey_info)
        .map_err(|denial| with_predecessor_hint(denial, &old))?;
    // Anything longer could not be decrypted again.
    check_length(plain.expose(), MAX_CRYPTO_INPUT)?;
    let nonce = || lock(&context.engine.nonces).next(request.to);
    let material = new.material(permission, &approval)?;
    let encrypted = mechanism::encrypt(material, request.mechanism, &[], plain.expose(), nonce)?;
    approval.consume_now(query)?;
    Ok(replied(Reply::Ciphertext(encrypted)))
}

/// Hashes data. This uses no key.
pub(super) fn digest(
    context: &Context<'_>,
    request: &Digest<'_>,
) -> Result<OperationOutcome, Denial> {
    check_length(request.data, MAX_CRYPTO_INPUT)?;
    if context.must_defer_public(false, request.data) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    let bytes = mechanism::digest(request.hash, request.data).as_ref().to_vec();
    Ok(replied(Reply::Digest(DigestValue { bytes })))
}

/// Returns random bytes, and checks the health of the generator that made them.
pub(super) fn random(engine: &Engine, request: Random) -> Result<RandomBytes, Denial> {
    if request.length == 0 || request.length > MAX_RANDOM {
        return Err(Denial::malformed(format!(
            "1 to {MAX_RANDOM} random bytes can be requested at once"
        )));
    }
    let mut bytes = vec![0; usize::from(request.length)];
    aws_lc_rs::rand::fill(&mut bytes)?;
    engine.self_tests.check_random(&bytes)?;
    Ok(RandomBytes { bytes })
}

impl Context<'_> {
    /// Returns the key, if it has the attribute `usage`. Returns `None` if a worker has to load it.
    pub(super) fn key_with_usage(
        &self,
        permission: &Permission,
        id: KeyId,
        usage: Attribute,
        audit: &mut AuditData,
    ) -> Result<Option<Arc<LoadedKey>>, Denial> {
        let cached = self.engine.cached_by_id(permission.actor()?, id);
        let Some(key) = self.get_or_load_key(cached, permission, &KeySelector::Id(id))? else {
            return Ok(None);
        };
        audit.key = Some(id);
        audit.label = Some(key.info.label.to_string());
        attributes::require(&key.info, usage)?;
        Ok(Some(key))
    }

    /// Whether an operation that uses no key's secret has to be left to a worker.
    pub(super) fn must_defer_public(&self, is_slow: bool, data: &[u8]) -> bool {
        matches!(self.executor, Executor::EventLoop(..))
            && (is_slow || data.len() > MAX_INLINE_MESSAGE)
    }
}

/// Adds a hint to a failed decryption or verification: if the key is the result of a rotation, the
/// data may belong to its predecessor. The hint depends only on the key, so it reveals nothing
/// about the data.
pub(super) fn with_predecessor_hint(denial: Denial, key: &LoadedKey) -> Denial {
    let code = denial.refusal.code;
    match key.info.predecessor {
        Some(old)
            if matches!(code, RefusalCode::DecryptionFailed | RefusalCode::WrongSignature) =>
        {
            let detail = format!(
                "{}; for data from before the rotation, use the old key id:{old}, if it still \
                 exists",
                denial.refusal.detail
            );
            Denial { refusal: Refusal::new(code, detail), ..denial }
        }
        _ => denial,
    }
}

/// Refuses RSAES-PKCS1-v1_5 with keys that lack the attribute `pkcs1-decrypt`.
fn require_pkcs1(key: &LoadedKey, mechanism: CipherMechanism<'_>) -> Result<(), Denial> {
    match mechanism {
        CipherMechanism::RsaPkcs1 => attributes::require(&key.info, Attribute::Pkcs1Decrypt),
        _ => Ok(()),
    }
}

pub(super) fn check_length(data: &[u8], max: usize) -> Result<(), Denial> {
    if data.len() <= max {
        Ok(())
    } else {
        Err(Denial::malformed(format!(
            "an input has at most {MAX_CRYPTO_INPUT} bytes; hash it or split it"
        )))
    }
}

pub(super) fn replied(reply: Reply) -> OperationOutcome {
    OperationOutcome::Replied(reply, SessionChange::Keep)
}
