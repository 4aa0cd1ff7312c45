//! Operations on keys with their "given names": the id and label that an application assigns, which
//! are PKCS#11's CKA_ID and CKA_LABEL.

use serde::{Deserialize, Serialize};

use crate::given_name::{GivenId, GivenLabel};
use crate::ids::KeyId;
use crate::message::description::{
    Approved, AuditDescription, Described, TextBuilder, describe_without_details,
};
use crate::message::ops::generate_key::KeyInfo;
use crate::message::request::Done;
use crate::names::KeyLabel;

/// Sets the application-assigned id and label of one of the caller's keys.
///
/// Refused with `AttributeFixed` if the key is not modifiable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetGivenNames {
    /// The key.
    pub key: KeyId,
    /// The new names.
    pub names: GivenNames,
}

impl Described for SetGivenNames {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_details(&self.names)
    }
}

impl Approved for SetGivenNames {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("key", self.key).line("names", &self.names)
    }
}

/// The application-assigned id and label of a key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GivenNames {
    /// The CKA_ID. If `None`, it defaults to the 16 bytes of the key's [`KeyId`].
    pub id: Option<GivenId>,
    /// The CKA_LABEL. If `None`, it defaults to the key's [`KeyLabel`].
    pub label: Option<GivenLabel>,
}

impl core::fmt::Display for GivenNames {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match &self.id {
            Some(id) => write!(f, "id {id}, ")?,
            None => f.write_str("its own id, ")?,
        }
        match &self.label {
            Some(label) => write!(f, "label {label}"),
            None => f.write_str("its own label"),
        }
    }
}

/// Lists the keys that the user may use, owned or shared, a page at a time.
///
/// Keys are ordered by id or, with [`KeyFilter::ChangedSince`], by the revision of their last
/// change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListNamedKeys {
    /// The filter.
    pub which: KeyFilter,
    /// The last id of the previous page, or `None` for the first page.
    pub after: Option<KeyId>,
    /// Maximum number of entries to return, capped at [`MAX_PAGE`](crate::MAX_PAGE), and fewer if a
    /// reply would grow too long.
    pub limit: u16,
}

/// A filter for [`ListNamedKeys`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyFilter {
    /// All keys except session keys.
    All,
    /// Keys that were created, changed, renamed or shared after this revision, taken from an
    /// earlier page. To get the next page, pass the revision and the last id of the current one.
    ChangedSince(u64),
    /// The key with this id, if it exists.
    One(KeyId),
    /// Keys with this application-visible id, including this session's keys.
    WithId(GivenId),
    /// Keys with this application-visible label, including this session's keys. A rotated key no
    /// longer matches its own label.
    WithLabel(GivenLabel),
    /// The keys of the calling session.
    OfSession,
}

/// A key with its application-assigned names and its public key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedKey {
    /// Its properties.
    pub info: KeyInfo,
    /// Its application-assigned names.
    pub names: GivenNames,
    /// DER SubjectPublicKeyInfo; empty for a secret key.
    #[serde(with = "serde_bytes")]
    pub spki: Vec<u8>,
}

/// One page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedKeyPage {
    /// The keys.
    pub keys: Vec<NamedKey>,
    /// Whether more entries follow the last one.
    pub more: bool,
    /// The list is complete up to this revision. After reading all pages of
    /// [`All`](KeyFilter::All), a client polls with [`ChangedSince`](KeyFilter::ChangedSince) and
    /// the first page's revision.
    pub revision: u64,
    /// Number of keys that `All` lists. If the client knows more keys after applying the changes,
    /// some were deleted.
    pub total: u64,
}

/// Makes a session key permanent, under a label that no permanent key of the user has. Its id is
/// unchanged.
///
/// Refused with `NotFound` if it is not a key of this session, with `AttributeFixed` if it is not
/// modifiable, and with `AlreadyExists` if the user has a key with that label or with the same key
/// pair.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeepKey {
    /// The key.
    pub key: KeyId,
    /// The new label.
    pub label: KeyLabel,
}

impl Described for KeepKey {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_details(format_args!("label {}", self.label))
    }
}

describe_without_details! {
    ListNamedKeys => NamedKeyPage;
}
