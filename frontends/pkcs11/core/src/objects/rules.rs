//! The table of attributes: what each function does with each attribute of each class of object.
//!
//! Every template passes through this table before anything is changed. A test compares it with
//! `docs/pkcs11-attributes.md`.

use std::borrow::Cow;

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_KEY_TYPE, CK_OBJECT_CLASS, CK_RV, CK_ULONG, CKA_ALLOWED_MECHANISMS,
    CKA_ALWAYS_AUTHENTICATE, CKA_ALWAYS_SENSITIVE, CKA_APPLICATION, CKA_CERTIFICATE_CATEGORY,
    CKA_CERTIFICATE_TYPE, CKA_CHECK_VALUE, CKA_CLASS, CKA_COEFFICIENT, CKA_COPYABLE,
    CKA_DECAPSULATE, CKA_DECRYPT, CKA_DERIVE, CKA_DERIVE_TEMPLATE, CKA_DESTROYABLE, CKA_EC_PARAMS,
    CKA_EC_POINT, CKA_ENCAPSULATE, CKA_ENCRYPT, CKA_END_DATE, CKA_EXPONENT_1, CKA_EXPONENT_2,
    CKA_EXTRACTABLE, CKA_HASH_OF_ISSUER_PUBLIC_KEY, CKA_HASH_OF_SUBJECT_PUBLIC_KEY, CKA_ID,
    CKA_ISSUER, CKA_JAVA_MIDP_SECURITY_DOMAIN, CKA_KEY_GEN_MECHANISM, CKA_KEY_TYPE, CKA_LABEL,
    CKA_LOCAL, CKA_MODIFIABLE, CKA_MODULUS, CKA_MODULUS_BITS, CKA_NAME_HASH_ALGORITHM,
    CKA_NEVER_EXTRACTABLE, CKA_OBJECT_ID, CKA_PARAMETER_SET, CKA_PRIME_1, CKA_PRIME_2, CKA_PRIVATE,
    CKA_PRIVATE_EXPONENT, CKA_PUBLIC_EXPONENT, CKA_PUBLIC_KEY_INFO, CKA_SEED, CKA_SENSITIVE,
    CKA_SERIAL_NUMBER, CKA_SIGN, CKA_SIGN_RECOVER, CKA_START_DATE, CKA_SUBJECT, CKA_TOKEN,
    CKA_TRUSTED, CKA_UNIQUE_ID, CKA_UNWRAP, CKA_UNWRAP_TEMPLATE, CKA_URL, CKA_VALUE, CKA_VALUE_LEN,
    CKA_VENDOR_DEFINED, CKA_VERIFY, CKA_VERIFY_RECOVER, CKA_WRAP, CKA_WRAP_TEMPLATE,
    CKA_WRAP_WITH_TRUSTED, CKK_EC, CKK_EC_EDWARDS, CKK_ML_DSA, CKK_ML_KEM, CKK_RSA,
    CKO_CERTIFICATE, CKO_DATA, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY,
    CKR_ATTRIBUTE_READ_ONLY, CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::MAX_GIVEN_NAME;

use crate::fault::{Fault, Result};
use crate::template::Template;
use crate::vendor::{CKA_HSM_READABLE_SECRETS, CKA_HSM_SHA1_SIGN};

/// A function that accepts a template: a column of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Create,
    Generate,
    Unwrap,
    Derive,
    Copy,
    Set,
}

/// The handling of an attribute by one function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handling {
    /// The object gets the value.
    Keep,
    /// The key gets the value, or a safer one with a warning. Strict mode refuses instead.
    Narrow,
    /// The value must be the one that the object has anyway.
    Check,
    /// Only false or an empty value is accepted.
    Unset,
    /// It can be turned on, but not off.
    On,
    /// It can be turned off, but not on.
    Off,
    /// It is read-only.
    Refuse,
    /// The function does not create objects of this class.
    NoCall,
}

/// The type of a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Flag,
    Number,
    Bytes,
    /// An id or a label.
    Name,
    /// `CK_DATE`, or empty.
    Date,
    /// An array of numbers.
    List,
}

struct Rule {
    kind: CK_ATTRIBUTE_TYPE,
    name: &'static str,
    classes: Classes,
    form: Form,
    /// Indexed by [`Call`].
    handling: [Handling; 6],
}

/// A set of object classes. A class's number is its bit position.
type Classes = u8;

const DATA: Classes = 1 << CKO_DATA;
const CERT: Classes = 1 << CKO_CERTIFICATE;
const PUBLIC: Classes = 1 << CKO_PUBLIC_KEY;
const PRIVATE: Classes = 1 << CKO_PRIVATE_KEY;
const SECRET: Classes = 1 << CKO_SECRET_KEY;
const PAIR: Classes = PUBLIC | PRIVATE;
const NON_PUBLIC: Classes = PRIVATE | SECRET;
const KEY: Classes = PAIR | SECRET;
const READABLE: Classes = DATA | CERT | PUBLIC;
const TRUSTABLE: Classes = CERT | PUBLIC | SECRET;
const ALL: Classes = READABLE | NON_PUBLIC;

/// Vendor attributes that NSS passes to every token: the "NSCP" range, and `CKA_NETSCAPE_DB`.
const NSS_ATTRIBUTES: [core::ops::RangeInclusive<CK_ATTRIBUTE_TYPE>; 2] =
    [0xce53_4350..=0xce53_ffff, 0xd5a0_db00..=0xd5a0_db00];

/// The rule for vendor attributes, which the token stores without interpreting them.
static VENDOR: Rule = Rule {
    kind: CKA_VENDOR_DEFINED,
    name: "a vendor attribute",
    classes: ALL,
    form: Form::Bytes,
    handling: [Handling::Keep; 6],
};

macro_rules! rules {
    ($($kind:ident ($classes:expr) $form:ident $($handling:ident)+;)*) => {
        static RULES: &[Rule] = &[$(Rule {
            kind: $kind,
            name: stringify!($kind),
            classes: $classes,
            form: Form::$form,
            handling: [$(Handling::$handling),+],
        }),*];
    };
}

rules! {
//  attribute                      classes         type   create gener. unwrap derive copy   set
    CKA_CLASS                      (ALL)           Number Check  Check  Check  Check  Refuse Refuse;
    CKA_TOKEN                      (ALL)           Flag   Keep   Keep   Keep   Keep   Keep   Refuse;
    CKA_PRIVATE                    (READABLE)      Flag   Keep   Keep   NoCall NoCall On     Refuse;
    CKA_PRIVATE                    (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Refuse Refuse;
    CKA_MODIFIABLE                 (READABLE)      Flag   Keep   Keep   NoCall NoCall Keep   Off;
    CKA_MODIFIABLE                 (NON_PUBLIC)    Flag   Keep   Keep   Keep   Keep   Off    Off;
    CKA_COPYABLE                   (READABLE)      Flag   Keep   Keep   NoCall NoCall Off    Off;
    CKA_COPYABLE                   (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_DESTROYABLE                (ALL)           Flag   Keep   Keep   Keep   Keep   Keep   Keep;
    CKA_LABEL                      (ALL)           Name   Keep   Keep   Keep   Keep   Keep   Keep;
    CKA_ID                         (ALL)           Name   Keep   Keep   Keep   Keep   Keep   Keep;
    CKA_UNIQUE_ID                  (ALL)           Bytes  Refuse Refuse Refuse Refuse Refuse Refuse;
    CKA_VALUE                      (DATA)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_VALUE                      (CERT|KEY)      Bytes  Keep   Refuse Refuse Refuse Refuse Refuse;
    CKA_APPLICATION                (DATA)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_OBJECT_ID                  (DATA)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_CERTIFICATE_TYPE           (CERT)          Number Check  NoCall NoCall NoCall Refuse Refuse;
    CKA_CERTIFICATE_CATEGORY       (CERT)          Number Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_JAVA_MIDP_SECURITY_DOMAIN  (CERT)          Number Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_NAME_HASH_ALGORITHM        (CERT)          Number Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_URL                        (CERT)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_HASH_OF_SUBJECT_PUBLIC_KEY (CERT)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_HASH_OF_ISSUER_PUBLIC_KEY  (CERT)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_ISSUER                     (CERT)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_SERIAL_NUMBER              (CERT)          Bytes  Keep   NoCall NoCall NoCall Keep   Keep;
    CKA_SUBJECT                    (CERT)          Bytes  Keep   NoCall NoCall NoCall Refuse Refuse;
    CKA_SUBJECT                    (PAIR)          Bytes  Keep   Keep   Keep   NoCall Keep   Keep;
    CKA_START_DATE                 (CERT|KEY)      Date   Keep   Keep   Keep   Keep   Keep   Keep;
    CKA_END_DATE                   (CERT|KEY)      Date   Keep   Keep   Keep   Keep   Keep   Keep;
    CKA_TRUSTED                    (TRUSTABLE)     Flag   Unset  Unset  Unset  Unset  Refuse Refuse;
    CKA_CHECK_VALUE                (CERT|SECRET)   Bytes  Check  Check  Check  Check  Refuse Refuse;
    CKA_KEY_TYPE                   (KEY)           Number Keep   Check  Keep   Keep   Refuse Refuse;
    CKA_LOCAL                      (KEY)           Flag   Refuse Refuse Refuse Refuse Refuse Refuse;
    CKA_KEY_GEN_MECHANISM          (KEY)           Number Refuse Refuse Refuse Refuse Refuse Refuse;
    CKA_ALLOWED_MECHANISMS         (KEY)           List   Keep   Keep   Keep   Keep   Refuse Refuse;
    CKA_SIGN                       (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_DECRYPT                    (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_UNWRAP                     (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_DERIVE                     (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_VERIFY                     (SECRET)        Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_ENCRYPT                    (SECRET)        Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_WRAP                       (SECRET)        Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_DERIVE                     (PUBLIC)        Flag   Keep   Keep   NoCall NoCall Keep   Keep;
    CKA_VERIFY                     (PUBLIC)        Flag   Keep   Keep   NoCall NoCall Keep   Keep;
    CKA_ENCRYPT                    (PUBLIC)        Flag   Keep   Narrow NoCall NoCall Keep   Keep;
    CKA_WRAP                       (PUBLIC)        Flag   Keep   Narrow NoCall NoCall Keep   Keep;
    CKA_VERIFY_RECOVER             (PUBLIC)        Flag   Keep   Keep   NoCall NoCall Keep   Keep;
    CKA_ENCAPSULATE                (PUBLIC)        Flag   Keep   Keep   NoCall NoCall Keep   Keep;
    CKA_SIGN_RECOVER               (PRIVATE)       Flag   Keep   Keep   Keep   NoCall Keep   Keep;
    CKA_DECAPSULATE                (PRIVATE)       Flag   Keep   Keep   Keep   NoCall Keep   Keep;
    CKA_SENSITIVE                  (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow On     On;
    CKA_EXTRACTABLE                (NON_PUBLIC)    Flag   Narrow Narrow Narrow Narrow Off    Off;
    CKA_WRAP_WITH_TRUSTED          (NON_PUBLIC)    Flag   Keep   Keep   Narrow Keep   On     On;
    CKA_ALWAYS_SENSITIVE           (NON_PUBLIC)    Flag   Refuse Refuse Refuse Refuse Refuse Refuse;
    CKA_NEVER_EXTRACTABLE          (NON_PUBLIC)    Flag   Refuse Refuse Refuse Refuse Refuse Refuse;
    CKA_ALWAYS_AUTHENTICATE        (NON_PUBLIC)    Flag   Unset  Unset  Unset  Unset  Refuse Refuse;
    CKA_WRAP_TEMPLATE              (PUBLIC|SECRET) Bytes  Keep   Keep   Keep   Keep   Refuse Refuse;
    CKA_UNWRAP_TEMPLATE            (NON_PUBLIC)    Bytes  Keep   Keep   Keep   Keep   Refuse Refuse;
    CKA_DERIVE_TEMPLATE            (NON_PUBLIC)    Bytes  Unset  Unset  Unset  Unset  Refuse Refuse;
    CKA_VALUE_LEN                  (SECRET)        Number Check  Keep   Check  Keep   Refuse Refuse;
    CKA_PUBLIC_KEY_INFO            (CERT|PRIVATE)  Bytes  Check  Refuse Check  NoCall Refuse Refuse;
    CKA_PUBLIC_KEY_INFO            (PUBLIC)        Bytes  Keep   Refuse NoCall NoCall Refuse Refuse;
    CKA_MODULUS                    (PAIR)          Bytes  Keep   Refuse Check  NoCall Refuse Refuse;
    CKA_MODULUS_BITS               (PAIR)          Number Check  Keep   Check  NoCall Refuse Refuse;
    CKA_PUBLIC_EXPONENT            (PAIR)          Bytes  Keep   Check  Check  NoCall Refuse Refuse;
    CKA_EC_PARAMS                  (PAIR)          Bytes  Keep   Keep   Check  NoCall Refuse Refuse;
    CKA_EC_POINT                   (PUBLIC)        Bytes  Keep   Refuse NoCall NoCall Refuse Refuse;
    CKA_EC_POINT                   (PRIVATE)       Bytes  Check  Refuse Check  NoCall Refuse Refuse;
    CKA_PARAMETER_SET              (PAIR)          Number Keep   Keep   Check  NoCall Refuse Refuse;
    CKA_PRIVATE_EXPONENT           (PRIVATE)       Bytes  Keep   Refuse Refuse NoCall Refuse Refuse;
    CKA_PRIME_1                    (PRIVATE)       Bytes  Keep   Refuse Refuse NoCall Refuse Refuse;
    CKA_PRIME_2                    (PRIVATE)       Bytes  Keep   Refuse Refuse NoCall Refuse Refuse;
    CKA_EXPONENT_1                 (PRIVATE)       Bytes  Check  Refuse Refuse NoCall Refuse Refuse;
    CKA_EXPONENT_2                 (PRIVATE)       Bytes  Check  Refuse Refuse NoCall Refuse Refuse;
    CKA_COEFFICIENT                (PRIVATE)       Bytes  Check  Refuse Refuse NoCall Refuse Refuse;
    CKA_SEED                       (PRIVATE)       Bytes  Keep   Refuse Refuse NoCall Refuse Refuse;
    CKA_HSM_SHA1_SIGN              (PRIVATE)       Flag   Keep   Keep   Keep   NoCall Off    Off;
    CKA_HSM_READABLE_SECRETS       (PRIVATE)       Flag   Keep   Keep   Keep   NoCall Off    Off;
}

/// Checks the template of a new object. Returns it without repeated attributes, and with each
/// boolean as 0 or 1. The caller compares the attributes to check with the object.
pub(crate) fn check_new(
    call: Call,
    class: CK_OBJECT_CLASS,
    key_type: Option<CK_KEY_TYPE>,
    template: &Template,
) -> Result<Template> {
    let template = normalize(call, class, key_type, template)?;
    for attribute in template.attributes() {
        let kind = attribute.kind;
        let is_set = attribute.value.iter().any(|byte| *byte != 0);
        match find(call, class, key_type, kind)?.handling[call as usize] {
            Handling::Keep | Handling::Narrow | Handling::Check => {}
            Handling::Unset if !is_set => {}
            Handling::Unset if kind == CKA_TRUSTED => {
                return Err(refusal(CKR_ATTRIBUTE_READ_ONLY, kind, "is set by an admin, with hsm"));
            }
            Handling::Unset => {
                return Err(refusal(CKR_ATTRIBUTE_VALUE_INVALID, kind, "is not supported"));
            }
            _ => return Err(refusal(CKR_ATTRIBUTE_READ_ONLY, kind, "is set by the token")),
        }
    }
    if template.number(CKA_CLASS)?.is_some_and(|requested| requested != class) {
        return Err(mismatch(CKA_CLASS));
    }
    Ok(template)
}

/// Checks the template of a copy or a change, and returns the attributes that differ from their
/// `current` values. Applications write back values that they have read, even read-only ones.
pub(crate) fn check_changes(
    call: Call,
    class: CK_OBJECT_CLASS,
    key_type: Option<CK_KEY_TYPE>,
    template: &Template,
    current: impl Fn(CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>>,
) -> Result<Template> {
    let mut changes = Vec::new();
    for attribute in normalize(call, class, key_type, template)?.attributes() {
        let kind = attribute.kind;
        if current(kind).is_some_and(|value| value == *attribute.value) {
            continue;
        }
        let reason = match (
            find(call, class, key_type, kind)?.handling[call as usize],
            &attribute.value[..],
        ) {
            (Handling::Keep, _) | (Handling::On, [1]) | (Handling::Off, [0]) => {
                changes.push(attribute.clone());
                continue;
            }
            (Handling::On, _) => "can't be turned off",
            (Handling::Off, _) => "can't be turned on",
            _ => "can't be changed",
        };
        return Err(refusal(CKR_ATTRIBUTE_READ_ONLY, kind, reason));
    }
    Ok(Template::new(changes))
}

/// Returns all attributes that objects of a class can have, except vendor attributes.
pub(crate) fn attributes_of(class: CK_OBJECT_CLASS) -> impl Iterator<Item = CK_ATTRIBUTE_TYPE> {
    RULES.iter().filter(move |rule| rule.classes & bit(class) != 0).map(|rule| rule.kind)
}

/// Whether the token stores the attribute without knowing it.
pub(crate) fn is_vendor_attribute(kind: CK_ATTRIBUTE_TYPE) -> bool {
    kind >= CKA_VENDOR_DEFINED && !RULES.iter().any(|rule| rule.kind == kind)
}

/// Returns the name of an attribute, for messages.
pub(crate) fn name(kind: CK_ATTRIBUTE_TYPE) -> Cow<'static, str> {
    match RULES.iter().find(|rule| rule.kind == kind) {
        Some(rule) => rule.name.into(),
        None => format!("the attribute {kind:#x}").into(),
    }
}

/// Returns an error that names the attribute.
pub(crate) fn refusal(code: CK_RV, kind: CK_ATTRIBUTE_TYPE, reason: &str) -> Fault {
    Fault::new(code, format!("{} {reason}", name(kind)))
}

/// Returns the error for an attribute whose value is not the one that the object would have.
pub(crate) fn mismatch(kind: CK_ATTRIBUTE_TYPE) -> Fault {
    refusal(CKR_TEMPLATE_INCONSISTENT, kind, "does not match the object")
}

/// Checks that the object has each attribute, and that each value is well-formed and unambiguous.
fn normalize(
    call: Call,
    class: CK_OBJECT_CLASS,
    key_type: Option<CK_KEY_TYPE>,
    template: &Template,
) -> Result<Template> {
    let mut normalized = Template::default();
    for attribute in template.attributes() {
        let kind = attribute.kind;
        let value = &attribute.value[..];
        let invalid = |reason: &str| Err(refusal(CKR_ATTRIBUTE_VALUE_INVALID, kind, reason));
        let value = match (find(call, class, key_type, kind)?.form, value.len()) {
            (Form::Flag, 1) if value != [0] => &[1],
            (Form::Flag, 1)
            | (Form::Bytes, _)
            | (Form::Name, ..=MAX_GIVEN_NAME)
            | (Form::Date, 0 | 8) => value,
            (Form::Number, length) if length == size_of::<CK_ULONG>() => value,
            (Form::List, length) if length.is_multiple_of(size_of::<CK_ULONG>()) => value,
            (Form::Name, _) => return invalid(&format!("has more than {MAX_GIVEN_NAME} bytes")),
            _ => return invalid("has a value of the wrong length"),
        };
        match normalized.bytes(kind) {
            None => normalized = normalized.with(kind, value.to_vec()),
            Some(earlier) if earlier == value => {}
            Some(_) => {
                return Err(refusal(CKR_TEMPLATE_INCONSISTENT, kind, "has two different values"));
            }
        }
    }
    Ok(normalized)
}

fn find(
    call: Call,
    class: CK_OBJECT_CLASS,
    key_type: Option<CK_KEY_TYPE>,
    kind: CK_ATTRIBUTE_TYPE,
) -> Result<&'static Rule> {
    let is_match = |rule: &&Rule| rule.kind == kind && rule.classes & bit(class) != 0;
    if let Some(rule) = RULES.iter().find(is_match)
        && key_type.is_none_or(|key_type| fits_key_type(kind, class, key_type))
    {
        return Ok(rule);
    }
    // On a key of the engines, another vendor's attribute may stand for a protection.
    let is_engine_key = bit(class) & NON_PUBLIC != 0 || call == Call::Generate;
    if is_vendor_attribute(kind)
        && (!is_engine_key || NSS_ATTRIBUTES.iter().any(|range| range.contains(&kind)))
    {
        return Ok(&VENDOR);
    }
    Err(refusal(
        CKR_ATTRIBUTE_TYPE_INVALID,
        kind,
        "does not exist on objects of this class and type",
    ))
}

fn fits_key_type(kind: CK_ATTRIBUTE_TYPE, class: CK_OBJECT_CLASS, key_type: CK_KEY_TYPE) -> bool {
    match kind {
        CKA_MODULUS | CKA_MODULUS_BITS | CKA_PUBLIC_EXPONENT | CKA_PRIVATE_EXPONENT
        | CKA_PRIME_1 | CKA_PRIME_2 | CKA_EXPONENT_1 | CKA_EXPONENT_2 | CKA_COEFFICIENT => {
            key_type == CKK_RSA
        }
        CKA_EC_PARAMS | CKA_EC_POINT => matches!(key_type, CKK_EC | CKK_EC_EDWARDS),
        CKA_PARAMETER_SET | CKA_SEED => matches!(key_type, CKK_ML_DSA | CKK_ML_KEM),
        CKA_VALUE if class == CKO_PUBLIC_KEY => matches!(key_type, CKK_ML_DSA | CKK_ML_KEM),
        CKA_VALUE => key_type != CKK_RSA,
        _ => true,
    }
}

fn bit(class: CK_OBJECT_CLASS) -> Classes {
    if class <= CKO_SECRET_KEY { 1 << class } else { 0 }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use cryptoki_sys::CKK_AES;

    use super::*;

    #[test]
    fn the_documentation_has_the_table() {
        let classes = ["data", "certificate", "public", "private", "secret"];
        // Attributes with the same classes and handling share a row.
        let mut rows: Vec<(String, Vec<&str>)> = Vec::new();
        for rule in RULES {
            let names = classes.iter().enumerate().filter(|(bit, _)| rule.classes >> bit & 1 == 1);
            let names: Vec<_> = names.map(|(_, name)| *name).collect();
            let names = if rule.classes == ALL { "all".to_owned() } else { names.join(", ") };
            let cells = rule.handling.map(|handling| match handling {
                Handling::NoCall => "–".to_owned(),
                other => format!("{other:?}").to_lowercase(),
            });
            let cells = format!("{names} | {}", cells.join(" | "));
            match rows.iter_mut().find(|(other, _)| *other == cells) {
                Some((_, attributes)) => attributes.push(rule.name),
                None => rows.push((cells, vec![rule.name])),
            }
        }
        let mut table = String::new();
        for (cells, attributes) in rows {
            writeln!(table, "| `{}` | {cells} |", attributes.join("`, `")).unwrap();
        }
        let page = include_str!("../../../../../docs/pkcs11-attributes.md");
        assert!(page.contains(&table), "docs/pkcs11-attributes.md should have:\n{table}");
    }

    #[test]
    fn each_attribute_has_one_rule_per_class() {
        for (index, rule) in RULES.iter().enumerate() {
            let overlaps =
                |other: &Rule| other.kind == rule.kind && other.classes & rule.classes != 0;
            assert!(!RULES[..index].iter().any(overlaps), "{}", rule.name);
        }
    }

    #[test]
    fn new_keys_refuse_attributes_that_they_cannot_keep() {
        let flag = |kind, on| Template::default().with_flag(kind, on);
        for (template, code) in [
            (flag(CKA_LOCAL, true), Some(CKR_ATTRIBUTE_READ_ONLY)),
            (flag(CKA_TRUSTED, true), Some(CKR_ATTRIBUTE_READ_ONLY)),
            (flag(CKA_ALWAYS_AUTHENTICATE, true), Some(CKR_ATTRIBUTE_VALUE_INVALID)),
            (flag(CKA_DERIVE_TEMPLATE, true), Some(CKR_ATTRIBUTE_VALUE_INVALID)),
            (flag(CKA_START_DATE, true), Some(CKR_ATTRIBUTE_VALUE_INVALID)),
            (flag(CKA_MODULUS, true), Some(CKR_ATTRIBUTE_TYPE_INVALID)),
            (flag(0x8000_0001, true), Some(CKR_ATTRIBUTE_TYPE_INVALID)),
            (flag(CKA_SIGN, true).with_flag(CKA_SIGN, false), Some(CKR_TEMPLATE_INCONSISTENT)),
            (Template::default().with_number(CKA_CLASS, 9), Some(CKR_TEMPLATE_INCONSISTENT)),
            (flag(CKA_SIGN, true).with(CKA_SIGN, vec![0xff]), None),
            (flag(CKA_TRUSTED, false), None),
            (flag(0xd5a0_db00, true), None),
        ] {
            let checked = check_new(Call::Generate, CKO_SECRET_KEY, Some(CKK_AES), &template);
            assert_eq!(
                checked.err().map(|fault| fault.code),
                code,
                "{}",
                name(template.attributes()[0].kind)
            );
        }
    }
}
