//! What `C_GetAttributeValue` answers: one table for keys, one for everything else.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_MECHANISM_TYPE, CK_ULONG, CK_UNAVAILABLE_INFORMATION,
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
    CKM_GENERIC_SECRET_KEY_GEN, CKM_ML_DSA_KEY_PAIR_GEN, CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_SHA_1,
    CKO_CERTIFICATE, CKO_DATA, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY,
};
use keycore_wire::{
    Attribute, AttributeTemplate, Attributes, KeyAlgorithm, ObjectClass, ObjectContent,
};

use crate::mechanism::table::allowed_mechanisms;
use crate::objects::certificate::Certificate;
use crate::objects::unique_id::{Half, UniqueId};
use crate::objects::{AttributeAnswer, Key, Object, public_key};
use crate::template::Template;

/// Objects that have an attribute, as a sum.
type Halves = u8;
const PRIVATE: Halves = 1;
const PUBLIC: Halves = 2;
const SECRET: Halves = 4;
const PAIR: Halves = PRIVATE + PUBLIC;
const HIDDEN: Halves = PRIVATE + SECRET;
const ANY: Halves = PAIR + SECRET;

/// Where the value of a key's attribute comes from.
enum Source {
    /// The same for all keys.
    Always(bool),
    /// Whether the key has one of these attributes of the engine.
    Has(Attributes),
    /// There is no value.
    Empty,
    /// It follows from the public key, if keys of this type have it.
    PublicKey,
    /// It is made from what is known of the key, if keys of this type have it.
    Made(fn(&Key) -> Option<Vec<u8>>),
    /// Nobody may read it. Keys of this type have it if the function says so.
    Secret(fn(KeyAlgorithm) -> bool),
}

use Source::{Always, Empty, Has, Made, PublicKey, Secret};

const fn has(attribute: Attribute) -> Source {
    Has(Attributes::of(&[attribute]))
}

/// Keys that sign: some only TLS handshakes, which whole messages are recognized by.
const SIGNS: Attributes = Attributes::of(&[Attribute::Sign]).with(Attributes::TLS_BOUND);
const VERIFIES: Attributes = SIGNS.with(Attributes::SIGN);

/// The attributes of keys.
#[rustfmt::skip]
const KEYS: &[(CK_ATTRIBUTE_TYPE, Halves, Source)] = &[
    (CKA_KEY_TYPE,            PAIR,    PublicKey),
    (CKA_KEY_TYPE,            SECRET,  Made(|key| number(secret_type(key.info.algorithm)))),
    (CKA_ID,                  ANY,     Made(|key| Some(key.id.clone()))),
    (CKA_LABEL,               ANY,     Made(|key| Some(key.label.clone().into_bytes()))),
    (CKA_TOKEN,               ANY,     has(Attribute::Token)),
    (CKA_PRIVATE,             HIDDEN,  Always(true)),
    (CKA_PRIVATE,             PUBLIC,  Always(false)),
    (CKA_MODIFIABLE,          ANY,     has(Attribute::Modifiable)),
    (CKA_DESTROYABLE,         ANY,     has(Attribute::Destroyable)),
    (CKA_COPYABLE,            ANY,     Made(|key| flag(!key.attributes().has(Attribute::Token)))),
    (CKA_LOCAL,               ANY,     has(Attribute::Local)),
    (CKA_KEY_GEN_MECHANISM,   ANY,     Made(|key| number(generated_by(key)))),
    (CKA_ALLOWED_MECHANISMS,  ANY,     Made(|key| Some(mechanisms(key)))),
    (CKA_START_DATE,          ANY,     Empty),
    (CKA_END_DATE,            ANY,     Empty),
    (CKA_SUBJECT,             PAIR,    Empty),

    (CKA_SIGN,                PRIVATE, Has(SIGNS)),
    (CKA_SIGN,                SECRET,  has(Attribute::Sign)),
    (CKA_SIGN_RECOVER,        PRIVATE, Always(false)),
    (CKA_VERIFY,              PUBLIC,  Has(VERIFIES)),
    (CKA_VERIFY,              SECRET,  has(Attribute::Verify)),
    (CKA_VERIFY_RECOVER,      PUBLIC,  Always(false)),
    (CKA_ENCRYPT,             PUBLIC + SECRET,  has(Attribute::Encrypt)),
    (CKA_DECRYPT,             HIDDEN,  has(Attribute::Decrypt)),
    (CKA_WRAP,                PUBLIC + SECRET,  has(Attribute::Wrap)),
    (CKA_UNWRAP,              HIDDEN,  has(Attribute::Unwrap)),
    (CKA_DERIVE,              HIDDEN,  has(Attribute::Derive)),
    (CKA_DERIVE,              PUBLIC,  Always(false)),
    (CKA_ENCAPSULATE,         PUBLIC,  Always(false)),
    (CKA_DECAPSULATE,         PRIVATE, Always(false)),

    // The engine's attribute only limits who can wrap the key. Nobody ever reads its value.
    (CKA_SENSITIVE,           HIDDEN,  Always(true)),
    (CKA_ALWAYS_SENSITIVE,    HIDDEN,  has(Attribute::AlwaysSensitive)),
    (CKA_EXTRACTABLE,         HIDDEN,  has(Attribute::Extractable)),
    (CKA_NEVER_EXTRACTABLE,   HIDDEN,  has(Attribute::NeverExtractable)),
    (CKA_ALWAYS_AUTHENTICATE, HIDDEN,  Always(false)),
    (CKA_TRUSTED,             PUBLIC + SECRET,  has(Attribute::Trusted)),
    (CKA_WRAP_WITH_TRUSTED,   HIDDEN,  has(Attribute::WrapWithTrusted)),
    (CKA_WRAP_TEMPLATE,       PUBLIC + SECRET,  Made(|key| Some(nested(key.info.wrap_template)))),
    (CKA_UNWRAP_TEMPLATE,     HIDDEN,  Made(|key| Some(nested(key.info.unwrap_template)))),
    (CKA_DERIVE_TEMPLATE,     HIDDEN,  Empty),

    (CKA_PUBLIC_KEY_INFO,     PAIR,    PublicKey),
    (CKA_MODULUS,             PAIR,    PublicKey),
    (CKA_PUBLIC_EXPONENT,     PAIR,    PublicKey),
    (CKA_MODULUS_BITS,        PUBLIC,  PublicKey),
    (CKA_EC_PARAMS,           PAIR,    PublicKey),
    (CKA_EC_POINT,            PAIR,    PublicKey),
    (CKA_PARAMETER_SET,       PAIR,    PublicKey),
    (CKA_VALUE,               PUBLIC,  PublicKey),

    (CKA_VALUE_LEN,           SECRET,  Made(|key| number(key.info.algorithm.secret_len()? as CK_ULONG))),
    (CKA_CHECK_VALUE,         SECRET,  Made(|key| (!key.is_shared()).then(|| key.info.check_value.to_vec()))),

    (CKA_VALUE,               PRIVATE, Secret(|algorithm| !algorithm.is_rsa())),
    (CKA_VALUE,               SECRET,  Secret(|_| true)),
    (CKA_SEED,                PRIVATE, Secret(KeyAlgorithm::is_ml_dsa)),
    (CKA_PRIVATE_EXPONENT,    PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_PRIME_1,             PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_PRIME_2,             PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_EXPONENT_1,          PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_EXPONENT_2,          PRIVATE, Secret(KeyAlgorithm::is_rsa)),
    (CKA_COEFFICIENT,         PRIVATE, Secret(KeyAlgorithm::is_rsa)),
];

/// Where the value of another object's attribute comes from, if its creator gave none.
enum Fallback {
    Flag(bool),
    Number(CK_ULONG),
    Nothing,
}

/// The attributes of certificates, data and public keys that don't follow from their value.
#[rustfmt::skip]
const OTHERS: &[(CK_ATTRIBUTE_TYPE, &[ObjectClass], Fallback)] = {
    use ObjectClass::{Certificate, Data, PublicKey};
    &[
    (CKA_PRIVATE,                    &[Certificate, Data, PublicKey], Fallback::Flag(false)),
    (CKA_MODIFIABLE,                 &[Certificate, Data, PublicKey], Fallback::Flag(true)),
    (CKA_COPYABLE,                   &[Certificate, Data, PublicKey], Fallback::Flag(true)),
    (CKA_DESTROYABLE,                &[Certificate, Data, PublicKey], Fallback::Flag(true)),
    (CKA_TRUSTED,                    &[Certificate, PublicKey],       Fallback::Flag(false)),
    (CKA_START_DATE,                 &[Certificate, PublicKey],       Fallback::Nothing),
    (CKA_END_DATE,                   &[Certificate, PublicKey],       Fallback::Nothing),
    (CKA_CERTIFICATE_TYPE,           &[Certificate],                  Fallback::Number(CKC_X_509)),
    (CKA_CERTIFICATE_CATEGORY,       &[Certificate],                  Fallback::Number(0)),
    (CKA_JAVA_MIDP_SECURITY_DOMAIN,  &[Certificate],                  Fallback::Number(0)),
    (CKA_NAME_HASH_ALGORITHM,        &[Certificate],                  Fallback::Number(CKM_SHA_1)),
    (CKA_URL,                        &[Certificate],                  Fallback::Nothing),
    (CKA_HASH_OF_SUBJECT_PUBLIC_KEY, &[Certificate],                  Fallback::Nothing),
    (CKA_HASH_OF_ISSUER_PUBLIC_KEY,  &[Certificate],                  Fallback::Nothing),
    (CKA_APPLICATION,                &[Data],                         Fallback::Nothing),
    (CKA_OBJECT_ID,                  &[Data],                         Fallback::Nothing),
    (CKA_SUBJECT,                    &[PublicKey],                    Fallback::Nothing),
    (CKA_LOCAL,                      &[PublicKey],                    Fallback::Flag(false)),
    (CKA_KEY_GEN_MECHANISM,          &[PublicKey], Fallback::Number(CK_UNAVAILABLE_INFORMATION)),
    (CKA_VERIFY,                     &[PublicKey],                    Fallback::Flag(true)),
    (CKA_VERIFY_RECOVER,             &[PublicKey],                    Fallback::Flag(false)),
    (CKA_ENCRYPT,                    &[PublicKey],                    Fallback::Flag(true)),
    (CKA_WRAP,                       &[PublicKey],                    Fallback::Flag(false)),
    (CKA_DERIVE,                     &[PublicKey],                    Fallback::Flag(false)),
    (CKA_ENCAPSULATE,                &[PublicKey],                    Fallback::Flag(false)),
    (CKA_WRAP_TEMPLATE,              &[PublicKey],                    Fallback::Nothing),
    ]
};

/// Attributes that follow from the value of a certificate or a public key.
const FROM_VALUE: &[CK_ATTRIBUTE_TYPE] = &[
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
    /// Answers for one attribute.
    pub(crate) fn attribute(&self, kind: CK_ATTRIBUTE_TYPE) -> AttributeAnswer {
        let found = match self {
            Self::PrivateKey(key) => return key.attribute(Half::Private, kind),
            Self::PublicKey(key) => return key.attribute(Half::Public, kind),
            Self::SecretKey(key) => return key.attribute(Half::Secret, kind),
            Self::Stored(object) => match kind {
                CKA_TOKEN => flag(true),
                CKA_UNIQUE_ID => Some(UniqueId::Stored(object.id).to_string().into_bytes()),
                _ => of_content(&object.content, kind),
            },
            Self::OfSession(object) => object.attributes.bytes(kind).map(<[u8]>::to_vec),
        };
        found.map_or(AttributeAnswer::Unknown, AttributeAnswer::Value)
    }

    /// Whether an attribute is on.
    pub(crate) fn is(&self, kind: CK_ATTRIBUTE_TYPE) -> bool {
        matches!(self.attribute(kind), AttributeAnswer::Value(value) if value == [1])
    }

    /// Whether it has all attributes of a template, with the same values.
    pub(crate) fn fits(&self, template: &Template) -> bool {
        template.attributes().iter().all(|wanted| {
            matches!(self.attribute(wanted.kind), AttributeAnswer::Value(value) if value == *wanted.value)
        })
    }
}

impl Key {
    fn attribute(&self, half: Half, kind: CK_ATTRIBUTE_TYPE) -> AttributeAnswer {
        let (class, halves) = match half {
            Half::Private => (CKO_PRIVATE_KEY, PRIVATE),
            Half::Public => (CKO_PUBLIC_KEY, PUBLIC),
            Half::Secret => (CKO_SECRET_KEY, SECRET),
        };
        let value = match kind {
            CKA_CLASS => number(class),
            CKA_UNIQUE_ID => Some(UniqueId::Key(self.info.id, half).to_string().into_bytes()),
            _ => match KEYS.iter().find(|row| row.0 == kind && row.1 & halves != 0) {
                Some((_, _, source)) => match source {
                    Always(on) => flag(*on),
                    Has(attributes) => flag(self.attributes().has_any(*attributes)),
                    Empty => Some(Vec::new()),
                    PublicKey => public_key::attribute(&self.spki, kind),
                    Made(make) => make(self),
                    Secret(has_it) if has_it(self.info.algorithm) => {
                        return AttributeAnswer::Sensitive;
                    }
                    Secret(_) => None,
                },
                None => None,
            },
        };
        value.map_or(AttributeAnswer::Unknown, AttributeAnswer::Value)
    }
}

/// The number that engines store an attribute by.
#[allow(clippy::useless_conversion, reason = "it has 32 bits on Windows")]
pub(crate) fn code_of(kind: CK_ATTRIBUTE_TYPE) -> u64 {
    kind.into()
}

/// Whether keys have this attribute.
pub(crate) fn is_of_keys(kind: CK_ATTRIBUTE_TYPE) -> bool {
    matches!(kind, CKA_CLASS | CKA_UNIQUE_ID) || KEYS.iter().any(|row| row.0 == kind)
}

/// Whether an attribute of an object of this class is not kept, because it is known anyway.
pub(crate) fn follows(class: ObjectClass, kind: CK_ATTRIBUTE_TYPE) -> bool {
    matches!(kind, CKA_CLASS | CKA_TOKEN | CKA_ID | CKA_LABEL | CKA_VALUE | CKA_CERTIFICATE_TYPE)
        || kind == CKA_TRUSTED
        || class == ObjectClass::Certificate && FROM_VALUE.contains(&kind)
        || class == ObjectClass::PublicKey && FROM_VALUE.contains(&kind) && kind != CKA_SUBJECT
}

/// Returns all attributes that an object of a session has.
pub(crate) fn of_session_object(content: &ObjectContent, id: UniqueId) -> Template {
    let kinds = [CKA_CLASS, CKA_ID, CKA_LABEL, CKA_VALUE].iter();
    let kinds = kinds.chain(FROM_VALUE).copied().chain(OTHERS.iter().map(|row| row.0));
    let mut kinds: Vec<_> = kinds
        .chain(content.attributes.iter().map(|attribute| attribute.code as CK_ATTRIBUTE_TYPE))
        .collect();
    kinds.sort_unstable();
    kinds.dedup();
    let known = Template::default()
        .with_flag(CKA_TOKEN, false)
        .with(CKA_UNIQUE_ID, id.to_string().into_bytes());
    kinds.into_iter().fold(known, |all, kind| match of_content(content, kind) {
        Some(value) => all.with(kind, value),
        None => all,
    })
}

/// Returns an attribute of a certificate, of data or of a public key.
fn of_content(content: &ObjectContent, kind: CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>> {
    let known = match (content.class, kind) {
        (ObjectClass::Certificate, CKA_CLASS) => number(CKO_CERTIFICATE),
        (ObjectClass::Data, CKA_CLASS) => number(CKO_DATA),
        (ObjectClass::PublicKey, CKA_CLASS) => number(CKO_PUBLIC_KEY),
        // Data has no id of its own.
        (ObjectClass::Data, CKA_ID) if content.id.as_bytes().is_empty() => None,
        (_, CKA_ID) => Some(content.id.as_bytes().to_vec()),
        (_, CKA_LABEL) => Some(content.label.as_str().as_bytes().to_vec()),
        (ObjectClass::Certificate | ObjectClass::Data, CKA_VALUE) => Some(content.value.clone()),
        (ObjectClass::PublicKey, _) => public_key::attribute(&content.value, kind),
        (ObjectClass::Certificate, _) => of_certificate(&content.value, kind),
        (ObjectClass::Data, _) => None,
    };
    let given = || {
        // No user can say that an object of its own is trusted.
        let of_kind = |attribute: &&keycore_wire::ObjectAttribute| {
            attribute.code == code_of(kind) && kind != CKA_TRUSTED
        };
        content.attributes.iter().find(of_kind).map(|attribute| attribute.value.clone())
    };
    let default = || {
        let row = OTHERS.iter().find(|row| row.0 == kind && row.1.contains(&content.class))?;
        match row.2 {
            Fallback::Flag(on) => flag(on),
            Fallback::Number(value) => number(value),
            Fallback::Nothing => Some(Vec::new()),
        }
    };
    known.or_else(given).or_else(default)
}

fn of_certificate(der: &[u8], kind: CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>> {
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

/// The attributes of the engine that templates of wrapping keys can name.
pub(crate) const IN_TEMPLATES: &[(CK_ATTRIBUTE_TYPE, Attribute)] = &[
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

/// Writes what a wrapping key demands as a template.
fn nested(template: Option<AttributeTemplate>) -> Vec<u8> {
    let AttributeTemplate { on, off } = template.unwrap_or_default();
    let named =
        IN_TEMPLATES.iter().filter(|(_, attribute)| on.has(*attribute) || off.has(*attribute));
    let all = named.fold(Template::default(), |all, (kind, attribute)| {
        all.with_flag(*kind, on.has(*attribute))
    });
    all.to_bytes()
}

/// Returns the mechanisms that a key works with, one number after the other.
fn mechanisms(key: &Key) -> Vec<u8> {
    allowed_mechanisms(&key.info).into_iter().flat_map(CK_MECHANISM_TYPE::to_ne_bytes).collect()
}

fn secret_type(algorithm: KeyAlgorithm) -> CK_ULONG {
    if algorithm.is_aes() { CKK_AES } else { CKK_GENERIC_SECRET }
}

/// Returns the mechanism that a key was generated by.
fn generated_by(key: &Key) -> CK_MECHANISM_TYPE {
    if !key.attributes().has(Attribute::Local) {
        return CK_UNAVAILABLE_INFORMATION;
    }
    match key.info.algorithm {
        algorithm if algorithm.is_rsa() => CKM_RSA_PKCS_KEY_PAIR_GEN,
        algorithm if algorithm.is_ec() => CKM_EC_KEY_PAIR_GEN,
        algorithm if algorithm.is_ml_dsa() => CKM_ML_DSA_KEY_PAIR_GEN,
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
