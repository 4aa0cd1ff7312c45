use core::fmt;

use serde::{Deserialize, Serialize};

use crate::list::at_most;
use crate::message::ops::cluster::ClusterStatus;
use crate::message::words::{About, Approved, Described, Target, Words, plain};
use crate::secret::Secret;
use crate::session::UnixMillis;

/// Longest share or secret that unseals, in bytes, wherever it comes from.
pub const MAX_UNSEAL_PART: usize = 4096;

/// Most custodians.
pub const MAX_CUSTODIANS: usize = 16;

/// What unseals a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnsealMethod {
    /// A key of 32 random bytes or more, in each engine's configuration.
    Secret,
    /// A passphrase in each engine's configuration, stretched with Argon2id (RFC 9106).
    Passphrase,
    /// Custodians' shares (Shamir's scheme).
    Custodians {
        /// How many are needed: 2 to `of`.
        needed: u8,
        /// How many there are: at most 16.
        of: u8,
    },
}

impl fmt::Display for UnsealMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Custodians { needed, of } => write!(f, "{needed} of {of} custodians"),
            other => f.write_str(other.name()),
        }
    }
}

impl UnsealMethod {
    /// Returns the word that people read.
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Passphrase => "passphrase",
            Self::Custodians { .. } => "custodians",
        }
    }
}

/// How the cluster is unsealed, as one engine sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealStatus {
    /// What unseals the cluster.
    pub method: UnsealMethod,
    /// Number of custodians' shares that were given to this sealed engine.
    pub shares_given: u8,
    /// The generation of the cluster key that seals records now; none while the engine is sealed.
    pub generation: Option<u32>,
    /// How far a rotation of the cluster key is, while one goes on.
    pub resealing: Option<Resealing>,
}

/// How far a rotation of the cluster key is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resealing {
    /// Number of records that were checked and are sealed with the new generation.
    pub done: u64,
    /// Number of all records when the rotation began.
    pub total: u64,
}

/// Makes the cluster key, and sets what unseals it: the secret in the engine's configuration, as a
/// key or as a passphrase, or custodians' shares. Needs the state `Uninitialized`. Anybody who can
/// open the socket may do it, once.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct InitializeBy {
    /// What unseals the cluster from then on.
    pub method: UnsealMethod,
}

/// The reply to a request that sets what unseals a cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct NewUnseal {
    /// State of the cluster.
    pub status: Box<ClusterStatus>,
    /// The custodians' shares, `hsm-unseal-share-1-…`. No later reply contains them. Empty for
    /// other methods.
    pub shares: Vec<Secret>,
}

/// Changes what unseals the cluster to a new secret or passphrase, without interrupting the
/// cluster. Needs the role admin. Replicas that run go on. Replicas that start need the new secret
/// in their configuration. To change to custodians, use [`PrepareCustodians`] and
/// [`ConfirmCustodians`]: the new shares have to reach them first.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeUnseal {
    /// What unseals the cluster from then on; custodians are refused.
    pub method: UnsealMethod,
    /// The new secret, 16 bytes or more.
    pub secret: Option<Secret>,
}

impl Described for ChangeUnseal {
    type Reply = NewUnseal;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).once_done(reply, |_| self.method)
    }
}

impl Approved for ChangeUnseal {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words
            .line("unseal", self.method)
            .line("secret", if self.secret.is_some() { "set by the proposer" } else { "none" })
    }
}

/// Makes shares for new custodians. They don't unseal the cluster until [`ConfirmCustodians`]
/// proves that the custodians have them. Needs the role admin. A second request replaces the shares
/// of the first.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PrepareCustodians {
    /// How many shares are needed: 2 to `of`.
    pub needed: u8,
    /// How many there are: at most 16.
    pub of: u8,
}

impl PrepareCustodians {
    fn method(self) -> UnsealMethod {
        UnsealMethod::Custodians { needed: self.needed, of: self.of }
    }
}

impl Described for PrepareCustodians {
    type Reply = PreparedCustodians;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).once_done(reply, |_| self.method())
    }
}

impl Approved for PrepareCustodians {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words.line("unseal", self.method())
    }
}

/// Shares that unseal nothing yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct PreparedCustodians {
    /// The custodians' shares, `hsm-unseal-share-1-…`. No later reply contains them.
    pub shares: Vec<Secret>,
    /// Until when they can be confirmed.
    pub expires_at: UnixMillis,
}

/// Lets the prepared custodians unseal the cluster, and ends what unsealed it before. Needs the
/// role admin. Replicas that run go on. Replicas that start need the shares. If these shares
/// already unseal the cluster, the request changes nothing.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConfirmCustodians {
    /// At least as many shares as are needed, to prove that the custodians have them. Additional
    /// ones are checked, too. At most [`MAX_CUSTODIANS`].
    #[serde(deserialize_with = "at_most::<MAX_CUSTODIANS, _, _>")]
    pub shares: Vec<Secret>,
}

impl Described for ConfirmCustodians {
    type Reply = ClusterStatus;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        let method = reply.and_then(|status| status.unseal.as_ref()).map(|unseal| unseal.method);
        About::of(Target::Nothing).once_done(method.as_ref(), |method| *method)
    }
}

/// Makes a new generation of the cluster key, which seals records from then on. All existing
/// records are sealed again in the background. Then the old generation is deleted, and session
/// tokens that it signed are no longer valid. Needs the role admin.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RotateClusterKey;

impl Approved for RotateClusterKey {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words.line(
            "effect",
            "a new cluster key seals all users and keys anew; sessions that the old one vouches \
             for end",
        )
    }
}

/// Gives a sealed engine one custodian's share or, without custodians, the whole secret. The engine
/// keeps a share in locked memory until it is unsealed, or until ten minutes have passed since the
/// first share. Needs no login.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnsealCluster {
    /// `hsm-unseal-share-1-…`, or the unseal secret; at most [`MAX_UNSEAL_PART`] bytes.
    pub part: Secret,
}

impl Described for UnsealCluster {
    type Reply = ClusterStatus;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).once_done(reply, shares_or_unsealed)
    }
}

plain! {
    InitializeBy => NewUnseal;
    RotateClusterKey => ClusterStatus;
}

/// Returns what a sealed engine did with a share or secret.
fn shares_or_unsealed(status: &ClusterStatus) -> String {
    match status.unseal.as_deref() {
        Some(UnsealStatus {
            generation: None,
            method: UnsealMethod::Custodians { needed, .. },
            shares_given,
            ..
        }) => format!("{shares_given} of {needed} shares are in"),
        _ => "unsealed".to_owned(),
    }
}
