//! The paths at which the Transit API is served, and their settings.

use std::collections::BTreeMap;

use hsm_kms_records::{AliasName, KeyUsage};
use keycore_wire::Attributes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// The mount that always exists. Its keys have aliases without a prefix.
const DEFAULT_PATH: &str = "transit";

/// All mounts. No path is inside another.
#[derive(Debug, PartialEq)]
pub(crate) struct Mounts(Vec<Mount>);

impl Mounts {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Mount> {
        self.0.iter()
    }

    /// Returns the mount at the start of a path, and the segments that follow it.
    pub(crate) fn find<'a, T: AsRef<str>>(&self, path: &'a [T]) -> Option<(&Mount, &'a [T])> {
        self.iter().find_map(|mount| {
            let rest = mount.path.split('/').try_fold(path, |rest, segment| {
                rest.split_first().filter(|(next, _)| next.as_ref() == segment).map(|split| split.1)
            });
            Some((mount, rest?))
        })
    }
}

impl Default for Mounts {
    fn default() -> Self {
        Self(vec![Mount::new(DEFAULT_PATH.to_owned(), MountSettings::default())])
    }
}

impl<'de> Deserialize<'de> for Mounts {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let mut settings = BTreeMap::<String, MountSettings>::deserialize(source)?;
        settings.entry(DEFAULT_PATH.to_owned()).or_default();
        let mut mounts = Self(Vec::new());
        // A path sorts after the paths that contain it.
        for (path, settings) in settings {
            let segments: Vec<_> = path.split('/').collect();
            let problem = if segments.iter().any(|segment| matches!(*segment, "" | "." | ".."))
                || matches!(segments[0], "sys" | "auth")
                || format!("alias/{path}/k").parse::<AliasName>().is_err()
            {
                "must be a path such as sops or team/transit, with letters, digits or characters \
                 of _-. and outside sys, auth and aws"
                    .to_owned()
            } else if let Some((outer, _)) = mounts.find(&segments) {
                format!("is inside the mount {:?}; choose another path", outer.path)
            } else {
                mounts.0.push(Mount::new(path, settings));
                continue;
            };
            return Err(D::Error::custom(format!("the mount {path:?} {problem}")));
        }
        Ok(mounts)
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Mount {
    /// The part of a URL between `/v1/` and `/keys`.
    pub(crate) path: String,
    /// The text before a key's name in its alias. As in Vault, each mount has its own keys.
    pub(crate) alias_prefix: String,
    pub(crate) settings: MountSettings,
}

impl Mount {
    fn new(path: String, settings: MountSettings) -> Self {
        let alias_prefix =
            if path == DEFAULT_PATH { "alias/".to_owned() } else { format!("alias/{path}/") };
        Self { path, alias_prefix, settings }
    }

    /// Whether an alias names a key of this mount.
    pub(crate) fn has_alias(&self, alias: &str) -> bool {
        alias.strip_prefix(&self.alias_prefix).is_some_and(|name| !name.contains('/'))
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MountSettings {
    /// The usage of new RSA keys, unless the request has one.
    pub(crate) rsa_usage: RsaUsage,
    /// Whether a request for another AEAD cipher creates an AES-256-GCM key.
    pub(crate) substitute_aes: bool,
    /// Whether a version still signs and encrypts after its rotation, as in Vault.
    pub(crate) use_old_versions: bool,
}

/// The usage of an RSA key. In Vault every RSA key has both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RsaUsage {
    #[default]
    Sign,
    Encrypt,
    SignAndEncrypt,
}

impl RsaUsage {
    pub(crate) fn attributes(self) -> Attributes {
        match self {
            Self::Sign => KeyUsage::Sign.attributes(),
            Self::Encrypt => KeyUsage::Encrypt.attributes(),
            Self::SignAndEncrypt => Self::Sign.attributes().with(Self::Encrypt.attributes()),
        }
    }
}
