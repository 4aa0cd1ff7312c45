//! Attribute values for `C_GetAttributeValue`: one table for keys, and one for other objects.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_KEY_TYPE, CK_MECHANISM_TYPE, CK_ULONG, CK_UNAVAILABLE_INFORMATION,
    CKA_ALLOWED_MECHANISMS, CKA_ALWAYS_AUTHENTICATE, CKA_ALWAYS_SENSITIVE, CKA_APPLICATION,
    CKA_CERTIFICATE_CATEGORY, CKA_CERTIFICATE_TYPE, CKA_CHECK_VALUE, CKA_CLASS, CKA_COEFFICIENT,
    CKA_COPYABLE, CKA_DECAPSULATE, CKA_DECRYPT, CKA_DERIVE, CKA_DERIVE_TEMPLATE, CKA_DESTROYABLE,
    CKA_EC_PARAMS, CKA_EC_POINT, CKA_ENCAPSULATE, CKA_ENCRYPT, CKA_END_DATE, CKA_EXPONENT_1,
    CKA_EXPONENT_2, CKA_EXTRACTABLE, CKA_HASH_OF_ISSUER_PUBLIC_KEY, CKA_HASH_OF_SUBJECT_PUBLIC_KEY,
    CKA_ID, CKA_ISSUER, CKA_JAVA_MIDP_SECURITY_DOMAIN, CKA_KEY_GEN_MECHANISM, CKA_KEY_TYPE,
    CKA_LABEL, CKA_LOCAL, CKA_MODIFIABLE, CKA_MODULUS, CKA_MODULUS_BITS, CKA_NAME_HASH_ALGORITHM,
    CKA_NEVER_EXTRACTABLE, CKA_OBJECT_ID, CKA_PARAMETER_SET, CKA_PRIME_1, CKA_PRIME_2, CKA_PRIVATE,
    CKA_PRIVATE_EXPONENT, CKA_PUBLIC_EXPONENT, CKA_PUBLIC_KEY_INFO, CKA_SEED, CKA_SENSITIVE,
    CKA_SERIAL_NUMBER, CKA_SIGN, CKA_SIGN_RECOVER, CKA_START_DATE, CKA_SUBJECT, CKA_TOKEN,
    CKA_TRUSTED, CKA_UNIQUE_ID, CKA_UNWRAP, CKA_UNWRAP_TEMPLATE, CKA_URL, CKA_VALUE, CKA_VALUE_LEN,
    CKA_VERIFY, CKA_VERIFY_RECOVER, CKA_WRAP, CKA_WRAP_TEMPLATE, CKA_WRAP_WITH_TRUSTED, CKC_X_509,
    CKK_AES, CKK_GENERIC_SECRET, CKM_AES_KEY_GEN, CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_EC_KEY_PAIR_GEN,
    CKM_GENERIC_SECRET_KEY_GEN, CKM_ML_DSA_KEY_PAIR_GEN, CKM_ML_KEM_KEY_PAIR_GEN,
    CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_SHA_1, CKO_CERTIFICATE, CKO_DATA, CKO_PRIVATE_KEY,
    CKO_PUBLIC_KEY, CKO_SECRET_KEY,
};
use keycore_wire::{
    Attribute, AttributeTemplate, Attributes, GivenId, KeyAlgorithm, ObjectClass, ObjectContent,
    UsageOption,
};

use crate::mechanism::table::allowed_mechanisms;
use crate::objects::certificate::Certificate;
use crate::objects::metadata::{code_of, is_metadata, label_bytes};
use crate::objects::private_key::is_generic;
use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::objects::{AttributeAnswer, Key, Object, public_key, rules};
use crate::template::Template;
use crate::vendor::{CKA_HSM_READABLE_SECRETS, CKA_HSM_SHA1_SIGN};

/// A bit set of the key classes that have an attribute.
type KeyClasses = u8;
const PRIVATE: KeyClasses = 1;
const PUBLIC: KeyClasses = 2;
const SECRET: KeyClasses = 4;
const PAIR: KeyClasses = PRIVATE + PUBLIC;
const NON_PUBLIC: KeyClasses = PRIVATE + SECRET;
const ANY: KeyClasses = PAIR + SECRET;

/// Where the value of a key's attribute comes from.
enum Source {
    /// The same for all keys.
    Always(bool),
    /// Whether the key has any of these engine attributes.
    Has(Attributes),
    /// Whether the key has the engine attribute that [`engine_attribute`] names for its type.
    Cipher,
    /// The value is empty.
    Empty,
    /// Taken from the public key, if the key type has the attribute.
    PublicKey,
    /// Computed from the key. The function returns `None` if the key lacks the attribute.
    Computed(fn(&Key) -> Option<Vec<u8>>),
    /// Unreadable. The function returns whether the key type has the attribute.
    Secret(fn(KeyAlgorithm) -> bool),
}

use Source::{Always, Cipher, Computed, Empty, Has, PublicKey, Secret};

const fn has(attribute: Attribute) -> Source {
    Has(Attributes::of(&[attribute]))
}

/// Usages that set `CKA_SIGN`. TLS-bound keys are included, though they sign only handshakes.
const SIGNS: Attributes = Attributes::of(&[Attribute::Sign]).with(Attributes::TLS_BOUND);
const VERIFIES: Attributes = SIGNS.with(Attributes::SIGN);

/// The attributes of keys.
#[rustfmt::skip]
const KEY_ATTRIBUTES: &[(CK_ATTRIBUTE_TYPE, KeyClasses, Source)] = &[
    (CKA_KEY_TYPE,            PAIR,    PublicKey),
    (CKA_KEY_TYPE,            SECRET,  Computed(|key| number(secret_type(key)))),
    (CKA_TOKEN,               ANY,     has(Attribute::Token)),
    (CKA_PRIVATE,             NON_PUBLIC,  Always(true)),
    (CKA_PRIVATE,             PUBLIC,  Always(false)),
    (CKA_MODIFIABLE,          ANY,     has(Attribute::Modifiable)),
    (CKA_DESTROYABLE,         ANY,     has(Attribute::Destroyable)),
    (CKA_COPYABLE,            NON_PUBLIC,  Computed(|key| flag(is_copyable(key.attributes())))),
    (CKA_COPYABLE,            PUBLIC,  Always(true)),
    (CKA_LOCAL,               ANY,     has(Attribute::Local)),
    (CKA_KEY_GEN_MECHANISM,   ANY,     Computed(|key| number(generation_mechanism(key)))),
    (CKA_ALLOWED_MECHANISMS,  ANY,     Computed(|key| Some(mechanisms(key)))),
    (CKA_START_DATE,          ANY,     Empty),
    (CKA_END_DATE,            ANY,     Empty),
    (CKA_SUBJECT,             PAIR,    Empty),

    (CKA_SIGN,                PRIVATE, Has(SIGNS)),
    (CKA_SIGN,                SECRET,  has(Attribute::Sign)),
    (CKA_SIGN_RECOVER,        PRIVATE, Always(false)),
    (CKA_VERIFY,              PUBLIC,  Has(VERIFIES)),
    (CKA_VERIFY,              SECRET,  has(Attribute::Verify)),
    (CKA_VERIFY_RECOVER,      PUBLIC,  Always(false)),
    (CKA_ENCRYPT,             PUBLIC + SECRET,  Cipher),
    (CKA_DECRYPT,             NON_PUBLIC,  Cipher),
    (CKA_WRAP,                PUBLIC + SECRET,  has(Attribute::Wrap)),
    (CKA_UNWRAP,              NON_PUBLIC,  has(Attribute::Unwrap)),
    (CKA_DERIVE,              NON_PUBLIC,  has(Attribute::Derive)),
    (CKA_DERIVE,              PUBLIC,  Always(false)),
    (CKA_ENCAPSULATE,         PUBLIC,  Cipher),
    (CKA_DECAPSULATE,         PRIVATE, Cipher),

    (CKA_HSM_SHA1_SIGN,       PRIVATE, Computed(|key| flag(key.usage.contains(&UsageOption::Sha1Sign)))),
    (CKA_HSM_READABLE_SECRETS, PRIVATE, Computed(|key| {
        flag(key.usage.contains(&UsageOption::ReadableSecrets))
    })),
    // The engine's `Sensitive` only restricts wrapping. Engines never reveal a key's value.
    (CKA_SENSITIVE,           NON_PUBLIC,  Computed(|key| {
        flag(key.value.is_none() || key.attributes().has(Attribute::Sensitive))
    })),
    (CKA_ALWAYS_SENSITIVE,    NON_PUBLIC,  has(Attribute::AlwaysSensitive)),
    (CKA_EXTRACTABLE,         NON_PUBLIC,  has(Attribute::Extractable)),
    (CKA_NEVER_EXTRACTABLE,   NON_PUBLIC,  has(Attribute::NeverExtractable)),
    (CKA_ALWAYS_AUTHENTICATE, NON_PUBLIC,  Always(false)),
    (CKA_TRUSTED,             PUBLIC + SECRET,  has(Attribute::Trusted)),
    (CKA_WRAP_WITH_TRUSTED,   NON_PUBLIC,  has(Attribute::WrapWithTrusted)),
    (CKA_WRAP_TEMPLATE,       PUBLIC + SECRET,  Computed(|key| Some(nested(key.info.wrap_template)))),
    (CKA_UNWRAP_TEMPLATE,     NON_PUBLIC,  Computed(|key| Some(nested(key.info.unwrap_template)))),
    (CKA_DERIVE_TEMPLATE,     NON_PUBLIC,  Empty),

    (CKA_PUBLIC_KEY_INFO,     PAIR,    PublicKey),
    (CKA_MODULUS,             PAIR,    PublicKey),
    (CKA_PUBLIC_EXPONENT,     PAIR,    PublicKey),
    (CKA_MODULUS_BITS,        PAIR,    PublicKey),
    (CKA_EC_PARAMS,           PAIR,    PublicKey),
    (CKA_EC_POINT,            PAIR,    PublicKey),
    (CKA_PARAMETER_SET,       PAIR,    PublicKey),
    (CKA_VALUE,               PUBLIC,  PublicKey),

    (CKA_VALUE_LEN,           SECRET,  Computed(|key| number(key.info.algorithm.secret_len()? as CK_ULONG))),
    (CKA_CHECK_VALUE,         SECRET,  Computed(|key| (!key.is_shared()).then(|| key.info.check_value.to_vec()))),

    (CKA_VALUE,               PRIVATE, Secret(|algorithm| !algorithm.is_rsa())),
    (CKA_VALUE,               SECRET,  Secret(|_| true)),
    (CKA_SEED,                PRIVATE, Secret(|key| key.is_ml_dsa() || key.is_ml_kem())),
    (CKA_PRIVATE_EXPONENT,    PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_PRIME_1,             PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_PRIME_2,             PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_EXPONENT_1,          PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_EXPONENT_2,          PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_COEFFICIENT,         PRIVATE, Secret(KeyAlgorithm::is_rsa)),
];

/// The default value of an attribute that the object's creator did not set.
enum Fallback {
    Flag(bool),
    Number(CK_ULONG),
    Empty,
}

/// The attributes of certificates, data and public keys that are not derived from their value.
#[rustfmt::skip]
const DEFAULT_ATTRIBUTES: &[(CK_ATTRIBUTE_TYPE, &[ObjectClass], Fallback)] = {
    use ObjectClass::{Certificate, Data, PublicKey};
    &[
    (CKA_PRIVATE,                    &[Certificate, Data, PublicKey], Fallback::Flag(false)),
    (CKA_MODIFIABLE,                 &[Certificate, Data, PublicKey], Fallback::Flag(true)),
    (CKA_COPYABLE,                   &[Certificate, Data, PublicKey], Fallback::Flag(true)),
    (CKA_DESTROYABLE,                &[Certificate, Data, PublicKey], Fallback::Flag(true)),
    (CKA_TRUSTED,                    &[Certificate, PublicKey],       Fallback::Flag(false)),
    (CKA_START_DATE,                 &[Certificate, PublicKey],       Fallback::Empty),
    (CKA_END_DATE,                   &[Certificate, PublicKey],       Fallback::Empty),
    (CKA_CERTIFICATE_TYPE,           &[Certificate],                  Fallback::Number(CKC_X_509)),
    (CKA_CERTIFICATE_CATEGORY,       &[Certificate],                  Fallback::Number(0)),
    (CKA_JAVA_MIDP_SECURITY_DOMAIN,  &[Certificate],                  Fallback::Number(0)),
    (CKA_NAME_HASH_ALGORITHM,        &[Certificate],                  Fallback::Number(CKM_SHA_1)),
    (CKA_URL,                        &[Certificate],                  Fallback::Empty),
    (CKA_HASH_OF_SUBJECT_PUBLIC_KEY, &[Certificate],                  Fallback::Empty),
    (CKA_HASH_OF_ISSUER_PUBLIC_KEY,  &[Certificate],                  Fallback::Empty),
    (CKA_APPLICATION,                &[Data],                         Fallback::Empty),
    (CKA_OBJECT_ID,                  &[Data],                         Fallback::Empty),
    (CKA_SUBJECT,                    &[PublicKey],                    Fallback::Empty),
    (CKA_LOCAL,                      &[PublicKey],                    Fallback::Flag(false)),
    (CKA_KEY_GEN_MECHANISM,          &[PublicKey], Fallback::Number(CK_UNAVAILABLE_INFORMATION)),
    (CKA_VERIFY,                     &[PublicKey],                    Fallback::Flag(true)),
    (CKA_VERIFY_RECOVER,             &[PublicKey],                    Fallback::Flag(false)),
    (CKA_ENCRYPT,                    &[PublicKey],                    Fallback::Flag(true)),
    (CKA_WRAP,                       &[PublicKey],                    Fallback::Flag(true)),
    (CKA_DERIVE,                     &[PublicKey],                    Fallback::Flag(false)),
    (CKA_ENCAPSULATE,                &[PublicKey],                    Fallback::Flag(false)),
    (CKA_WRAP_TEMPLATE,              &[PublicKey],                    Fallback::Empty),
        (CKA_ALLOWED_MECHANISMS,         &[PublicKey],                    Fallback::Empty),
    ]
};

/// The attributes that are derived from the value of a certificate or a public key.
const DERIVED_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_SUBJECT,
    CKA_ISSUER,
    CKA_SERIAL_NUMBER,
    CKA_CHECK_VALUE,
    CKA_PUBLIC_KEY_INFO,
    CKA_KEY_TYPE,
    CKA_MODULUS,
    CKA_MODULUS_BITS,
    CKA_PUBLIC_EXPONENT,
    CKA_EC_PARAMS,
    CKA_EC_POINT,
    CKA_PARAMETER_SET,
];

impl Object {
    /// Reads one attribute.
    pub(crate) fn attribute(&self, kind: CK_ATTRIBUTE_TYPE) -> AttributeAnswer {
        let found = match self {
            Self::PrivateKey(key) => return key.attribute(KeyPart::Private, kind),
            Self::PublicKey(key) => return key.attribute(KeyPart::Public, kind),
            Self::SecretKey(key) => return key.attribute(KeyPart::Secret, kind),
            Self::Stored(object) => match kind {
                CKA_TOKEN => flag(true),
                CKA_UNIQUE_ID => Some(UniqueId::Stored(object.id).to_string().into_bytes()),
                _ => content_attribute(&object.content, kind),
            },
            Self::Session(object) => object.attributes.bytes(kind).map(<[u8]>::to_vec),
        };
        found.map_or(AttributeAnswer::Unknown, AttributeAnswer::Value)
    }

    /// Returns the value of a readable attribute.
    pub(crate) fn value(&self, kind: CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>> {
        match self.attribute(kind) {
            AttributeAnswer::Value(value) => Some(value),
            AttributeAnswer::Sensitive | AttributeAnswer::Unknown => None,
        }
    }

    /// Returns the value of a numeric attribute.
    pub(crate) fn number(&self, kind: CK_ATTRIBUTE_TYPE) -> Option<CK_ULONG> {
        Some(CK_ULONG::from_ne_bytes(self.value(kind)?.try_into().ok()?))
    }

    /// Returns the stored value of an attribute, as opposed to a computed one.
    pub(crate) fn assigned(&self, kind: CK_ATTRIBUTE_TYPE) -> Option<&[u8]> {
        match self {
            Self::PrivateKey(key) | Self::SecretKey(key) => key.private.attribute(code_of(kind)),
            Self::PublicKey(key) => key.public.attribute(code_of(kind)),
            Self::Stored(object) => stored_attribute(&object.content, kind),
            Self::Session(object) => object.attributes.bytes(kind),
        }
    }

    /// Returns the attributes that a separate copy of a certificate, data or a public key needs.
    pub(crate) fn to_template(&self) -> Template {
        let stored = match self {
            Self::Session(object) => return object.attributes.clone().without(CKA_UNIQUE_ID),
            Self::Stored(object) => &object.content.attributes,
            Self::PrivateKey(key) | Self::SecretKey(key) | Self::PublicKey(key) => {
                &key.public.attributes
            }
        };
        #[allow(clippy::useless_conversion, reason = "`CK_ULONG` has 32 bits on Windows")]
        let vendor = stored.iter().filter_map(|attribute| attribute.code.try_into().ok());
        let kinds = rules::attributes_of(self.number(CKA_CLASS).unwrap_or_default())
            .chain(vendor.filter(|kind| rules::is_vendor_attribute(*kind)))
            .filter(|kind| *kind != CKA_UNIQUE_ID)
            // A computed list would become a restriction.
            .filter(|kind| *kind != CKA_ALLOWED_MECHANISMS || self.assigned(*kind).is_some());
        kinds.fold(Template::default(), |all, kind| match self.value(kind) {
            Some(value) => all.with(kind, value),
            None => all,
        })
    }

    /// Whether a boolean attribute is true.
    pub(crate) fn is(&self, kind: CK_ATTRIBUTE_TYPE) -> bool {
        matches!(self.attribute(kind), AttributeAnswer::Value(value) if value == [1])
    }

    /// Whether the object has all attributes of `template`, with the same values.
    pub(crate) fn matches(&self, template: &Template) -> bool {
        template.attributes().iter().all(|expected| {
            let actual = self.attribute(expected.kind);
            matches!(actual, AttributeAnswer::Value(value) if value == *expected.value)
        })
    }
}

impl Key {
    fn attribute(&self, part: KeyPart, kind: CK_ATTRIBUTE_TYPE) -> AttributeAnswer {
        let (class, classes) = match part {
            KeyPart::Private => (CKO_PRIVATE_KEY, PRIVATE),
            KeyPart::Public => (CKO_PUBLIC_KEY, PUBLIC),
            KeyPart::Secret => (CKO_SECRET_KEY, SECRET),
        };
        if let Some(value) = self.assigned(part, kind) {
            return AttributeAnswer::Value(value.to_vec());
        }
        let value = match kind {
            CKA_CLASS => number(class),
            CKA_UNIQUE_ID => Some(UniqueId::Key(self.info.id, part).to_string().into_bytes()),
            _ => match KEY_ATTRIBUTES.iter().find(|row| row.0 == kind && row.1 & classes != 0) {
                Some((_, _, source)) => match source {
                    Always(on) => flag(*on),
                    Has(attributes) => flag(self.attributes().has_any(*attributes)),
                    Cipher => {
                        let usage = engine_attribute(kind, self.info.algorithm);
                        flag(usage.is_some_and(|usage| self.attributes().has(usage)))
                    }
                    Empty => Some(Vec::new()),
                    PublicKey => public_key::attribute(&self.spki, kind),
                    Computed(compute) => compute(self),
                    Secret(applies_to) if applies_to(self.info.algorithm) => {
                        return AttributeAnswer::Sensitive;
                    }
                    Secret(_) => None,
                },
                None => None,
            },
        };
        value.map_or(AttributeAnswer::Unknown, AttributeAnswer::Value)
    }

    /// Returns a name, or an attribute that overrides the table of key attributes.
    fn assigned(&self, part: KeyPart, kind: CK_ATTRIBUTE_TYPE) -> Option<&[u8]> {
        let metadata = if part == KeyPart::Public { &self.public } else { &self.private };
        let stored = metadata.attribute(code_of(kind));
        match kind {
            CKA_ID => Some(metadata.names.id.as_ref().map_or(&self.id, GivenId::as_bytes)),
            CKA_LABEL => Some(match &metadata.names.label {
                Some(label) => label_bytes(label.as_str(), stored),
                None => label_bytes(&self.label, self.private.attribute(code_of(kind))),
            }),
            CKA_VALUE => {
                let flags = self.attributes();
                let is_readable =
                    flags.has(Attribute::Extractable) && !flags.has(Attribute::Sensitive);
                self.value.as_ref().filter(|_| is_readable).map(|value| &value[..])
            }
            // Metadata can take these away, but not grant them.
            CKA_ENCRYPT | CKA_WRAP | CKA_COPYABLE if stored != Some(&[0]) => None,
            CKA_ENCAPSULATE | CKA_DECAPSULATE
                if self.info.algorithm.is_ml_kem() && stored != Some(&[0]) =>
            {
                None
            }
            _ => stored.filter(|_| is_metadata(part, kind)),
        }
    }
}

/// Whether `C_CopyObject` can make a key with these attributes permanent.
pub(crate) fn is_copyable(attributes: Attributes) -> bool {
    attributes.has(Attribute::Modifiable) && !attributes.has(Attribute::Token)
}

/// Whether every object of this class has the attribute, as a fixed field or derived from its
/// value, so that it is not stored in the list of additional attributes.
pub(crate) fn is_builtin_attribute(class: ObjectClass, kind: CK_ATTRIBUTE_TYPE) -> bool {
    matches!(kind, CKA_CLASS | CKA_TOKEN | CKA_ID | CKA_LABEL | CKA_VALUE | CKA_CERTIFICATE_TYPE)
        || kind == CKA_TRUSTED
        || class == ObjectClass::Certificate
            && matches!(kind, CKA_CHECK_VALUE | CKA_PUBLIC_KEY_INFO)
        || class == ObjectClass::PublicKey
            && DERIVED_ATTRIBUTES.contains(&kind)
            && kind != CKA_SUBJECT
}

/// Returns all attributes of a session object.
pub(crate) fn session_object_attributes(content: &ObjectContent, id: UniqueId) -> Template {
    let kinds = [CKA_CLASS, CKA_ID, CKA_LABEL, CKA_VALUE].iter();
    let kinds =
        kinds.chain(DERIVED_ATTRIBUTES).copied().chain(DEFAULT_ATTRIBUTES.iter().map(|row| row.0));
    let mut kinds: Vec<_> = kinds
        .chain(content.attributes.iter().map(|attribute| attribute.code as CK_ATTRIBUTE_TYPE))
        .collect();
    kinds.sort_unstable();
    kinds.dedup();
    let known = Template::default()
        .with_flag(CKA_TOKEN, false)
        .with(CKA_UNIQUE_ID, id.to_string().into_bytes());
    kinds.into_iter().fold(known, |all, kind| match content_attribute(content, kind) {
        Some(value) => all.with(kind, value),
        None => all,
    })
}

/// Returns an attribute of a certificate, of data or of a public key.
pub(crate) fn content_attribute(
    content: &ObjectContent,
    kind: CK_ATTRIBUTE_TYPE,
) -> Option<Vec<u8>> {
    let known = match (content.class, kind) {
        (ObjectClass::Certificate, CKA_CLASS) => number(CKO_CERTIFICATE),
        (ObjectClass::Data, CKA_CLASS) => number(CKO_DATA),
        (ObjectClass::PublicKey, CKA_CLASS) => number(CKO_PUBLIC_KEY),
        // Data objects have `CKA_ID` only if it was set.
        (ObjectClass::Data, CKA_ID) if content.id.as_bytes().is_empty() => None,
        (_, CKA_ID) => Some(content.id.as_bytes().to_vec()),
        (_, CKA_LABEL) => {
            Some(label_bytes(content.label.as_str(), stored_attribute(content, kind)).to_vec())
        }
        (ObjectClass::Certificate | ObjectClass::Data, CKA_VALUE) => Some(content.value.clone()),
        (ObjectClass::PublicKey, _) => public_key::attribute(&content.value, kind),
        (ObjectClass::Certificate, CKA_SUBJECT | CKA_ISSUER | CKA_SERIAL_NUMBER)
            if stored_attribute(content, kind).is_some() =>
        {
            None
        }
        (ObjectClass::Certificate, _) => certificate_attribute(&content.value, kind),
        (ObjectClass::Data, _) => None,
    };
    // Users can't mark their own objects as trusted.
    let stored =
        || stored_attribute(content, kind).filter(|_| kind != CKA_TRUSTED).map(<[u8]>::to_vec);
    let default = || {
        let row = DEFAULT_ATTRIBUTES
            .iter()
            .find(|row| row.0 == kind && row.1.contains(&content.class))?;
        match row.2 {
            Fallback::Flag(_) if kind == CKA_ENCAPSULATE => {
                flag(public_key::ml_kem_algorithm(&content.value).is_some())
            }
            Fallback::Flag(on) => flag(on),
            Fallback::Number(value) => number(value),
            Fallback::Empty => Some(Vec::new()),
        }
    };
    known.or_else(stored).or_else(default)
}

fn stored_attribute(content: &ObjectContent, kind: CK_ATTRIBUTE_TYPE) -> Option<&[u8]> {
    let found = content.attributes.iter().find(|attribute| attribute.code == code_of(kind));
    found.map(|attribute| &attribute.value[..])
}

fn certificate_attribute(der: &[u8], kind: CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>> {
    if kind == CKA_CHECK_VALUE {
        return Some(digest(&SHA1_FOR_LEGACY_USE_ONLY, der).as_ref()[..3].to_vec());
    }
    let certificate = Certificate::read(der).ok()?;
    let part = match kind {
        CKA_SUBJECT => certificate.subject,
        CKA_ISSUER => certificate.issuer,
        CKA_SERIAL_NUMBER => certificate.serial,
        CKA_PUBLIC_KEY_INFO => certificate.spki,
        _ => return None,
    };
    Some(part.to_vec())
}

/// The boolean attributes that are attributes of the engine.
pub(crate) const TEMPLATE_ATTRIBUTES: &[(CK_ATTRIBUTE_TYPE, Attribute)] = &[
    (CKA_SIGN, Attribute::Sign),
    (CKA_VERIFY, Attribute::Verify),
    (CKA_ENCRYPT, Attribute::Encrypt),
    (CKA_DECRYPT, Attribute::Decrypt),
    (CKA_WRAP, Attribute::Wrap),
    (CKA_UNWRAP, Attribute::Unwrap),
    (CKA_DERIVE, Attribute::Derive),
    (CKA_SENSITIVE, Attribute::Sensitive),
    (CKA_ALWAYS_SENSITIVE, Attribute::AlwaysSensitive),
    (CKA_EXTRACTABLE, Attribute::Extractable),
    (CKA_NEVER_EXTRACTABLE, Attribute::NeverExtractable),
    (CKA_PRIVATE, Attribute::Private),
    (CKA_TOKEN, Attribute::Token),
    (CKA_MODIFIABLE, Attribute::Modifiable),
    (CKA_DESTROYABLE, Attribute::Destroyable),
    (CKA_TRUSTED, Attribute::Trusted),
    (CKA_WRAP_WITH_TRUSTED, Attribute::WrapWithTrusted),
    (CKA_LOCAL, Attribute::Local),
];

/// Returns the engine's attribute for a boolean attribute of a key, if there is one. The engine's
/// `encrypt` and `decrypt` are `CKA_ENCAPSULATE` and `CKA_DECAPSULATE` on an ML-KEM key.
pub(crate) fn engine_attribute(kind: CK_ATTRIBUTE_TYPE, key: KeyAlgorithm) -> Option<Attribute> {
    match kind {
        CKA_ENCAPSULATE if key.is_ml_kem() => Some(Attribute::Encrypt),
        CKA_DECAPSULATE if key.is_ml_kem() => Some(Attribute::Decrypt),
        CKA_ENCRYPT | CKA_DECRYPT if key.is_ml_kem() => None,
        _ => TEMPLATE_ATTRIBUTES.iter().find(|row| row.0 == kind).map(|row| row.1),
    }
}

/// The boolean attributes that are usage options of the engine.
pub(crate) const OPTION_ATTRIBUTES: [(CK_ATTRIBUTE_TYPE, UsageOption); 2] = [
    (CKA_HSM_SHA1_SIGN, UsageOption::Sha1Sign),
    (CKA_HSM_READABLE_SECRETS, UsageOption::ReadableSecrets),
];

/// Encodes a wrapping key's constraints as a nested template.
fn nested(template: Option<AttributeTemplate>) -> Vec<u8> {
    let AttributeTemplate { on, off } = template.unwrap_or_default();
    let named = TEMPLATE_ATTRIBUTES
        .iter()
        .filter(|(_, attribute)| on.has(*attribute) || off.has(*attribute));
    let all = named.fold(Template::default(), |all, (kind, attribute)| {
        all.with_flag(*kind, on.has(*attribute))
    });
    all.to_bytes()
}

/// Encodes `CKA_ALLOWED_MECHANISMS`.
fn mechanisms(key: &Key) -> Vec<u8> {
    allowed_mechanisms(&key.info, &key.usage)
        .into_iter()
        .flat_map(CK_MECHANISM_TYPE::to_ne_bytes)
        .collect()
}

/// Returns `CKA_KEY_TYPE`. A generic secret may have been created with an HMAC type.
fn secret_type(key: &Key) -> CK_KEY_TYPE {
    if key.info.algorithm.is_aes() {
        return CKK_AES;
    }
    let stored =
        key.private.attribute(code_of(CKA_KEY_TYPE)).and_then(|value| value.try_into().ok());
    stored
        .map(CK_KEY_TYPE::from_ne_bytes)
        .filter(|stored| is_generic(*stored))
        .unwrap_or(CKK_GENERIC_SECRET)
}

/// Returns `CKA_KEY_GEN_MECHANISM`.
fn generation_mechanism(key: &Key) -> CK_MECHANISM_TYPE {
    if !key.attributes().has(Attribute::Local) {
        return CK_UNAVAILABLE_INFORMATION;
    }
    match key.info.algorithm {
        algorithm if algorithm.is_rsa() => CKM_RSA_PKCS_KEY_PAIR_GEN,
        algorithm if algorithm.is_ec() => CKM_EC_KEY_PAIR_GEN,
        algorithm if algorithm.is_ml_dsa() => CKM_ML_DSA_KEY_PAIR_GEN,
        algorithm if algorithm.is_ml_kem() => CKM_ML_KEM_KEY_PAIR_GEN,
        algorithm if algorithm.is_aes() => CKM_AES_KEY_GEN,
        KeyAlgorithm::Ed25519 => CKM_EC_EDWARDS_KEY_PAIR_GEN,
        _ => CKM_GENERIC_SECRET_KEY_GEN,
    }
}

#[expect(clippy::unnecessary_wraps, reason = "other attributes may be missing")]
fn number(number: CK_ULONG) -> Option<Vec<u8>> {
    Some(number.to_ne_bytes().to_vec())
}

#[expect(clippy::unnecessary_wraps, reason = "other attributes may be missing")]
fn flag(on: bool) -> Option<Vec<u8>> {
    Some(vec![on.into()])
}

#[cfg(test)]
mod tests;
