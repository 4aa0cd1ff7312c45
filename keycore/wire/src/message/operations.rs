//! The table of operations: everything about one that is not its content or its words.

use crate::message::ops::quorum::QuorumService;
use crate::message::reply::{Reply, ReplyContent, ReplyError, decode_reply};
use crate::message::request::{Operation, Repeat, decode_content, operations};
use crate::message::words::{About, Approved, Described, Words};
use crate::names::UserName;
use crate::refusal::{Refusal, RefusalCode};

// Columns that no type below explains:
//   secret    request or reply holds a secret, so their buffers are wiped
//   quick     a healthy engine answers within milliseconds, so clients hedge a late request
//   health    which engines answer besides healthy ones: those that failed a self-test, sealed ones,
//             either of these; those left behind as well; always
//   who may   Nobody (whoever may open the socket), Pre-officer (the first admin of a cluster that
//             has no users yet), Admin, Crypto user, appliance User. Keys are always the acting
//             user's own, or shared with it. docs/permissions.md has the same table, and a test
//             compares it with the answers of a live engine.
//
// A case with a rule of its own is a line with `or` and the method that tells it apart.
//
// Opcodes are part of the protocol: never reuse one, add new ones at the end of their group.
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

    0x10 Login                 safe   secret -     login   synced -      heavy  N P A C U -;
    0x11 Resume                safe   secret -     session soon   -      now    N P A C U -;
    0x12 Logout                safe   -      -     session synced -      change - - A C U -;
    0x13 PeerLogin             safe   secret -     login   synced -      change N P A C U -;
    0x14 LoginChallenge        safe   secret -     login   synced -      heavy  N P A C U -;
    0x15 SignedLogin           safe   secret -     login   synced -      change N P A C U -;
    0x16 SessionList           safe   -      -     read    soon   -      lookup - - A C U -
      or ListOthersSessions if is_about_others                          lookup - - A - - -;
    0x17 SessionEnd            unsafe -      -     change  twice  -      change - - A C U -;
    0x18 EndWithConnection     safe   -      -     session soon   -      change - - A C U -;
    0x1e BackupEndBy           unsafe secret -     change  twice  -      heavy  N P A C U -;

    0x20 UserCreate            safe   secret -     change  twice  -      heavy  - - A - - user;
    0x21 UserList              safe   -      quick read    soon   -      lookup N P A C U -;
    0x22 UserDelete            unsafe -      -     change  twice  -      change - - A - - user;
    0x23 UserChangePassword    unsafe secret -     change  twice  -      heavy  - - A C U -
      or ChangeOthersPassword if is_anothers                            heavy  - - A - - user;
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
    0x98 AuditAnchors          safe   -      -     read    soon   -      lookup - - A C U -;
    0x99 ListAnchors           safe   -      -     read    soon   -      lookup - - A C U -;

    0xa0 SelfTest              safe   -      -     read    -      failed heavy  N P A C U -;

    0xb0 ListMachines          safe   -      quick read    -      -      lookup - - A C U -;
    0xb1 ForgetMachine         unsafe -      -     change  twice  -      change - - A - - cluster;
    0xb2 StoreHealth           safe   -      quick read    -      -      lookup - - A C U -;
}

/// What the table says of an operation, whoever asks.
#[derive(Debug)]
pub struct Row {
    /// First byte of the request's body.
    pub opcode: u8,
    /// The name in logs and audit records.
    pub name: &'static str,
    /// Whether it may be sent again.
    pub repeat: Repeat,
    /// Whether the request or its reply holds a secret.
    pub secret: bool,
    /// Whether an engine in good health answers within milliseconds.
    pub quick: bool,
    /// What it does.
    pub effect: Effect,
    /// What of its success is recorded.
    pub recorded: Recorded,
    /// Which engines answer it.
    pub health: Health,
    /// Its cases, each with a [`rule`](Action::rule).
    pub actions: &'static [Action],
}

/// What an operation does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Tells how something is.
    Read,
    /// Uses a key, or the engine's cryptography, and leaves everything as it was.
    Use,
    /// Changes users, keys or the cluster.
    Change,
    /// Checks a credential that could be guessed: wrong guesses are counted, and limited.
    Login,
    /// Concerns this connection, or the session that it is in.
    Session,
}

/// What the audit log has of an operation that succeeds. Refusals are always recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recorded {
    /// Nothing: it tells no secret and needs no login, or it writes its records itself.
    Never,
    /// A record that is on the disk within about a second.
    Soon,
    /// A record that is on the disk before the reply.
    Synced,
    /// One record before it begins and one of how it ended, both on the disk before what follows.
    Twice,
}

/// Which engines answer an operation, besides healthy ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// No others.
    Healthy,
    /// Those that failed a self-test.
    FailedSelfTest,
    /// Sealed ones.
    Sealed,
    /// Those that failed a self-test or are sealed.
    FailedOrSealed,
    /// Those, and engines that can't follow their cluster any more.
    LeftBehind,
    /// All, even if the cluster was destroyed.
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

    /// Whether an engine answers that can't follow its cluster any more.
    pub const fn allows_left_behind(self) -> bool {
        matches!(self, Self::LeftBehind | Self::Destroyed)
    }

    /// Whether an engine answers whose cluster was destroyed.
    pub const fn allows_destroyed(self) -> bool {
        matches!(self, Self::Destroyed)
    }
}

/// Who may do something, with whose approvals, and what it costs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// What makes it slow; none if the event loop may do it.
    pub cost: Option<Cost>,
    /// Whoever may open the socket.
    pub nobody: bool,
    /// The first admin of a cluster that has no users yet.
    pub pre_officer: bool,
    /// Admins.
    pub admin: bool,
    /// Crypto users.
    pub crypto_user: bool,
    /// Appliance users.
    pub appliance_user: bool,
    /// Whose approvals it takes, if the value of that service, or of the key, is above 1.
    pub approvals: Option<QuorumService>,
}

/// What makes a request slow; for fairness between connections and between kinds of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cost {
    /// The store is read: well under a millisecond, unless a writer is at work.
    Lookup,
    /// A signature with RSA or P-521, or of a long message: up to two milliseconds.
    Signature,
    /// The store is written: as long as its disk takes.
    Change,
    /// A password is hashed, or a key made: tens of milliseconds, seconds for RSA-4096.
    Heavy,
}
