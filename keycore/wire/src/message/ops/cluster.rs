use serde::{Deserialize, Serialize};

use crate::ids::ClusterId;
use crate::message::ops::identity::ClusterCertificateStatus;
use crate::message::ops::unseal::UnsealStatus;
use crate::message::words::{About, Described, plain};
use crate::names::{UserName, ZoneName};
use crate::refusal::Refusal;
use crate::secret::Secret;
use crate::session::UnixMillis;

/// State of a cluster, in CloudHSM's words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterState {
    /// The store is empty.
    Uninitialized,
    /// The cluster key exists; nobody can log in yet.
    Initialized,
    /// The first admin exists.
    Active,
    /// The cluster exists, and this engine waits to be unsealed.
    Sealed,
}

impl ClusterState {
    /// Returns the word that people read.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uninitialized => "uninitialized",
            Self::Initialized => "initialized",
            Self::Active => "active",
            Self::Sealed => "sealed",
        }
    }
}

/// Asks for the cluster's and this engine's state. Needs no login.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ClusterInfo;

/// State of the cluster as one engine sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster, once it is initialized.
    pub cluster: Option<ClusterId>,
    /// The state of the cluster.
    pub state: ClusterState,
    /// The answering replica's number on its machine, from 0.
    pub replica: u16,
    /// The answering engine's process id.
    pub pid: u32,
    /// The answering engine's version.
    pub version: String,
    /// When that engine started.
    pub started_at: UnixMillis,
    /// The newest revision of the store that the engine has seen. Every change of users and keys
    /// increases it.
    pub revision: u64,
    /// Users in the cluster.
    pub users: u32,
    /// Keys in the cluster.
    pub keys: u64,
    /// The self-test that failed, if one did. The engine then only answers questions about its own
    /// state.
    pub failed_self_test: Option<String>,
    /// The backup that the cluster was restored from, if it was.
    pub restored: Option<Box<RestoredFrom>>,
    /// State of its backups, once one was made or failed.
    pub backups: Option<Box<BackupHealth>>,
    /// How the cluster is unsealed, once it has a cluster key.
    pub unseal: Option<Box<UnsealStatus>>,
    /// Where the answering engine runs, if its configuration says so.
    pub zone: Option<ZoneName>,
    /// Open connections to the answering engine, including this one.
    pub connections: u32,
    /// How many of these connections are logged in.
    pub sessions: u32,
    /// The certificate that the engines show on the network, once it is set; none while the engine
    /// is sealed.
    pub certificate: Option<Box<ClusterCertificateStatus>>,
}

/// Which backup a cluster was restored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredFrom {
    /// The revision of the store in the backup. Later changes are lost.
    pub revision: u64,
    /// When the backup was made.
    pub made_at: UnixMillis,
    /// When the cluster was restored.
    pub restored_at: UnixMillis,
}

/// State of a cluster's backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHealth {
    /// When the last backup was made.
    pub made_at: Option<UnixMillis>,
    /// The name of the last backup.
    pub name: String,
    /// Failures since then.
    pub failures: u32,
    /// The last of these failures; empty if there was none.
    pub failure: String,
}

/// Asks what stops the answering engine from working. Needs no login, and costs the engine next to
/// nothing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct EngineHealth;

/// What stops an engine from working at the moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineTroubles {
    /// The refusals that requests get while the troubles last: a full disk, a store or an audit log
    /// that fails, a failed self-test, a sealed engine. Empty if the engine works.
    pub troubles: Vec<Refusal>,
}

/// Makes the cluster key, and seals it with the secret in the engine's configuration. Needs the
/// state `Uninitialized`. Anybody who can open the socket may do it, once.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct InitializeCluster;

/// Makes the first admin. Needs the state `Initialized`. Anybody who can open the socket may do it,
/// once.
#[derive(Debug, Serialize, Deserialize)]
pub struct ActivateCluster {
    /// The first admin's name.
    pub admin: UserName,
    /// Its password.
    pub password: Secret,
}

impl Described for ActivateCluster {
    type Reply = ClusterStatus;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::user(&self.admin)
    }
}

plain! {
    ClusterInfo => ClusterStatus;
    EngineHealth => EngineTroubles;
    InitializeCluster => ClusterStatus;
}
