//! The `ListOldKeys` operation.

use serde::{Deserialize, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::list::at_most;
use crate::message::description::describe_without_details;
use crate::names::{KeyLabel, UserName};

/// Maximum number of keys in an [`OldKeyList`].
pub const MAX_OLD_KEYS: usize = 100;

/// Lists the cluster's keys that are in use, and whose types are no longer recommended. Requires no
/// login, but a local process of root or of the engine's own user.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListOldKeys;

/// The reply to [`ListOldKeys`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldKeyList {
    /// At most [`MAX_OLD_KEYS`] keys.
    #[serde(deserialize_with = "at_most::<MAX_OLD_KEYS, _, _>")]
    pub keys: Vec<OldKey>,
    /// Whether there are further ones.
    pub more: bool,
}

/// A key whose type is no longer recommended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldKey {
    /// Its purpose.
    pub role: OldKeyRole,
    /// Its type. Any RSA key below 3,072 bits counts as RSA-2048.
    pub algorithm: KeyAlgorithm,
}

/// The purpose of an [`OldKey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OldKeyRole {
    /// The key of the cluster's certificate.
    Cluster,
    /// A CA between that certificate and the trust anchor.
    ClusterIntermediate,
    /// The trust anchor.
    TrustAnchor,
    /// The trust anchor that is being replaced, and is still trusted.
    PreviousTrustAnchor,
    /// The key of a private CA.
    Ca {
        /// The key's owner.
        owner: UserName,
        /// The key's label.
        label: KeyLabel,
    },
    /// The key with which a user approves proposals.
    Approver(UserName),
    /// A user's second factor.
    SecondFactor(UserName),
}

impl KeyAlgorithm {
    /// Whether this type is no longer recommended for certificates and their issuers.
    pub const fn is_old_for_certificates(self) -> bool {
        matches!(self, Self::P256 | Self::Rsa2048)
    }
}

describe_without_details! {
    ListOldKeys => OldKeyList;
}
