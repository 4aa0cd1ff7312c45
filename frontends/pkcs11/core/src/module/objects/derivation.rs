//! `C_DeriveKey`, `C_EncapsulateKey` and `C_DecapsulateKey`. Their keys follow the same rules.

use cryptoki_sys::{
    CK_KEY_TYPE, CK_MECHANISM_TYPE, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CK_ULONG,
    CKA_DECAPSULATE, CKA_DERIVE, CKA_ENCAPSULATE, CKA_EXTRACTABLE, CKA_KEY_TYPE, CKA_SENSITIVE,
    CKA_VALUE_LEN, CKK_AES, CKK_GENERIC_SECRET, CKO_SECRET_KEY, CKR_DEVICE_ERROR,
    CKR_KEY_HANDLE_INVALID, CKR_KEY_TYPE_INCONSISTENT, CKR_TEMPLATE_INCONSISTENT,
    CKR_WRAPPED_KEY_LEN_RANGE,
};
use keycore_wire::{
    AgreeExtended, AgreeSecret, Attribute, AuditContext, CIPHERTEXT_ATTRIBUTE, DeriveAlgorithm,
    DeriveExtended, DeriveMechanism, Encapsulate, EncapsulateKey, ImportKey, KemRecipient,
    KeyAlgorithm, KeySource, ML_KEM_SECRET_LEN, PlainKey, Secret, SignAlgorithm, UsageOption,
};

use crate::config::key_policy::KeyOption;
use crate::fault::{Fault, Result};
use crate::mechanism::Mechanism;
use crate::mechanism::counter_kdf::CounterKdf;
use crate::module::Module;
use crate::module::objects::wrapping::engine_key;
use crate::objects::algorithm::secret_key_algorithm;
use crate::objects::key_request::KeyRequest;
use crate::objects::private_key::is_generic;
use crate::objects::public_key::ml_kem_algorithm;
use crate::objects::rules::{self, Call};
use crate::objects::{Key, Object};
use crate::template::Template;

impl Module {
    /// `C_DeriveKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_PARAM_INVALID`, `CKR_TEMPLATE_INCONSISTENT`.
    pub fn derive_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        base: CK_OBJECT_HANDLE,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        self.derive(session, mechanism.kind, mechanism.derivation()?, base, template)
    }

    /// `C_DeriveKey` with a counter KDF, whose inputs may be in any order.
    ///
    /// # Errors
    ///
    /// As for [`Module::derive_key`].
    pub fn derive_key_with_counter(
        &self,
        session: CK_SESSION_HANDLE,
        kdf: &CounterKdf,
        base: CK_OBJECT_HANDLE,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let inputs = kdf.encode(template.required_number(CKA_VALUE_LEN)?)?;
        self.derive(session, kdf.kind, inputs.algorithm(), base, template)
    }

    /// Returns the length of the ciphertext that [`Module::encapsulate_key`] would return.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_KEY_TYPE_INCONSISTENT`, `CKR_KEY_FUNCTION_NOT_PERMITTED`.
    pub fn encapsulation_len(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        public: CK_OBJECT_HANDLE,
    ) -> Result<usize> {
        self.encapsulation_key(session, mechanism, public).map(|(_, length)| length)
    }

    /// `C_EncapsulateKey`. Returns the ciphertext and the new key.
    ///
    /// # Errors
    ///
    /// As for [`Module::encapsulation_len`] and [`Module::derive_key`].
    pub fn encapsulate_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        public: CK_OBJECT_HANDLE,
        template: &Template,
    ) -> Result<(Vec<u8>, CK_OBJECT_HANDLE)> {
        let (public, _) = self.encapsulation_key(session, mechanism, public)?;
        let recipient = match &public {
            Object::PublicKey(key) => KemRecipient::Key(key.info.id),
            other => KemRecipient::PublicKey(other.spki()),
        };
        let key_type = derived_key_type(template)?;
        let algorithm = secret_algorithm(Some(ML_KEM_SECRET_LEN.into()), key_type, template)?;
        let mut ciphertext = Vec::new();
        let key = if template.flag(CKA_SENSITIVE)? == Some(false) {
            self.create_readable(session, (key_type, algorithm), template, |slot, length| {
                let request = Encapsulate { context: AuditContext::default(), recipient };
                let encapsulation = self.call(slot, &request)?;
                ciphertext = encapsulation.ciphertext;
                let secret = encapsulation.secret.expose().iter().take(length.into());
                Ok(Secret::new(secret.copied().collect()))
            })?
        } else {
            let request = KeyRequest::new(Call::Derive, CKO_SECRET_KEY, key_type, template)?;
            let key = self.create_key(session, &request, |idempotency_key, template| {
                let request = EncapsulateKey { idempotency_key, recipient, algorithm, template };
                Ok(KeySource::Encapsulate(request))
            })?;
            let stored = key.public.attribute(CIPHERTEXT_ATTRIBUTE);
            let missing = || Fault::new(CKR_DEVICE_ERROR, "the engine returned no ciphertext");
            ciphertext = stored.ok_or_else(missing)?.to_vec();
            key
        };
        Ok((ciphertext, self.add_key(session, key)?))
    }

    /// `C_DecapsulateKey`.
    ///
    /// # Errors
    ///
    /// `CKR_WRAPPED_KEY_LEN_RANGE`, and as for [`Module::encapsulate_key`].
    pub fn decapsulate_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        private: CK_OBJECT_HANDLE,
        ciphertext: &[u8],
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        mechanism.check_encapsulation()?;
        let kind = mechanism.kind;
        let private =
            self.key_for(session, private, CKA_DECAPSULATE, kind, CKR_KEY_HANDLE_INVALID)?;
        let private = engine_key(&private.object, kind, CKR_KEY_TYPE_INCONSISTENT)?;
        let expected = private.info.algorithm.ml_kem_ciphertext_len().unwrap_or_default();
        if ciphertext.len() != expected {
            let reason = format!("a ciphertext for this key has {expected} bytes");
            return Err(Fault::new(CKR_WRAPPED_KEY_LEN_RANGE, reason));
        }
        self.derive_from(session, DeriveAlgorithm::MlKem { ciphertext }, private, template)
    }

    /// Resolves an ML-KEM public key that may encapsulate, with the length of its ciphertexts.
    fn encapsulation_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        public: CK_OBJECT_HANDLE,
    ) -> Result<(Object, usize)> {
        mechanism.check_encapsulation()?;
        let kind = mechanism.kind;
        let public =
            self.key_for(session, public, CKA_ENCAPSULATE, kind, CKR_KEY_HANDLE_INVALID)?;
        let algorithm = ml_kem_algorithm(public.object.spki());
        match algorithm.and_then(KeyAlgorithm::ml_kem_ciphertext_len) {
            Some(length) => Ok((public.object, length)),
            None => Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, "this is not an ML-KEM public key")),
        }
    }

    fn derive(
        &self,
        session: CK_SESSION_HANDLE,
        kind: CK_MECHANISM_TYPE,
        mechanism: DeriveAlgorithm<'_>,
        base: CK_OBJECT_HANDLE,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let base = self.key_for(session, base, CKA_DERIVE, kind, CKR_KEY_HANDLE_INVALID)?;
        let base = engine_key(&base.object, kind, CKR_KEY_TYPE_INCONSISTENT)?;
        self.derive_from(session, mechanism, base, template)
    }

    fn derive_from(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: DeriveAlgorithm<'_>,
        base: &Key,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let key_type = derived_key_type(template)?;
        let algorithm = derived_algorithm(&mechanism, base, key_type, template)?;
        let mechanism = fit_to_keys(mechanism, base, algorithm)?;
        let key = base.info.id;
        let derived = if template.flag(CKA_SENSITIVE)? == Some(false) {
            check_readable(base)?;
            self.create_readable(session, (key_type, algorithm), template, |slot, length| {
                let agreed = match mechanism.basic() {
                    Some(mechanism) => self.call(slot, &AgreeSecret { key, mechanism, length })?,
                    None => self.call(slot, &AgreeExtended { key, mechanism, length })?,
                };
                Ok(agreed.bytes)
            })?
        } else {
            let request = KeyRequest::new(Call::Derive, CKO_SECRET_KEY, key_type, template)?;
            self.create_key(session, &request, |idempotency_key, template| {
                Ok(KeySource::DeriveExtended(DeriveExtended {
                    idempotency_key,
                    key,
                    mechanism,
                    algorithm,
                    template,
                }))
            })?
        };
        self.add_key(session, derived)
    }

    /// Fetches a shared secret of the key's length, and imports it as a session key so that it can
    /// also be used.
    fn create_readable(
        &self,
        session: CK_SESSION_HANDLE,
        (key_type, algorithm): (CK_KEY_TYPE, KeyAlgorithm),
        template: &Template,
        fetch: impl FnOnce(CK_SLOT_ID, u16) -> Result<Secret>,
    ) -> Result<Key> {
        let mut template = template.clone();
        if template.bytes(CKA_EXTRACTABLE).is_none() {
            template = template.with_flag(CKA_EXTRACTABLE, true);
        }
        let request = KeyRequest::new(Call::Derive, CKO_SECRET_KEY, key_type, &template)?;
        if request.is_permanent() {
            let reason = "a readable derived key must be a session object";
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        let length = algorithm.secret_len().unwrap_or_default() as u16;
        let secret = fetch(self.session_slot(session)?, length)?;
        let request = request.with_forced(Attribute::Sensitive, false);
        let key = self.create_key(session, &request, |idempotency_key, template| {
            let plain = if algorithm.is_aes() { PlainKey::Aes } else { PlainKey::GenericSecret };
            Ok(KeySource::Import(ImportKey {
                idempotency_key,
                template,
                key: plain(secret.duplicate()),
            }))
        })?;
        Ok(Key { value: Some(secret.expose().to_vec().into()), ..key })
    }
}

/// Refuses a key whose shared secrets must stay in the engine.
fn check_readable(base: &Key) -> Result<()> {
    if base.usage.contains(&UsageOption::ReadableSecrets) {
        return Ok(());
    }
    let reason = format!(
        "the application requested a readable derived key, which requires an EC or ML-KEM key with \
         the attribute readable-secrets. For new keys, {}; or omit CKA_SENSITIVE = false to use \
         the derived key in the engine",
        KeyOption::ReadableSecrets.advice()
    );
    Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason))
}

/// Returns the type of a derived key.
fn derived_key_type(template: &Template) -> Result<CK_KEY_TYPE> {
    let key_type = template.number(CKA_KEY_TYPE)?.unwrap_or(CKK_GENERIC_SECRET);
    if key_type != CKK_AES && !is_generic(key_type) {
        let reason = "must be AES or a generic secret";
        return Err(rules::refusal(CKR_TEMPLATE_INCONSISTENT, CKA_KEY_TYPE, reason));
    }
    Ok(key_type)
}

/// Returns the algorithm of a derived key.
fn derived_algorithm(
    mechanism: &DeriveAlgorithm<'_>,
    base: &Key,
    key_type: CK_KEY_TYPE,
    template: &Template,
) -> Result<KeyAlgorithm> {
    let secret_len = match mechanism {
        DeriveAlgorithm::Basic(DeriveMechanism::Ecdh { .. }) => shared_secret_len(base),
        DeriveAlgorithm::MlKem { .. } => Some(ML_KEM_SECRET_LEN.into()),
        _ => None,
    };
    secret_algorithm(secret_len, key_type, template)
}

/// Returns the algorithm of a key that is a part of a shared secret of `secret_len` bytes or,
/// without that length, the output of a KDF.
fn secret_algorithm(
    secret_len: Option<CK_ULONG>,
    key_type: CK_KEY_TYPE,
    template: &Template,
) -> Result<KeyAlgorithm> {
    let requested_len = template.number(CKA_VALUE_LEN)?.filter(|length| *length != 0);
    let length = match (requested_len, secret_len) {
        (Some(requested_len), Some(secret_len)) if requested_len > secret_len => {
            let reason = format!(
                "the shared secret has {secret_len} bytes, not {requested_len}; ECDH yields more \
                 with CKD_SHA256_KDF"
            );
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        (None, Some(secret_len)) => secret_len,
        _ => template.required_number(CKA_VALUE_LEN)?,
    };
    secret_key_algorithm(key_type, length)
}

/// Checks the parameters against the base key, and selects the bytes of a shortened ECDH secret.
fn fit_to_keys<'a>(
    mechanism: DeriveAlgorithm<'a>,
    base: &Key,
    derived: KeyAlgorithm,
) -> Result<DeriveAlgorithm<'a>> {
    match mechanism {
        DeriveAlgorithm::Basic(DeriveMechanism::Ecdh { peer })
            if derived.secret_len().map(|length| length as CK_ULONG) != shared_secret_len(base) =>
        {
            Ok(DeriveAlgorithm::EcdhRightmost { peer })
        }
        DeriveAlgorithm::CounterKdf { prf: SignAlgorithm::AesCmac, .. }
            if !base.info.algorithm.is_aes() =>
        {
            Err(Fault::new(
                CKR_KEY_TYPE_INCONSISTENT,
                "a KDF with CKM_AES_CMAC requires an AES key",
            ))
        }
        _ => Ok(mechanism),
    }
}

/// Returns the length of an ECDH secret, which is the x coordinate of a point.
fn shared_secret_len(base: &Key) -> Option<CK_ULONG> {
    match base.info.algorithm {
        KeyAlgorithm::P256 => Some(32),
        KeyAlgorithm::P384 => Some(48),
        KeyAlgorithm::P521 => Some(66),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use keycore_wire::{Attributes, GivenNames, Hash, NamedKey};

    use super::*;
    use crate::objects::sample_key::key_info;

    fn key(algorithm: KeyAlgorithm) -> Arc<Key> {
        let info = key_info(algorithm, Attributes::DERIVE);
        Arc::new(Key::from(NamedKey { info, names: GivenNames::default(), spki: Vec::new() }))
    }

    #[test]
    fn derived_key_length_defaults_to_that_of_the_shared_secret() {
        let raw = DeriveMechanism::Ecdh { peer: &[] }.into();
        let hashed = DeriveMechanism::EcdhX963 { peer: &[], hash: Hash::Sha256, info: &[] }.into();
        let with_len = |bytes| Template::default().with_number(CKA_VALUE_LEN, bytes);
        let none = Template::default();
        let p384 = key(KeyAlgorithm::P384);
        let generic = CKK_GENERIC_SECRET;
        let all = KeyAlgorithm::GenericSecret(48);
        assert_eq!(derived_algorithm(&raw, &p384, generic, &none), Ok(all));
        assert_eq!(derived_algorithm(&raw, &p384, generic, &with_len(48)), Ok(all));
        let longer = derived_algorithm(&raw, &p384, generic, &with_len(49));
        assert_eq!(longer.unwrap_err().code, CKR_TEMPLATE_INCONSISTENT);
        assert_eq!(
            derived_algorithm(&hashed, &p384, CKK_AES, &with_len(32)),
            Ok(KeyAlgorithm::Aes256)
        );
        assert!(derived_algorithm(&hashed, &p384, CKK_AES, &none).is_err());
        let p256 = key(KeyAlgorithm::P256);
        assert_eq!(derived_algorithm(&raw, &p256, CKK_AES, &none), Ok(KeyAlgorithm::Aes256));
    }
}
