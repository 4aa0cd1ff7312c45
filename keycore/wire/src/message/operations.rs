//! The table of operations: all their properties except their fields and their descriptions.

use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::ops::quorum::QuorumService;
use crate::message::reply::{Reply, ReplyContent, ReplyError, decode_reply};
use crate::message::request::{Operation, Repeat, decode_content, operations};
use crate::names::UserName;
use crate::refusal::{Refusal, RefusalCode};

// The columns (the types below have the details):
//   repeat    whether the request can be retried after a lost reply
//   record    how success is audited: asynchronously (`soon`), on disk before the reply (`synced`),
//             or both before and after the operation (`twice`)
//   cost      the class of slow work, or `now` if it can run on the event loop
//   secret    request or reply holds a secret, so their buffers are wiped
//   quick     a healthy engine answers within milliseconds, so clients hedge a late request
//   health    which unhealthy engines also answer: `failed` (a self-test), `sealed`, `either` of
//             these, `behind` (also those that can't follow the cluster), or `always` (all)
//   who may   Nobody (an unauthenticated client), Pre-officer (the first admin of a cluster that
//             has no users yet), Admin, Crypto user, appliance User. Keys are always the acting
//             user's own, or shared with it. docs/permissions.md has the same table, and a test
//             compares it with the answers of a live engine.
//
// A special case with its own rule is a line that starts with `or`, and names the method that
// detects it.
//
// Opcodes are part of the protocol: never reuse one, add new ones at the end of their group.
// Reserved, because audit logs contain them: 0x98, 0xc3 and 0xc7.
#[rustfmt::skip]
operations! {
//  opcode, name               repeat secret quick effect  record health cost   who may   approvals
    0x01 Hello<'a>             safe   -      -     session -      always now    N P A C U -;
    0x02 Ping                  safe   -      quick read    -      always now    N P A C U -;
    0x03 ClusterInfo           safe   -      quick read    -      either lookup N P A C U -;
    0x04 InitializeCluster     unsafe -      -     change  twice  -      change N - - - - -;
    0x05 ActivateCluster       unsafe secret -     change  twice  -      heavy  - P - - - -;
    0x06 InitializeBy          unsafe secret -     change  twice  -      heavy  N - - - - -;
    0x07 UnsealCluster         unsafe secret -     change  synced sealed heavy  N - - - - -;
    0x08 ChangeUnseal          unsafe secret -     change  twice  -      heavy  - - A - - cluster;
    0x09 RotateClusterKey      unsafe -      -     change  twice  -      heavy  - - A - - cluster;
    0x0a PrepareCustodians     unsafe secret -     change  twice  -      heavy  - - A - - cluster;
    0x0b ConfirmCustodians     safe   secret -     change  twice  -      heavy  - - A - - -;
    0x0c ClusterCsr            safe   -      -     change  twice  -      heavy  - P A - - -;
    0x0d SetClusterCertificate unsafe -      -     change  twice  -      heavy  - P A - - cluster;
    0x0e EngineHealth          safe   -      quick read    -      behind lookup N P A C U -;
    0x0f EngineReport          safe   -      quick read    -      behind lookup N P A C U -;

    0x10 Login                 safe   secret -     login   synced -      heavy  N P A C U -;
    0x11 Resume                safe   secret -     session soon   -      now    N P A C U -;
    0x12 Logout                safe   -      -     session synced -      change - - A C U -;
    0x13 PeerLogin             safe   secret -     login   synced -      change N P A C U -;
    0x14 LoginChallenge        safe   secret -     login   synced -      heavy  N P A C U -;
    0x15 SignedLogin           safe   secret -     login   synced -      change N P A C U -;
    0x16 SessionList           safe   -      -     read    soon   -      lookup - - A C U -
      or ListOthersSessions if is_for_other_users                       lookup - - A - - -;
    0x17 SessionEnd            unsafe -      -     change  twice  -      change - - A C U -;
    0x18 EndWithConnection     safe   -      -     session soon   -      change - - A C U -;
    0x19 ContinueSession       safe   secret -     session soon   -      lookup - - A C U -;
    0x1e BackupEndBy           unsafe secret -     change  twice  -      heavy  N P A C U -;

    0x20 UserCreate            safe   secret -     change  twice  -      heavy  - - A - - user;
    0x21 UserList              safe   -      quick read    soon   -      lookup N P A C U -;
    0x22 UserDelete            unsafe -      -     change  twice  -      change - - A - - user;
    0x23 UserChangePassword    unsafe secret -     change  twice  -      heavy  - - A C U -
      or ChangeOthersPassword if is_for_other_user                      heavy  - - A - - user;
    0x24 UserSetPeerUid        unsafe -      -     change  twice  -      change - - A - - user;
    0x25 UserLogout            safe   -      -     change  twice  -      change - - A - - -;
    0x26 UserRegisterKey       safe   secret -     change  twice  -      heavy  - - A C - -
      or RegisterSecondFactor if is_second_factor                       heavy  - - A - - -;
    0x27 UserRemoveKey         unsafe -      -     change  twice  -      change - - A - - user;

    0x30 GenerateKey           safe   -      -     change  twice  -      heavy  - - - C - -;
    0x31 ImportKey             safe   secret -     change  twice  -      heavy  - - - C - -;
    0x32 ListKeys              safe   -      quick read    soon   -      lookup - - - C - -;
    0x33 FindKey               safe   -      quick read    soon   -      lookup - - - C - -;
    0x34 PublicKey             safe   -      quick read    soon   -      lookup - - - C - -;
    0x35 DeleteKey             unsafe -      -     change  twice  -      change - - - C - manage;
    0x36 SetAttribute          safe   -      -     change  twice  -      change - - - C - manage
      or SetTrusted if sets_trusted                                     change - - A - - -;
    0x37 ShareKey              safe   -      -     change  twice  -      change - - - C - manage;
    0x38 UnshareKey            unsafe -      -     change  twice  -      change - - - C - manage;
    0x39 ListShares            safe   -      -     read    soon   -      lookup - - - C - -;
    0x3a ListSharedKeys        safe   -      -     read    soon   -      lookup - - - C - -;
    0x3b RotateKey             safe   -      -     change  twice  -      heavy  - - - C - manage;
    0x3c ListSessionKeys       safe   -      -     read    soon   -      lookup - - - C - -;
    0x3d ZeroizeKeys           safe   -      -     change  twice  -      heavy  - - A - - user;
    0x3e ZeroizeCluster        unsafe -      -     change  twice  -      heavy  - - A - - cluster;

    0x40 TlsSign<'a>           safe   -      quick use     soon   -      now    - - - C - use;
    0x41 Sign<'a>              safe   -      quick use     soon   -      now    - - - C - use;
    0x42 Random                safe   secret quick use     soon   -      now    - - A C - -;
    0x43 SignData<'a>          safe   -      quick use     soon   -      now    - - - C - use;
    0x44 VerifyData<'a>        safe   -      quick use     soon   -      now    - - - C - -;
    0x45 Encrypt<'a>           safe   secret quick use     soon   -      now    - - - C - use;
    0x46 Decrypt<'a>           safe   secret quick use     soon   -      now    - - - C - use;
    0x47 Digest<'a>            safe   -      quick use     soon   -      now    - - - C - -;
    0x48 TlsSignTimed<'a>      safe   -      quick use     soon   -      now    - - - C - use;
    0x49 FindSignature         safe   -      quick read    -      -      now    N P A C U -;

    0x50 CreateObject          safe   -      -     change  twice  -      change - - - C - -;
    0x51 ReplaceObject         unsafe -      -     change  twice  -      change - - - C - -;
    0x52 DeleteObject          unsafe -      -     change  twice  -      change - - - C - -;
    0x53 ListObjects           safe   -      quick read    soon   -      lookup - - - C - -;
    0x54 SetGivenNames         safe   -      -     change  twice  -      change - - - C - manage;
    0x55 ListNamedKeys         safe   -      quick read    soon   -      lookup - - - C - -;
    0x56 KeepKey               safe   -      -     change  twice  -      change - - - C - -;

    0x60 EncryptInContext<'a>  safe   secret quick use     soon   -      now    - - - C - use;
    0x61 DecryptInContext<'a>  safe   secret quick use     soon   -      now    - - - C - use;
    0x62 SignInContext<'a>     safe   secret quick use     soon   -      now    - - - C - use;
    0x63 VerifyInContext<'a>   safe   secret quick use     soon   -      now    - - - C - -;
    0x64 GenerateDataKey<'a>   safe   secret quick use     soon   -      now    - - - C - use;
    0x65 ReEncrypt<'a>         safe   secret quick use     soon   -      now    - - - C - use;
    0x66 RecordEvent<'a>       safe   -      quick use     soon   -      now    - - - C - -;
    0x67 RecordChange<'a>      safe   -      -     use     synced -      change - - - C - -;

    0x6a SetKeyState           safe   -      -     change  twice  -      change - - - C - manage;
    0x6b RotateAndKeep         safe   -      -     change  twice  -      heavy  - - - C - manage;
    0x6c ListKeyVersions       safe   -      quick read    soon   -      lookup - - - C - -;

    0x70 QuorumPropose         safe   secret -     change  twice  -      change - - A C - -;
    0x71 QuorumApprove         safe   -      -     change  twice  -      change - - A C - -;
    0x72 QuorumDelete          unsafe -      -     change  twice  -      change - - A C - -;
    0x73 QuorumList            safe   -      -     read    soon   -      lookup N P A C U -;
    0x74 QuorumPolicy          safe   -      -     read    -      -      lookup N P A C U -;
    0x75 QuorumSetValue        unsafe -      -     change  twice  -      change - - A - - quorum;
    0x76 QuorumSetPolicy       unsafe -      -     change  twice  -      change - - A - - quorum;
    0x77 QuorumListOwn         safe   -      -     read    soon   -      lookup - - A C U -;

    0x80 DeriveKey<'a>         safe   -      -     change  twice  -      heavy  - - - C - use;
    0x81 WrapKey               safe   -      -     change  twice  -      heavy  - - - C - manage;
    0x82 UnwrapKey<'a>         safe   -      -     change  twice  -      heavy  - - - C - manage;

    0x90 BackupCreate          unsafe -      -     change  twice  -      heavy  - - A - - cluster;
    0x91 BackupList            safe   -      -     read    soon   -      lookup - - A - - -;
    0x92 BackupVerify          unsafe secret -     change  twice  -      lookup - - A - - -;
    0x93 BackupRestore         unsafe secret -     change  synced -      lookup N - - - - -;
    0x94 BackupChunk<'a>       unsafe -      -     change  -      -      heavy  N P A C U -;
    0x95 BackupEnd             unsafe -      -     change  twice  -      heavy  N P A C U -;
    0x99 ListAnchors           safe   -      -     read    soon   -      lookup - - A C U -;
    0x9a GetMlDsaAuditKey      safe   -      -     read    soon   -      lookup - - A C U -;

    0xa0 SelfTest              safe   -      -     read    -      failed heavy  N P A C U -;
    0xa1 ListOldKeys           safe   -      -     read    -      -      heavy  N P A C U -;

    0xb0 ListMachines          safe   -      quick read    -      -      lookup - - A C U -;
    0xb1 ForgetMachine         unsafe -      -     change  twice  -      change - - A - - cluster;
    0xb2 StoreHealth           safe   -      quick read    -      -      lookup - - A C U -;
    0xb3 ListClients           safe   -      quick read    soon   -      lookup N P A C U -;
    0xb4 AdmitClient           safe   -      -     change  twice  -      change - - - C - -;
    0xb5 RemoveClient          safe   -      -     change  twice  -      change - - - C - -;
    0xb6 RequireAdmission      safe   -      -     change  twice  -      change - - - C - -;
    0xb7 ConfirmClient         safe   -      -     change  twice  -      change - - - C - -;
    0xb8 ClusterCsrFor         safe   -      -     change  twice  -      heavy  - P A - - -;
    0xb9 AddClusterCertificate unsafe -      -     change  twice  -      heavy  - - A - - cluster;

    0xc0 BindDevice            unsafe -      -     change  twice  -      change - - A - - user;
    0xc1 AdoptDeviceKey        unsafe -      -     change  twice  -      heavy  - - A - - user;
    0xc2 ListDevices           safe   -      quick read    -      either now    N P A C U -;
    0xc4 ListDeviceKeys        safe   -      -     read    soon   -      lookup - - A C - -;
    0xc5 ListDeviceBindings    safe   -      -     read    soon   -      lookup - - A - - -;
    0xc6 CheckDeviceKey        safe   -      -     use     soon   -      heavy  - - A - - -;
    0xc8 IdentifyUnseal        safe   -      quick read    -      either lookup N P A C U -;
    0xc9 InspectDevice         safe   -      -     read    soon   -      heavy  - - A - - -;
    0xca DestroyDeviceKeys     unsafe -      -     change  twice  -      heavy  - - A - - cluster;
    0xcb MoveDevice            unsafe -      -     change  twice  -      heavy  - - A - - cluster;

    0xd0 SignExtended<'a>      safe   secret quick use     soon   -      now    - - - C - use;
    0xd1 VerifyExtended<'a>    safe   secret quick use     soon   -      now    - - - C - -;
    0xd2 UploadMessage<'a>     safe   secret -     use     -      -      lookup - - - C - -;
    0xd3 SignUploaded          safe   -      -     use     soon   -      heavy  - - - C - use;
    0xd4 VerifyUploaded<'a>    safe   -      -     use     soon   -      heavy  - - - C - -;
    0xd5 CreateKey<'a>         safe   secret -     change  twice  -      heavy  - - - C - -
         or CreateDerivedKey if derives                                  heavy  - - - C - use
         or CreateUnwrappedKey if unwraps                                heavy  - - - C - manage;
    0xd6 ChangeKey             safe   -      -     change  twice  -      change - - - C - manage;
    0xd7 ListKeyDetails        safe   -      quick read    soon   -      lookup - - - C - -;
    0xd8 WrapKeyFor<'a>        safe   -      -     change  twice  -      heavy  - - - C - manage;
    0xd9 TrustPublicKey        safe   -      -     change  twice  -      change - - A - - -;
    0xda AgreeSecret<'a>       safe   secret quick use     soon   -      now    - - - C - use;
    0xdb ListPublicObjects     safe   -      quick read    soon   -      lookup N P A C U -;
    0xdc ChangePublicReaders   safe   -      -     change  twice  -      change - - - C - -;
    0xdd DecryptOaep<'a>       safe   secret quick use     soon   -      now    - - - C - use;
    0xde AgreeExtended<'a>     safe   secret quick use     soon   -      now    - - - C - use;

    0xe0 AddKeyVersion         safe   secret -     change  twice  -      heavy  - - - C - manage;
    0xe1 DecryptWithSubkey<'a> safe   secret quick use     soon   -      now    - - - C - use;
    0xe2 ReEncryptFromSubkey<'a> safe secret quick use     soon   -      now    - - - C - use;
    0xe3 RotateAndKeepUsable   safe   -      -     change  twice  -      heavy  - - - C - manage;
    0xe4 SetUnwrapFamily       safe   -      -     change  twice  -      change - - - C - manage;
    0xe5 ListUnwrapFamilies    safe   -      -     read    soon   -      lookup - - A C - -;
    0xe6 SignAcme              safe   -      -     use     soon   -      change - - - C - use;
    0xe7 Encapsulate<'a>       safe   secret quick use     soon   -      now    - - - C - -;
    0xe8 Decapsulate<'a>       safe   secret quick use     soon   -      now    - - - C - use;
    0xe9 RenewCertificate      safe   -      -     change  twice  -      heavy  - - - C - -;
}

/// The static properties of an operation: its row in the table of operations.
#[derive(Debug)]
pub struct Row {
    /// First byte of the request's body.
    pub opcode: u8,
    /// The name in logs and audit records.
    pub name: &'static str,
    /// Whether the request can be retried after a lost reply.
    pub repeat: Repeat,
    /// Whether the request or its reply holds a secret.
    pub secret: bool,
    /// Whether a healthy engine answers within milliseconds.
    pub quick: bool,
    /// The kind of effect that it has.
    pub effect: Effect,
    /// How a successful call is recorded in the audit log.
    pub recorded: Recorded,
    /// The unhealthy states in which an engine still executes the operation.
    pub health: Health,
    /// The operation's actions: the general case and any special cases, each with a
    /// [`rule`](Action::rule).
    pub actions: &'static [Action],
}

/// The kind of effect that an operation has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Reads state.
    Read,
    /// Uses a key or the engine's cryptography, without changing any state.
    Use,
    /// Changes users, keys or the cluster.
    Change,
    /// Checks a guessable credential. Failed attempts are counted and limited.
    Login,
    /// Affects only this connection or its session.
    Session,
}

/// How a successful operation is audited. Refusals are always recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recorded {
    /// No record: the operation reveals no secret and needs no login, or it writes its own records.
    Never,
    /// One record, written asynchronously. It reaches the disk within about a second.
    Soon,
    /// One record, synced to disk before the reply.
    Synced,
    /// Two records: one synced before the operation starts, and one with the outcome synced before
    /// the reply.
    Twice,
}

/// The unhealthy states in which an engine still answers an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// None: only healthy engines answer.
    Healthy,
    /// After a failed self-test.
    FailedSelfTest,
    /// While sealed.
    Sealed,
    /// After a failed self-test, or while sealed.
    FailedOrSealed,
    /// Like `FailedOrSealed`, and also when the engine can no longer apply its cluster's changes.
    LeftBehind,
    /// In every state, even after the cluster was destroyed.
    Destroyed,
}

impl Health {
    /// Whether an engine that failed a self-test answers.
    pub const fn allows_failed(self) -> bool {
        self.allows_left_behind() || matches!(self, Self::FailedSelfTest | Self::FailedOrSealed)
    }

    /// Whether a sealed engine answers.
    pub const fn allows_sealed(self) -> bool {
        self.allows_left_behind() || matches!(self, Self::Sealed | Self::FailedOrSealed)
    }

    /// Whether the operation is allowed on an engine that can no longer apply its cluster's
    /// changes.
    pub const fn allows_left_behind(self) -> bool {
        matches!(self, Self::LeftBehind | Self::Destroyed)
    }

    /// Whether an engine whose cluster was destroyed answers.
    pub const fn allows_destroyed(self) -> bool {
        matches!(self, Self::Destroyed)
    }
}

/// The permissions, required approvals and cost of an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The class of slow work; `None` if it can run on the event loop.
    pub cost: Option<Cost>,
    /// Whether unauthenticated clients are allowed: anyone who can open the socket.
    pub nobody: bool,
    /// Whether the pre-officer is allowed: the first admin of a cluster that has no users yet.
    pub pre_officer: bool,
    /// Whether admins are allowed.
    pub admin: bool,
    /// Whether crypto users are allowed.
    pub crypto_user: bool,
    /// Whether appliance users are allowed.
    pub appliance_user: bool,
    /// The quorum service whose approvals are required, if the quorum of that service or key is
    /// above 1.
    pub approvals: Option<QuorumService>,
}

/// A class of slow work, used to schedule fairly between connections and between classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cost {
    /// A store read: well under a millisecond, unless a writer is active.
    Lookup,
    /// A signature with RSA or P-521, or of a long message: up to two milliseconds.
    Signature,
    /// A store write: depends on the disk.
    Change,
    /// Password hashing or key generation: tens of milliseconds, or seconds for RSA-4096.
    Heavy,
}
