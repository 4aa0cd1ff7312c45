//! `C_WrapKey`, `C_UnwrapKey` and `C_DeriveKey`.

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_KEY_TYPE, CK_OBJECT_HANDLE, CK_RV, CK_SESSION_HANDLE, CKA_CLASS,
    CKA_DERIVE, CKA_EXTRACTABLE, CKA_KEY_TYPE, CKA_SENSITIVE, CKA_UNWRAP, CKA_VALUE_LEN, CKA_WRAP,
    CKK_AES, CKK_GENERIC_SECRET, CKO_PRIVATE_KEY, CKO_SECRET_KEY, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_HANDLE_INVALID, CKR_KEY_NOT_WRAPPABLE,
    CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_UNEXTRACTABLE, CKR_OBJECT_HANDLE_INVALID,
    CKR_TEMPLATE_INCONSISTENT, CKR_UNWRAPPING_KEY_HANDLE_INVALID, CKR_WRAPPED_KEY_INVALID,
    CKR_WRAPPING_KEY_HANDLE_INVALID,
};
use keycore_wire::{
    DeriveKey, DeriveMechanism, KeyAlgorithm, KeyForm, KeyId, RefusalCode, UnwrapKey, WrapKey,
};

use crate::fault::{Fault, Result};
use crate::mechanism::Mechanism;
use crate::module::Module;
use crate::module::objects::ResolvedObject;
use crate::module::objects::generation::secret_key_algorithm;
use crate::module::objects::new_key::NewKey;
use crate::objects::private_key::is_generic;
use crate::objects::{Key, Object};
use crate::template::Template;

impl Module {
    /// `C_WrapKey`. The length is known only after wrapping, so a length query wraps the key too.
    ///
    /// # Errors
    ///
    /// `CKR_KEY_UNEXTRACTABLE`, `CKR_KEY_NOT_WRAPPABLE`.
    pub fn wrap_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        wrapping: CK_OBJECT_HANDLE,
        key: CK_OBJECT_HANDLE,
    ) -> Result<Vec<u8>> {
        let mechanism = mechanism.wrapping()?;
        let wrapping_key = self.resolve_key(session, wrapping, CKR_WRAPPING_KEY_HANDLE_INVALID)?;
        let target = self.resolve_key(session, key, CKR_KEY_HANDLE_INVALID)?;
        require_attribute(&wrapping_key, CKA_WRAP, CKR_KEY_FUNCTION_NOT_PERMITTED)?;
        if matches!(target.object, Object::PublicKey(_)) {
            return Err(Fault::new(
                CKR_KEY_NOT_WRAPPABLE,
                "a public key can't be wrapped: read its attributes instead",
            ));
        }
        require_attribute(&target, CKA_EXTRACTABLE, CKR_KEY_UNEXTRACTABLE)?;
        let request = WrapKey {
            wrapping: engine_key_id(&wrapping_key)?,
            key: engine_key_id(&target)?,
            mechanism,
        };
        let wrapped =
            self.call(wrapping_key.slot, &request).map_err(|fault| match fault.refusal {
                // The wrapping key is not trusted, or this key does not match its wrap template.
                Some(RefusalCode::KeyNotSuitable) => Fault { code: CKR_KEY_NOT_WRAPPABLE, ..fault },
                _ => fault,
            })?;
        Ok(wrapped.bytes)
    }

    /// `C_UnwrapKey`.
    ///
    /// # Errors
    ///
    /// `CKR_WRAPPED_KEY_INVALID`, `CKR_TEMPLATE_INCONSISTENT`.
    pub fn unwrap_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        unwrapping: CK_OBJECT_HANDLE,
        wrapped: &[u8],
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let mechanism = mechanism.wrapping()?;
        let wrapping_key =
            self.resolve_key(session, unwrapping, CKR_UNWRAPPING_KEY_HANDLE_INVALID)?;
        require_attribute(&wrapping_key, CKA_UNWRAP, CKR_KEY_FUNCTION_NOT_PERMITTED)?;
        let unwrapping = engine_key_id(&wrapping_key)?;
        let class = template.required_number(CKA_CLASS)?;
        let key_type = template.required_number(CKA_KEY_TYPE)?;
        let form = match class {
            CKO_PRIVATE_KEY => KeyForm::Pkcs8,
            CKO_SECRET_KEY if key_type == CKK_AES => KeyForm::Aes,
            CKO_SECRET_KEY if is_generic(key_type) => KeyForm::GenericSecret,
            _ => {
                let reason = "a wrapped key must be a private key, an AES key or a generic secret";
                return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
            }
        };
        let new =
            NewKey { session, key_type, template, public: None, is_unwrapped_or_derived: true };
        let created = self.create_key(&new, class, |slot, idempotency_key, template| {
            let request =
                UnwrapKey { idempotency_key, unwrapping, mechanism, form, wrapped, template };
            self.call(slot, &request).map_err(|fault| match fault.refusal {
                Some(RefusalCode::DecryptionFailed | RefusalCode::InvalidKey) => {
                    Fault { code: CKR_WRAPPED_KEY_INVALID, ..fault }
                }
                _ => fault,
            })
        })?;
        Ok(created.key)
    }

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
        let mechanism = mechanism.derivation()?;
        let base = self.resolve_key(session, base, CKR_KEY_HANDLE_INVALID)?;
        require_attribute(&base, CKA_DERIVE, CKR_KEY_FUNCTION_NOT_PERMITTED)?;
        if template.flag(CKA_SENSITIVE)? == Some(false) {
            let reason = "the application requested a readable derived key, but the engines do \
                 not export it; omit CKA_SENSITIVE = false to use it in the engine";
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        let key_type = template.number(CKA_KEY_TYPE)?.unwrap_or(CKK_GENERIC_SECRET);
        let algorithm = derived_algorithm(&mechanism, engine_key(&base)?, key_type, template)?;
        let key = engine_key_id(&base)?;
        let new =
            NewKey { session, key_type, template, public: None, is_unwrapped_or_derived: true };
        let created =
            self.create_key(&new, CKO_SECRET_KEY, |slot, idempotency_key, template| {
                self.call(slot, &DeriveKey { idempotency_key, key, mechanism, algorithm, template })
            })?;
        Ok(created.key)
    }

    /// Resolves a key handle. Fails with `code` if the handle is invalid.
    fn resolve_key(
        &self,
        session: CK_SESSION_HANDLE,
        handle: CK_OBJECT_HANDLE,
        code: CK_RV,
    ) -> Result<ResolvedObject> {
        self.find_for_use(session, handle).map_err(|fault| match fault.code {
            CKR_OBJECT_HANDLE_INVALID => Fault { code, ..fault },
            _ => fault,
        })
    }
}

/// Returns the algorithm of a derived key.
fn derived_algorithm(
    mechanism: &DeriveMechanism<'_>,
    base: &Key,
    key_type: CK_KEY_TYPE,
    template: &Template,
) -> Result<KeyAlgorithm> {
    // An ECDH shared secret is the x coordinate of a point, so the curve determines its length.
    let secret_len = match base.info.algorithm {
        KeyAlgorithm::P256 => Some(32),
        KeyAlgorithm::P384 => Some(48),
        KeyAlgorithm::P521 => Some(66),
        _ => None,
    };
    let requested_len = template.number(CKA_VALUE_LEN)?;
    let length = match (mechanism, requested_len, secret_len) {
        // Truncation is refused: PKCS#11 keeps the last bytes, but the engine would keep the first.
        (DeriveMechanism::Ecdh { .. }, Some(requested_len), Some(secret_len))
            if requested_len != secret_len =>
        {
            let reason = format!(
                "without a key derivation function, ECDH on this curve yields {secret_len} bytes, \
                 not {requested_len}: use CKD_SHA256_KDF"
            );
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        (DeriveMechanism::Ecdh { .. }, None, Some(secret_len)) => secret_len,
        _ => template.required_number(CKA_VALUE_LEN)?,
    };
    secret_key_algorithm(key_type, length)
}

/// Fails with `code` unless the key has the boolean attribute `kind`.
fn require_attribute(
    resolved: &ResolvedObject,
    kind: CK_ATTRIBUTE_TYPE,
    code: CK_RV,
) -> Result<()> {
    if resolved.object.is(kind) {
        return Ok(());
    }
    Err(Fault::new(code, format!("the key does not have the attribute {kind:#x}")))
}

fn engine_key(resolved: &ResolvedObject) -> Result<&Key> {
    match &resolved.object {
        Object::PrivateKey(key) | Object::PublicKey(key) | Object::SecretKey(key) => Ok(key),
        Object::Stored(_) | Object::Session(_) => {
            let reason = "wrapping, unwrapping and derivation require a key stored in the engine";
            Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason))
        }
    }
}

fn engine_key_id(resolved: &ResolvedObject) -> Result<KeyId> {
    Ok(engine_key(resolved)?.info.id)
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
        let raw = DeriveMechanism::Ecdh { peer: &[] };
        let hashed = DeriveMechanism::EcdhX963 { peer: &[], hash: Hash::Sha256, info: &[] };
        let with_len = |bytes| Template::default().with_number(CKA_VALUE_LEN, bytes);
        let none = Template::default();
        let p384 = key(KeyAlgorithm::P384);
        let generic = CKK_GENERIC_SECRET;
        let all = KeyAlgorithm::GenericSecret(48);
        assert_eq!(derived_algorithm(&raw, &p384, generic, &none), Ok(all));
        assert_eq!(derived_algorithm(&raw, &p384, generic, &with_len(48)), Ok(all));
        let shorter = derived_algorithm(&raw, &p384, CKK_AES, &with_len(32));
        assert_eq!(shorter.unwrap_err().code, CKR_TEMPLATE_INCONSISTENT);
        assert_eq!(
            derived_algorithm(&hashed, &p384, CKK_AES, &with_len(32)),
            Ok(KeyAlgorithm::Aes256)
        );
        assert!(derived_algorithm(&hashed, &p384, CKK_AES, &none).is_err());
        let p256 = key(KeyAlgorithm::P256);
        assert_eq!(derived_algorithm(&raw, &p256, CKK_AES, &none), Ok(KeyAlgorithm::Aes256));
    }
}
