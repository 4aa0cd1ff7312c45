//! Checks parameters against the constraints of AWS's API model, before any key is looked up.
//!
//! A violation is a `ValidationException`, as at AWS. A value that is valid there and not offered
//! here passes, and its handler refuses it by name.

use core::ops::RangeInclusive;

use serde_json::Value;

use super::algorithms::ML_KEM;
use crate::error::Result;
use crate::fields::{Fields, missing, must_be};

/// Size limit of an encryption context in bytes. Each pair counts four extra bytes.
const MAX_CONTEXT_LEN: usize = 8192;

const TAG_KEY: Constraint = Constraint::Text(1..=128);

const KEY_PAIR_SPECS: &str = "RSA_2048 RSA_3072 RSA_4096 ECC_NIST_P256 ECC_NIST_P384 \
    ECC_NIST_P521 ECC_SECG_P256K1 ECC_NIST_EDWARDS25519 ML_DSA_44 ML_DSA_65 ML_DSA_87 ML_KEM_512 \
    ML_KEM_768 ML_KEM_1024 SM2";

/// The parameters of an operation.
pub(super) struct Parameters {
    pub(super) required: &'static [&'static str],
    pub(super) all: &'static [&'static str],
}

impl Parameters {
    pub(super) fn validate(&self, operation: &str, fields: Fields<'_>) -> Result<()> {
        fields.deny_unknown(self.all)?;
        for (name, value) in fields.0.iter().filter(|(_, value)| !value.is_null()) {
            Constraint::for_parameter(operation, name).check(name, value)?;
        }
        let absent = self.required.iter().find(|name| fields.value(name).is_none());
        absent.map_or(Ok(()), |name| Err(missing(name)))
    }
}

enum Constraint {
    /// A string with this many characters.
    Text(RangeInclusive<usize>),
    /// Base64 of 1 to this many bytes.
    Blob(usize),
    Number(RangeInclusive<u64>),
    /// Lists of names, separated by spaces.
    OneOf(&'static [&'static str]),
    /// A list with at most this many items.
    List(usize, &'static Self),
    Flag,
    Timestamp,
    AliasName,
    Context,
    Tag,
}

impl Constraint {
    fn for_parameter(operation: &str, name: &str) -> Self {
        match name {
            "KeyId" | "SourceKeyId" | "DestinationKeyId" | "TargetKeyId" => Self::Text(1..=2048),
            "Plaintext" | "Message" => Self::Blob(4096),
            "CiphertextBlob"
            | "SharedSecretCiphertextBlob"
            | "Signature"
            | "Mac"
            | "ImportToken"
            | "EncryptedKeyMaterial" => Self::Blob(6144),
            "EncryptionContext" | "SourceEncryptionContext" | "DestinationEncryptionContext" => {
                Self::Context
            }
            "DryRun" | "MultiRegion" | "BypassPolicyLockoutSafetyCheck" => Self::Flag,
            "AliasName" => Self::AliasName,
            "CustomKeyStoreId" => Self::Text(1..=64),
            "CustomKeyStoreName" | "GranteePrincipal" | "RetiringPrincipal" => Self::Text(1..=256),
            "Description" => Self::Text(0..=8192),
            "GrantId" | "GranteeServicePrincipal" | "RetiringServicePrincipal" | "PolicyName" => {
                Self::Text(1..=128)
            }
            "GrantTokens" => Self::List(10, const { &Self::Text(1..=8192) }),
            "KeyMaterialDescription" => Self::Text(0..=256),
            "KeyMaterialId" => Self::Text(64..=64),
            "Limit" => Self::Number(1..=1000),
            "Marker" => Self::Text(1..=1024),
            "NumberOfBytes" => Self::Number(1..=1024),
            "PendingWindowInDays" => Self::Number(7..=30),
            "Policy" => Self::Text(1..=131_072),
            "RotationPeriodInDays" => Self::Number(90..=2560),
            "TagKeys" => Self::List(usize::MAX, &TAG_KEY),
            "Tags" => Self::List(usize::MAX, &Self::Tag),
            "ValidTo" => Self::Timestamp,
            "KeySpec" if operation != "CreateKey" => Self::OneOf(&["AES_256 AES_128"]),
            _ => Self::OneOf(enumeration(name)),
        }
    }

    fn check(&self, name: &str, value: &Value) -> Result<()> {
        let expected = match self {
            Self::List(max, item) => match value.as_array().filter(|list| list.len() <= *max) {
                Some(list) => return list.iter().try_for_each(|value| item.check(name, value)),
                None if *max == usize::MAX => "a list".to_owned(),
                None => format!("a list of at most {max} items"),
            },
            Self::Tag => {
                let tag = Fields::from_value("A tag", value)?;
                tag.deny_unknown(&["TagKey", "TagValue"])?;
                let members = [("TagKey", TAG_KEY), ("TagValue", Self::Text(0..=256))];
                return members.iter().try_for_each(|(name, constraint)| {
                    constraint.check(name, tag.value(name).ok_or_else(|| missing(name))?)
                });
            }
            _ if self.accepts(value) == Some(true) => return Ok(()),
            Self::Text(length) => format!("{} to {} characters", length.start(), length.end()),
            Self::Blob(max) => format!("1 to {max} bytes in Base64"),
            Self::Number(range) => format!("a number from {} to {}", range.start(), range.end()),
            Self::OneOf(lists) => format!("one of: {}", lists.join(" ").replace(' ', ", ")),
            Self::Flag => "true or false".to_owned(),
            Self::Timestamp => "seconds since the Unix epoch".to_owned(),
            Self::AliasName => {
                "alias/ and at most 250 letters, digits or characters of /_-.".into()
            }
            Self::Context => format!("a map of strings, at most {MAX_CONTEXT_LEN} bytes"),
        };
        Err(must_be(name, expected))
    }

    /// Returns whether a scalar or a context is valid; `None` if it has the wrong type.
    fn accepts(&self, value: &Value) -> Option<bool> {
        Some(match self {
            Self::Text(length) => length.contains(&value.as_str()?.chars().count()),
            Self::Blob(max) => {
                let digits = value.as_str()?.bytes().filter(|byte| !b"=\r\n".contains(byte));
                (1..=*max).contains(&(digits.count() * 3 / 4))
            }
            Self::Number(range) => {
                range.contains(&value.as_u64().or_else(|| value.as_str()?.parse().ok())?)
            }
            Self::OneOf(lists) => {
                let text = value.as_str()?;
                lists.iter().flat_map(|list| list.split(' ')).any(|name| name == text)
            }
            Self::Flag => value.is_boolean() || value == "true" || value == "false",
            Self::Timestamp => value.is_number(),
            Self::AliasName => {
                let name = value.as_str()?.strip_prefix("alias/")?;
                let is_allowed =
                    |byte: u8| byte.is_ascii_alphanumeric() || b":/_-.".contains(&byte);
                name.len() <= 250 && name.bytes().all(is_allowed)
            }
            Self::Context => {
                let pairs = value.as_object()?.iter();
                let sizes = pairs.map(|(key, value)| Some(4 + key.len() + value.as_str()?.len()));
                sizes.sum::<Option<usize>>()? <= MAX_CONTEXT_LEN
            }
            Self::List(..) | Self::Tag => false,
        })
    }
}

/// Returns the values that AWS defines for a parameter. An unlisted parameter accepts none.
fn enumeration(name: &str) -> &'static [&'static str] {
    match name {
        "EncryptionAlgorithm" | "SourceEncryptionAlgorithm" | "DestinationEncryptionAlgorithm" => {
            &["SYMMETRIC_DEFAULT RSAES_OAEP_SHA_1 RSAES_OAEP_SHA_256 SM2PKE"]
        }
        "EncapsulationAlgorithm" => &[ML_KEM],
        "ExpirationModel" => &["KEY_MATERIAL_EXPIRES KEY_MATERIAL_DOES_NOT_EXPIRE"],
        "ImportType" => &["NEW_KEY_MATERIAL EXISTING_KEY_MATERIAL"],
        "IncludeKeyMaterial" => &["ALL_KEY_MATERIAL ROTATIONS_ONLY"],
        "KeyPairSpec" => &[KEY_PAIR_SPECS],
        "KeySpec" | "CustomerMasterKeySpec" => {
            &["SYMMETRIC_DEFAULT HMAC_224 HMAC_256 HMAC_384 HMAC_512", KEY_PAIR_SPECS]
        }
        "KeyUsage" => &[
            "ENCRYPT_DECRYPT SIGN_VERIFY GENERATE_VERIFY_MAC",
            "KEY_AGREEMENT ENCAPSULATE_DECAPSULATE",
        ],
        "MacAlgorithm" => &["HMAC_SHA_224 HMAC_SHA_256 HMAC_SHA_384 HMAC_SHA_512"],
        "MessageType" => &["RAW DIGEST EXTERNAL_MU PRE_HASH"],
        "Origin" => &["AWS_KMS EXTERNAL AWS_CLOUDHSM EXTERNAL_KEY_STORE"],
        "SigningAlgorithm" => &[
            "RSASSA_PSS_SHA_256 RSASSA_PSS_SHA_384 RSASSA_PSS_SHA_512",
            "RSASSA_PKCS1_V1_5_SHA_256 RSASSA_PKCS1_V1_5_SHA_384 RSASSA_PKCS1_V1_5_SHA_512",
            "ECDSA_SHA_256 ECDSA_SHA_384 ECDSA_SHA_512",
            "ED25519_SHA_512 ED25519_PH_SHA_512 ML_DSA_SHAKE_256 SM2DSA",
        ],
        "WrappingAlgorithm" => &[
            "RSAES_OAEP_SHA_1 RSAES_OAEP_SHA_256 RSA_AES_KEY_WRAP_SHA_1 RSA_AES_KEY_WRAP_SHA_256",
            "RSAES_PKCS1_V1_5 SM2PKE",
        ],
        "WrappingKeySpec" => &["RSA_2048 RSA_3072 RSA_4096 SM2"],
        _ => &[],
    }
}
