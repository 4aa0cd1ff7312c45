//! A slot's policy for new keys. It decides what a template leaves open, because users can't change
//! the templates of a finished program. The engines' rules apply to the result.

use std::collections::BTreeMap;
use std::fmt;

use cryptoki_sys::{CK_KEY_TYPE, CKK_AES, CKK_EC, CKK_EC_EDWARDS, CKK_ML_DSA, CKK_ML_KEM, CKK_RSA};
use keycore_wire::{Attribute, Attributes, UsageOption};
use serde::Deserialize;

/// The location of a slot's settings, for messages that recommend one.
pub(crate) const IN_SLOT: &str = "in the [[slot]] of pkcs11.toml";

/// Advice for an operation that a key's purpose does not allow.
pub(crate) const PREFER_ADVICE: &str = "If the program creates its own keys, `prefer` in the \
                                        [[slot]] of pkcs11.toml selects their purpose";

/// The defaults for the new keys of a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyPolicy {
    pub(crate) prefer: Preferences,
    /// The default of `CKA_EXTRACTABLE`.
    pub(crate) extractable: bool,
    /// The options that keys get if their type and purpose can use them.
    pub(crate) options: Vec<KeyOption>,
}

/// Another token whose [`KeyPolicy`] and conventions a slot follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum Preset {
    /// For programs written for AWS CloudHSM. There, keys are extractable by default, and derive
    /// only if their template asks for it.
    #[serde(rename = "cloudhsm")]
    CloudHsm,
}

impl Preset {
    pub(super) fn policy(self) -> KeyPolicy {
        match self {
            Self::CloudHsm => KeyPolicy {
                prefer: Preferences(BTreeMap::from([(KeyKind::Ec, KeyPurpose::Derive)])),
                extractable: true,
                options: Vec::new(),
            },
        }
    }
}

/// The purpose for each key type, if a template requests none, or several that include it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "BTreeMap<KeyKind, KeyPurpose>")]
pub(crate) struct Preferences(pub(super) BTreeMap<KeyKind, KeyPurpose>);

impl Preferences {
    /// Returns the preferred purpose for a key type.
    pub(crate) fn get(&self, key_type: CK_KEY_TYPE) -> Option<KeyPurpose> {
        self.0.get(&KeyKind::new(key_type)?).copied()
    }
}

impl TryFrom<BTreeMap<KeyKind, KeyPurpose>> for Preferences {
    type Error = String;

    fn try_from(table: BTreeMap<KeyKind, KeyPurpose>) -> Result<Self, String> {
        match table.iter().find(|(kind, purpose)| !kind.purposes().contains(purpose)) {
            None => Ok(Self(table)),
            Some((kind, purpose)) => {
                let valid: Vec<_> = kind.purposes().iter().map(|it| format!("\"{it}\"")).collect();
                Err(format!("{kind} keys can't {purpose}: write {}", valid.join(" or ")))
            }
        }
    }
}

/// A key type that supports several purposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KeyKind {
    Rsa,
    Ec,
    Aes,
    GenericSecret,
}

impl KeyKind {
    /// Returns `None` for the types that have only one purpose.
    pub(crate) fn new(key_type: CK_KEY_TYPE) -> Option<Self> {
        match key_type {
            CKK_RSA => Some(Self::Rsa),
            CKK_EC => Some(Self::Ec),
            CKK_EC_EDWARDS | CKK_ML_DSA | CKK_ML_KEM => None,
            CKK_AES => Some(Self::Aes),
            _ => Some(Self::GenericSecret),
        }
    }

    /// Returns the supported purposes, the default first.
    pub(crate) fn purposes(self) -> &'static [KeyPurpose] {
        use KeyPurpose::{Derive, Encrypt, Sign, Wrap};
        match self {
            Self::Rsa => &[Sign, Encrypt, Wrap],
            Self::Ec | Self::GenericSecret => &[Sign, Derive],
            Self::Aes => &[Encrypt, Wrap, Sign, Derive],
        }
    }
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rsa => "rsa",
            Self::Ec => "ec",
            Self::Aes => "aes",
            Self::GenericSecret => "generic-secret",
        })
    }
}

/// The purpose of a key, named as in `hsm key … --usage`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KeyPurpose {
    Sign,
    Encrypt,
    Wrap,
    Derive,
}

impl KeyPurpose {
    pub(crate) fn usages(self) -> Attributes {
        match self {
            Self::Sign => Attributes::SIGN,
            Self::Encrypt => Attributes::ENCRYPT,
            Self::Wrap => Attributes::WRAP,
            Self::Derive => Attributes::DERIVE,
        }
    }
}

impl fmt::Display for KeyPurpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sign => "sign",
            Self::Encrypt => "encrypt",
            Self::Wrap => "wrap",
            Self::Derive => "derive",
        })
    }
}

/// An extension of a key's purpose, named as in `hsm key … --with`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KeyOption {
    /// For RSA keys that decrypt.
    Pkcs1Decrypt,
    /// For RSA keys that sign.
    Sha1Sign,
    /// For EC keys that derive, and ML-KEM keys.
    ReadableSecrets,
}

impl KeyOption {
    /// Returns the instruction that gives new keys this option.
    pub(crate) fn advice(self) -> String {
        let name = match self {
            Self::Pkcs1Decrypt => Attribute::Pkcs1Decrypt.name(),
            Self::Sha1Sign => UsageOption::Sha1Sign.name(),
            Self::ReadableSecrets => UsageOption::ReadableSecrets.name(),
        };
        format!("set key-options = [\"{name}\"] {IN_SLOT}, or use `hsm key … --with {name}`")
    }
}
