//! Chooses the usages of a new key. Applications often request all usages, but the engine gives
//! each key one purpose.

use cryptoki_sys::{
    CK_KEY_TYPE, CKA_DECAPSULATE, CKA_ENCAPSULATE, CKK_AES, CKK_EC, CKK_EC_EDWARDS, CKK_ML_DSA,
    CKK_ML_KEM, CKK_RSA, CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::{Attribute, Attributes};

use crate::config::key_policy::{KeyKind, KeyPurpose};
use crate::fault::{Fault, Result};
use crate::objects::attributes::TEMPLATE_ATTRIBUTES;
use crate::template::Template;

const SIGN: Attributes = Attributes::SIGN;
const ENCRYPT: Attributes = Attributes::ENCRYPT;
const WRAP: Attributes = Attributes::WRAP;
const DERIVE: Attributes = Attributes::DERIVE;

/// Usages that unwrapped and derived keys can't have.
const DENIED_IF_UNWRAPPED_OR_DERIVED: Attributes = WRAP.with(DERIVE);

/// The purposes, each with the usage that its private key needs.
const PURPOSES: [(Attributes, Attribute); 4] = [
    (SIGN, Attribute::Sign),
    (ENCRYPT, Attribute::Decrypt),
    (WRAP, Attribute::Unwrap),
    (DERIVE, Attribute::Derive),
];

/// The usages that templates enable or disable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct RequestedUsages {
    pub(crate) enabled: Attributes,
    pub(crate) disabled: Attributes,
}

impl RequestedUsages {
    /// Reads the template of a secret key.
    pub(crate) fn from_template(template: &Template) -> Result<Self> {
        let mut requested = Self::default();
        for (kind, usage) in
            TEMPLATE_ATTRIBUTES.iter().filter(|(_, flag)| Attributes::USAGES.has(*flag))
        {
            match template.flag(*kind)? {
                Some(true) => requested.enabled = requested.enabled.set(*usage, true),
                Some(false) => requested.disabled = requested.disabled.set(*usage, true),
                None => {}
            }
        }
        Ok(requested)
    }

    /// Reads the templates of a key pair. The private key's decides. The public key's selects the
    /// purpose only if the private key's enables nothing.
    pub(crate) fn from_pair(
        key_type: CK_KEY_TYPE,
        private: &Template,
        public: &Template,
    ) -> Result<Self> {
        if key_type == CKK_ML_KEM {
            // It has only one purpose, so the templates can only take from that.
            let disabled = Attributes::NONE
                .set(Attribute::Encrypt, public.flag(CKA_ENCAPSULATE)? == Some(false))
                .set(Attribute::Decrypt, private.flag(CKA_DECAPSULATE)? == Some(false));
            return Ok(Self { enabled: Attributes::NONE, disabled });
        }
        let private = Self::from_template(private)?;
        let public = Self::from_template(public)?;
        let excluded = PURPOSES.into_iter().filter(|(_, usage)| private.disabled.has(*usage));
        let disabled =
            excluded.fold(public.disabled.without(DERIVE), |all, (purpose, _)| all.with(purpose));
        let supported =
            purposes(key_type, None).into_iter().fold(Attributes::NONE, Attributes::with);
        let suggested = public.enabled.and(supported).without(disabled);
        Ok(Self {
            enabled: if private.enabled.is_empty() { suggested } else { private.enabled },
            disabled,
        })
    }

    /// Returns the usage sets to offer to the engine, best first.
    ///
    /// Usages come in pairs, such as sign and verify, unless the template turns one off. If the
    /// template has no usage or several purposes, the key gets the `preferred` one if possible, and
    /// otherwise the default for its type. `with_mechanism` has the usages for which
    /// `CKA_ALLOWED_MECHANISMS` allows a mechanism.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCONSISTENT` if the key type supports none of the requested usages or, with
    /// `strict`, not all of them, or if the key would have no usage.
    pub(crate) fn candidates(
        self,
        key_type: CK_KEY_TYPE,
        preferred: Option<KeyPurpose>,
        is_unwrapped_or_derived: bool,
        with_mechanism: Attributes,
        strict: bool,
    ) -> Result<Vec<Attributes>> {
        let purposes: Vec<_> = purposes(key_type, preferred)
            .into_iter()
            .filter(|purpose| with_mechanism.has_any(*purpose))
            .filter(|purpose| {
                !is_unwrapped_or_derived || !purpose.has_any(DENIED_IF_UNWRAPPED_OR_DERIVED)
            })
            .collect();
        // pkcs11-tool asks for generic secrets that encrypt.
        let is_generic = !matches!(
            key_type,
            CKK_RSA | CKK_EC | CKK_EC_EDWARDS | CKK_ML_DSA | CKK_ML_KEM | CKK_AES
        );
        let enabled = if is_generic && !strict {
            self.enabled.without(ENCRYPT.with(WRAP))
        } else {
            self.enabled
        };
        // A secret key without usages can still be wrapped.
        let is_secret = is_generic || key_type == CKK_AES;
        if is_secret && self.disabled.has_all(SIGN.with(ENCRYPT).with(WRAP).with(DERIVE)) {
            return Ok(vec![Attributes::NONE]);
        }
        if enabled.is_empty() {
            let defaults = purposes.iter().map(|purpose| purpose.without(self.disabled));
            let usage = defaults.into_iter().find(|remaining| !remaining.is_empty());
            let reason = "the key could do nothing: the template turns off its usages, or \
                          CKA_ALLOWED_MECHANISMS has no mechanism for them";
            return Ok(vec![usage.ok_or_else(|| Fault::new(CKR_TEMPLATE_INCONSISTENT, reason))?]);
        }
        let pairs = PURPOSES.into_iter().map(|(purpose, _)| purpose);
        let requested_pairs = pairs.filter(|purpose| enabled.has_any(*purpose));
        let requested =
            requested_pairs.fold(Attributes::NONE, Attributes::with).without(self.disabled);
        if purposes.iter().any(|purpose| purpose.has_all(requested)) {
            return Ok(vec![requested]);
        }
        // An operator can allow RSA keys that both sign and decrypt.
        let dual_use = requested.and(SIGN.with(ENCRYPT)).and(with_mechanism);
        let signs_and_decrypts = key_type == CKK_RSA
            && !is_unwrapped_or_derived
            && dual_use.has(Attribute::Sign)
            && dual_use.has(Attribute::Decrypt);
        let single_purpose = purposes
            .iter()
            .map(|purpose| requested.and(*purpose))
            .find(|remaining| !remaining.is_empty());
        match single_purpose {
            Some(_) if strict && signs_and_decrypts && dual_use == requested => Ok(vec![dual_use]),
            Some(single_purpose)
                if !strict && signs_and_decrypts && dual_use.has_all(single_purpose) =>
            {
                Ok(vec![dual_use, single_purpose])
            }
            Some(single_purpose) if !strict => Ok(vec![single_purpose]),
            _ => {
                let reason = format!(
                    "a key of this type, origin and CKA_ALLOWED_MECHANISMS can't be used for \
                     {requested}: request one purpose"
                );
                Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason))
            }
        }
    }
}

/// Returns the purposes that a key type supports, best first.
fn purposes(key_type: CK_KEY_TYPE, preferred: Option<KeyPurpose>) -> Vec<Attributes> {
    if key_type == CKK_ML_KEM {
        return vec![ENCRYPT];
    }
    let Some(kind) = KeyKind::new(key_type) else { return vec![SIGN] };
    let mut purposes = kind.purposes().to_vec();
    purposes.sort_by_key(|purpose| Some(*purpose) != preferred);
    purposes.into_iter().map(KeyPurpose::usages).collect()
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{
        CKA_DECRYPT, CKA_DERIVE, CKA_ENCRYPT, CKA_SIGN, CKA_UNWRAP, CKA_VERIFY, CKA_WRAP,
        CKK_GENERIC_SECRET,
    };

    use super::*;

    fn candidates(
        key_type: CK_KEY_TYPE,
        templates: &[&[(u64, bool)]],
        strict: bool,
    ) -> Option<Vec<String>> {
        let templates = templates.iter().map(|flags| {
            flags
                .iter()
                .fold(Template::default(), |all, (kind, enabled)| all.with_flag(*kind, *enabled))
        });
        let templates: Vec<_> = templates.collect();
        let requested = match &templates[..] {
            [private, public] => RequestedUsages::from_pair(key_type, private, public),
            _ => RequestedUsages::from_template(&templates[0]),
        };
        let requested = requested.unwrap();
        let candidates =
            requested.candidates(key_type, None, false, Attributes::USAGES, strict).ok()?;
        Some(candidates.iter().map(ToString::to_string).collect())
    }

    /// The templates are those of keytool, libp11, pkcs11-tool and python-pkcs11.
    #[test]
    fn templates_of_real_programs_get_a_purpose() {
        for (key_type, templates, expected_usages, is_valid_if_strict) in [
            (CKK_RSA, &[&[][..], &[]][..], &["sign,verify"][..], true),
            (
                CKK_RSA,
                &[
                    &[(CKA_SIGN, true), (CKA_DECRYPT, true), (CKA_UNWRAP, true)],
                    &[(CKA_VERIFY, true), (CKA_ENCRYPT, true), (CKA_WRAP, true)],
                ],
                &["sign,verify,encrypt,decrypt", "sign,verify"],
                false,
            ),
            (CKK_EC, &[&[(CKA_SIGN, true), (CKA_DERIVE, true)]], &["sign,verify"], false),
            (CKK_EC, &[&[(CKA_DERIVE, true)], &[(CKA_DERIVE, false)]], &["derive"], true),
            (
                CKK_AES,
                &[&[(CKA_ENCRYPT, true), (CKA_DECRYPT, true), (CKA_WRAP, true)]],
                &["encrypt,decrypt"],
                false,
            ),
            (CKK_AES, &[&[(CKA_WRAP, true)]], &["wrap,unwrap"], true),
            (CKK_AES, &[&[(CKA_ENCRYPT, true), (CKA_DECRYPT, false)]], &["encrypt"], true),
            (CKK_GENERIC_SECRET, &[&[(CKA_ENCRYPT, true)]], &["sign,verify"], false),
            (CKK_GENERIC_SECRET, &[&[(CKA_SIGN, false), (CKA_VERIFY, false)]], &["derive"], true),
        ] {
            let expected =
                Some(expected_usages.iter().map(ToString::to_string).collect::<Vec<_>>());
            assert_eq!(candidates(key_type, templates, false), expected);
            assert_eq!(
                candidates(key_type, templates, true),
                expected.filter(|_| is_valid_if_strict)
            );
        }
        // An engine may allow dual use, so even strict mode tries it.
        let dual_use = &[&[(CKA_SIGN, true), (CKA_DECRYPT, true)][..]];
        let expected = vec!["sign,verify,encrypt,decrypt".to_owned()];
        assert_eq!(candidates(CKK_RSA, dual_use, true), Some(expected));
    }

    #[test]
    fn the_private_template_decides() {
        let public = &[(CKA_VERIFY, true), (CKA_ENCRYPT, true)][..];
        for (key_type, private, expected) in [
            (CKK_RSA, &[(CKA_DECRYPT, true), (CKA_SIGN, false)][..], Some("encrypt,decrypt")),
            (CKK_RSA, &[(CKA_DECRYPT, true)], Some("encrypt,decrypt")),
            (CKK_RSA, &[(CKA_SIGN, false)], Some("encrypt,decrypt")),
            (CKK_EC, &[(CKA_DERIVE, true), (CKA_SIGN, false)], Some("derive")),
            (CKK_EC, &[(CKA_DERIVE, true)], Some("derive")),
            (CKK_EC, &[(CKA_DERIVE, false), (CKA_SIGN, false)], None),
            (CKK_EC_EDWARDS, &[(CKA_SIGN, false)], None),
        ] {
            let expected = expected.map(|usage| vec![usage.to_owned()]);
            assert_eq!(candidates(key_type, &[private, public], false), expected, "{private:?}");
        }
    }

    #[test]
    fn usages_that_the_key_type_lacks_are_refused() {
        assert_eq!(candidates(CKK_EC_EDWARDS, &[&[(CKA_DERIVE, true)]], false), None);
        let requested = RequestedUsages { enabled: DERIVE, disabled: Attributes::NONE };
        assert!(
            requested.candidates(CKK_AES, None, true, Attributes::USAGES, false).is_err(),
            "a derived key can't have the usage derive"
        );
    }
}
