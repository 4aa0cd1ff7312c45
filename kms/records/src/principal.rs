//! Who calls the gateway, and how that is proved.

use aws_lc_rs::digest::{SHA256, digest};
use keycore_wire::{KeyId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::action::Action;
use crate::names::{AccessKeyId, PrincipalName, XksPrefix};
use crate::pattern::{ActionPattern, KeyPattern, Pattern};
use crate::record::Record;

/// A caller with its rights: what a user of IAM with its policies is at AWS.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Principal {
    /// Its name.
    pub name: PrincipalName,
    /// What it may do.
    pub actions: Vec<ActionPattern>,
    /// With which keys.
    pub keys: Vec<KeyPattern>,
    /// XKS: the callers for whom AWS KMS may ask; any if it is empty.
    pub aws_principals: Vec<Pattern>,
    /// XKS: the services through which they may encrypt and decrypt; any, or none, if it is empty.
    pub via_services: Vec<Pattern>,
}

impl Principal {
    /// Whether the action is among its actions.
    pub fn may(&self, action: Action) -> bool {
        self.actions.iter().any(|pattern| pattern.matches(action))
    }

    /// Whether a name such as `alias/orders` is among its keys.
    pub fn has_key(&self, name: &str) -> bool {
        self.keys.iter().any(|it| matches!(it, KeyPattern::Named(pattern) if pattern.matches(name)))
    }

    /// Whether the keys that `creator` has made are among its keys.
    pub fn has_keys_of(&self, creator: Option<&PrincipalName>) -> bool {
        creator == Some(&self.name) && self.keys.iter().any(|it| matches!(it, KeyPattern::Own))
    }
}

impl Record for Principal {
    const KIND: &'static str = "kms-principal:";

    fn name(&self) -> String {
        self.name.to_string()
    }
}

/// A way for a principal to prove who it is, to one of the APIs. The record has no secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessKey {
    /// What requests name it by.
    pub id: AccessKeyId,
    /// Whose it is.
    pub principal: PrincipalName,
    /// When it was made.
    pub created_at: UnixMillis,
    /// What requests are checked against.
    pub credential: Credential,
}

impl Record for AccessKey {
    const KIND: &'static str = "kms-access-key:";

    fn name(&self) -> String {
        self.id.to_string()
    }
}

/// What proves an access key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub enum Credential {
    /// Signatures of requests to the KMS API.
    Kms {
        /// The key in the engines that is `AWS4` and the secret.
        secret: KeyId,
    },
    /// Signatures of requests to the XKS API.
    Xks {
        /// The key in the engines that is `AWS4` and the secret.
        secret: KeyId,
        /// The path that it is good for.
        prefix: XksPrefix,
    },
    /// A token for the Transit API: the id, a dot, and the secret.
    Transit {
        /// See [`Credential::token_hash`].
        token_hash: [u8; 32],
    },
}

impl Credential {
    /// SHA-256 of a token. A token has 256 random bits, so it needs no salt and no slow hash.
    pub fn token_hash(token: &str) -> [u8; 32] {
        let hash = digest(&SHA256, token.as_bytes());
        core::array::from_fn(|at| hash.as_ref()[at])
    }

    /// The name of its API.
    pub fn api(&self) -> &'static str {
        match self {
            Self::Kms { .. } => "kms",
            Self::Xks { .. } => "xks",
            Self::Transit { .. } => "transit",
        }
    }

    /// Its key in the engines, if it has one.
    pub fn secret(&self) -> Option<KeyId> {
        match self {
            Self::Kms { secret } | Self::Xks { secret, .. } => Some(*secret),
            Self::Transit { .. } => None,
        }
    }
}
