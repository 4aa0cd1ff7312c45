//! The content of the store's records. It is encoded by postcard, then sealed (`seal.rs`).
//!
//! Adding a field to one of these structs requires a migration: existing records in stores and
//! backups would no longer decode. Adding a kind of record does not.

use keycore_store::{Kind, RecordId};
use keycore_wire::{
    Attributes, BackupHealth, ClientProcess, GivenNames, IdempotencyKey, KeyId, KeyInfo,
    KeyMetadata, KeyRestrictions, KeyState, KeyVersion, ObjectAttribute, ObjectInfo, PublicReaders,
    QuorumService, Role, Secret, SpkiSha256, TrustedPublicKeys, UnixMillis, UsageOption, UserId,
    UserName,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::crypto::password::PasswordHash;
use crate::options::Now;

/// The wrapped cluster key (`wrapped_ring.rs`). It is not sealed like the others, because it is the
/// key that seals them.
pub(crate) const CLUSTER: Kind = keycore_link::CLUSTER_RECORD.0;

/// Id of a record that is the only one of its kind.
pub(crate) const SINGLETON_ID: RecordId = RecordId([0; 16]);

/// Content of one kind of record.
pub(crate) trait Content: Serialize + DeserializeOwned {
    /// The record kind under which this type is stored.
    const KIND: Kind;
}

/// A user; the record's id is the user's.
#[derive(Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) name: UserName,
    pub(crate) role: Role,
    pub(crate) password: Option<PasswordHash>,
    /// The uid whose processes on machine 0 log in without a password. Other machines have a
    /// [`MachineUid`], because the same uid may belong to a different program there.
    pub(crate) peer_uid: Option<u32>,
    /// The public keys that verify login challenges and approvals.
    pub(crate) second_factor: Option<VerifyingKey>,
    pub(crate) approval_key: Option<VerifyingKey>,
    /// Counts the changes of the user's credentials. A change ends all earlier sessions.
    pub(crate) credential: u64,
    /// Different wrong passwords since the last correct one.
    pub(crate) attempts: u8,
    /// Time of the last attempt that did not repeat a wrong password.
    pub(crate) last_attempt: UnixMillis,
    pub(crate) created_at: UnixMillis,
    /// The request that created the user, and the admin who sent it.
    #[serde(rename = "made_by")]
    pub(crate) created_by: Option<(UserId, IdempotencyKey)>,
}

impl User {
    /// `credential` of a new user.
    pub(crate) const FIRST_CREDENTIAL: u64 = 1;

    /// Number of different wrong passwords in a row that locks an account: "more than five", as in
    /// AWS CloudHSM.
    pub(crate) const MAX_ATTEMPTS: u8 = 6;

    /// Creates a user without credentials.
    pub(crate) fn new(name: UserName, role: Role, now: Now) -> Self {
        Self {
            name,
            role,
            password: None,
            peer_uid: None,
            second_factor: None,
            approval_key: None,
            credential: Self::FIRST_CREDENTIAL,
            attempts: 0,
            last_attempt: UnixMillis(0),
            created_at: now.wall,
            created_by: None,
        }
    }
}

impl Content for User {
    const KIND: Kind = Kind(2);
}

/// Fingerprints of a user's latest wrong passwords, newest first and padded with zeros. The
/// record's id is the user's. Its size is fixed, so that it does not reveal the result of a login.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct WrongPasswords(pub(crate) [[u8; 8]; 6]);

impl Content for WrongPasswords {
    const KIND: Kind = Kind(8);
}

/// The uid whose processes on one machine log in as a user without a password.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MachineUid {
    /// Never machine 0, whose uid is in the user's record.
    pub(crate) machine: u16,
    pub(crate) user: UserId,
    pub(crate) uid: u32,
}

impl Content for MachineUid {
    const KIND: Kind = Kind(7);
}

/// A user's public key, as DER SubjectPublicKeyInfo. The user has proved possession of the private
/// key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VerifyingKey(#[serde(with = "serde_bytes")] pub(crate) Vec<u8>);

/// A session that was logged out; the record's id is the session's.
#[derive(Serialize, Deserialize)]
pub(crate) struct Revocation {
    /// When the token expires. From then on the record is no longer needed.
    pub(crate) expires_at: UnixMillis,
}

impl Content for Revocation {
    const KIND: Kind = Kind(3);
}

/// The public part of a key; the record's id is the key's.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct PublicKeyPart {
    pub(crate) info: KeyInfo,
    /// DER SubjectPublicKeyInfo; empty for a secret key.
    #[serde(with = "serde_bytes")]
    pub(crate) spki: Vec<u8>,
    /// The request that created the key.
    #[serde(rename = "made_by")]
    pub(crate) created_by: IdempotencyKey,
    /// Other crypto users who may use it.
    pub(crate) shares: Vec<UserId>,
    /// The session that owns the key; `None` for a persistent key.
    pub(crate) session: Option<[u8; 16]>,
}

impl Content for PublicKeyPart {
    const KIND: Kind = Kind(4);
}

/// The secret part of a key. It has the id of the public part and is always written in the same
/// commit. Listing keys does not decrypt it.
#[derive(Serialize, Deserialize)]
pub(crate) struct SecretKeyPart {
    /// DER PKCS#8 of a private key, or the bytes of a secret key. Empty for a key in a device.
    pub(crate) secret: Secret,
}

impl Content for SecretKeyPart {
    const KIND: Kind = keycore_link::KEY_KIND;
}

/// A share, indexed by the user it is shared with. It is valid only if the key's own record also
/// lists that user.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyShare {
    pub(crate) key: KeyId,
    pub(crate) user: UserId,
    pub(crate) spki: Option<SpkiSha256>,
}

impl Content for KeyShare {
    const KIND: Kind = Kind(16);
}

/// The keys of one session; the record's id is the session's.
#[derive(Serialize, Deserialize)]
pub(crate) struct SessionKeys {
    pub(crate) user: UserId,
    /// The user's count of credential changes. A change ends all earlier sessions.
    pub(crate) credential: u64,
    pub(crate) expires_at: UnixMillis,
    pub(crate) keys: Vec<KeyId>,
}

impl Content for SessionKeys {
    const KIND: Kind = Kind(17);
}

/// The connections that a session is tied to; the record's id is the session's. It is deleted with
/// the session's [`SessionKeys`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SessionTies {
    /// The random id of each process's newest connection.
    pub(crate) ties: Vec<(ClientProcess, [u8; 16])>,
}

impl Content for SessionTies {
    const KIND: Kind = Kind(21);
}

/// When a rotated key is to be deleted; the record's id is the key's.
#[derive(Serialize, Deserialize)]
pub(crate) struct Retirement {
    pub(crate) until: UnixMillis,
}

impl Content for Retirement {
    const KIND: Kind = Kind(18);
}

/// The state of a key that was rotated or disabled at least once; the record's id is the key's.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyLifecycle {
    pub(crate) state: KeyState,
    /// The id of the [`VersionList`] that it is in.
    pub(crate) list: Option<KeyId>,
    /// Whether this version belongs to a key that retains its old versions. Also set on the newest
    /// version.
    pub(crate) kept: bool,
    /// Attributes that the key has, but that are left out of its [`PublicKeyPart`] for now.
    pub(crate) withheld: Attributes,
}

impl Content for KeyLifecycle {
    const KIND: Kind = Kind(22);
}

/// The versions of a key at its last rotation, the oldest first. The record's id is that of the
/// version with which it was first written. It is deleted with the last version in it.
#[derive(Serialize, Deserialize)]
pub(crate) struct VersionList {
    pub(crate) versions: Vec<KeyVersion>,
}

impl Content for VersionList {
    const KIND: Kind = Kind(23);
}

/// When all versions of a key are to be deleted; the record's id is that of the newest.
#[derive(Serialize, Deserialize)]
pub(crate) struct ScheduledDeletion {
    pub(crate) at: UnixMillis,
    /// Whether some versions are deleted already, so that it can't be cancelled.
    pub(crate) begun: bool,
}

impl Content for ScheduledDeletion {
    const KIND: Kind = Kind(28);
}

/// The application-assigned names of a key; the record's id is the key's.
impl Content for GivenNames {
    const KIND: Kind = Kind(19);
}

/// The metadata and restrictions of a key, besides its names; the record's id is the key's.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyExtension {
    /// The application's attributes of the private or secret key.
    pub(crate) attributes: Vec<ObjectAttribute>,
    pub(crate) public: KeyMetadata,
    pub(crate) restrictions: KeyRestrictions,
    pub(crate) usage: Vec<UsageOption>,
}

impl Content for KeyExtension {
    const KIND: Kind = Kind(66);
}

/// The record's id is the user's.
impl Content for PublicReaders {
    const KIND: Kind = Kind(67);
}

/// The record's id is the user's.
impl Content for TrustedPublicKeys {
    const KIND: Kind = Kind(68);
}

/// An index entry for an application-assigned name of a key or an object. Its group tag is derived
/// from the name.
#[derive(Serialize, Deserialize)]
pub(crate) struct NameEntry {
    /// The id of the key or the object.
    pub(crate) named: [u8; 16],
}

impl Content for NameEntry {
    const KIND: Kind = Kind(20);
}

/// An object of a user; the record's id is the object's.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredObject {
    pub(crate) info: ObjectInfo,
    /// The request that created it.
    #[serde(rename = "made_by")]
    pub(crate) created_by: IdempotencyKey,
    /// Whether its content was replaced since.
    pub(crate) replaced: bool,
}

impl Content for StoredObject {
    const KIND: Kind = Kind(32);
}

/// Counts logins with unknown user names, so that they cost a write like those of real users.
#[derive(Serialize, Deserialize)]
pub(crate) struct UnknownUserLogins {
    pub(crate) count: u64,
}

impl Content for UnknownUserLogins {
    const KIND: Kind = Kind(6);
}

/// How many approvals the services of the cluster need.
#[derive(Serialize, Deserialize)]
pub(crate) struct QuorumSettings {
    pub(crate) user: u8,
    pub(crate) cluster: u8,
    pub(crate) quorum: u8,
    pub(crate) timeout_secs: u32,
    pub(crate) self_approval: bool,
}

impl Content for QuorumSettings {
    const KIND: Kind = Kind(24);
}

/// A proposal that gathers approvals; the record's id is the token's.
#[derive(Serialize, Deserialize)]
pub(crate) struct QuorumProposal {
    pub(crate) service: QuorumService,
    pub(crate) proposer: UserId,
    /// The session that created the proposal. The proposal is invalid once that session ends.
    pub(crate) session: [u8; 16],
    /// SHA-256 of the operation's description.
    pub(crate) operation: [u8; 32],
    /// The text that approvers sign.
    pub(crate) text: String,
    pub(crate) expires_at: UnixMillis,
    /// The users who signed, and their keys.
    pub(crate) approvals: Vec<(UserId, SpkiSha256)>,
}

impl Content for QuorumProposal {
    const KIND: Kind = Kind(25);
}

/// A proposal about keys; the record's id is the token's.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyProposal {
    /// The keys that require approvals.
    pub(crate) keys: Vec<KeyId>,
    pub(crate) proposal: QuorumProposal,
}

impl Content for KeyProposal {
    const KIND: Kind = Kind(26);
}

/// Records that a user may use a key that requires approvals.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyMember {
    pub(crate) key: KeyId,
    pub(crate) user: UserId,
}

impl Content for KeyMember {
    const KIND: Kind = Kind(27);
}

/// Marks an anchor as restored from a backup, so that its audit log is not expected on this
/// machine. The record's id is the replica's number. It does not apply to later anchors, and is
/// deleted when the first of them is written.
#[derive(Serialize, Deserialize)]
pub(crate) struct RestoredAnchor {
    /// The head of that anchor; no other log has the same.
    pub(crate) head: [u8; 32],
}

impl Content for RestoredAnchor {
    const KIND: Kind = Kind(56);
}

/// Records that the cluster was restored, and from which backup.
#[derive(Serialize, Deserialize)]
pub(crate) struct Restored {
    /// The backup's revision.
    pub(crate) revision: u64,
    /// When the backup was created.
    pub(crate) made_at: UnixMillis,
    /// When the cluster was restored.
    pub(crate) restored_at: UnixMillis,
    /// Mixed into the keys of session tokens. So tokens from before the restore are invalid, and so
    /// are those of another cluster that was restored from the same backup.
    pub(crate) sessions: [u8; 32],
}

impl Content for Restored {
    const KIND: Kind = Kind(44);
}

/// The state of the scheduled backups.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct BackupState {
    /// When a replica began the backup that is being made.
    pub(crate) claimed_at: Option<UnixMillis>,
    /// When the last backup was created.
    pub(crate) made_at: Option<UnixMillis>,
    /// The name of the last backup.
    pub(crate) name: String,
    /// When a backup last failed.
    pub(crate) failed_at: Option<UnixMillis>,
    /// Failures since the last backup.
    pub(crate) failures: u32,
    /// The message of the last failure.
    pub(crate) failure: String,
}

impl BackupState {
    /// Returns the summary for cluster information.
    pub(crate) fn health(self) -> BackupHealth {
        let Self { made_at, name, failures, failure, .. } = self;
        BackupHealth { made_at, name, failures, failure }
    }
}

impl Content for BackupState {
    const KIND: Kind = Kind(45);
}

#[cfg(test)]
mod tests {
    use core::fmt::Debug;

    use super::*;

    /// Does not compile for a type that has `Debug`: the trait implementation would be ambiguous.
    trait HasNoDebug<Marker> {
        fn check() {}
    }
    struct Printable;
    impl<T: ?Sized> HasNoDebug<()> for T {}
    impl<T: ?Sized + Debug> HasNoDebug<Printable> for T {}

    #[test]
    fn secret_records_do_not_implement_debug() {
        <SecretKeyPart as HasNoDebug<_>>::check();
        <PasswordHash as HasNoDebug<_>>::check();
        <User as HasNoDebug<_>>::check();
        <crate::UnsealSecret as HasNoDebug<_>>::check();
        <crate::Job as HasNoDebug<_>>::check();
        <crate::Answer as HasNoDebug<_>>::check();
        <crate::store::seal::SealingKeys as HasNoDebug<_>>::check();
        <crate::crypto::private_key::PrivateKey as HasNoDebug<_>>::check();
        <crate::crypto::material::Material as HasNoDebug<_>>::check();
        <crate::policy::key_cache::LoadedKey as HasNoDebug<_>>::check();
    }
}
