//! Keys as programs find them: with the ids and labels that they gave, and with public keys.

use serde::{Deserialize, Serialize};

use crate::given_name::{GivenId, GivenLabel};
use crate::ids::KeyId;
use crate::message::ops::generate_key::KeyInfo;
use crate::message::request::Done;
use crate::message::words::{About, Approved, Described, Words, plain};
use crate::names::KeyLabel;

/// Names a key for programs. Users name their own keys.
///
/// Refused with `AttributeFixed` if the key is not modifiable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetGivenNames {
    /// The key.
    pub key: KeyId,
    /// Its names from now on.
    pub names: GivenNames,
}

impl Described for SetGivenNames {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::key(self.key).saying(&self.names)
    }
}

impl Approved for SetGivenNames {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words.line("key", self.key).line("names", &self.names)
    }
}

/// What programs call a key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GivenNames {
    /// `None`: the 16 bytes of the key's own id.
    pub id: Option<GivenId>,
    /// `None`: the key's own label.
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

/// Lists keys that the user may use, own ones and shared ones, a page at a time.
///
/// They come in the order of their ids; with [`KeysWanted::ChangedSince`], in the order of their
/// changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListNamedKeys {
    /// Which keys.
    pub which: KeysWanted,
    /// The last id of the previous page, or none for the first page.
    pub after: Option<KeyId>,
    /// Most entries that the client wants. It gets at most [`MAX_PAGE`](crate::MAX_PAGE), and fewer
    /// if a reply would grow too long.
    pub limit: u16,
}

/// Which keys a list has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeysWanted {
    /// All, without those of sessions.
    All,
    /// Those of them that were made, changed, named or shared after this revision, which an earlier
    /// page named. The next page is asked for with the revision and the last id of this one.
    ChangedSince(u64),
    /// This one, if there is such a key.
    One(KeyId),
    /// Those that programs find by this id, keys of this session included.
    WithId(GivenId),
    /// Those that programs find by this label, keys of this session included. A key that was
    /// rotated is not found by its own label any more.
    WithLabel(GivenLabel),
    /// The keys of the session that asks.
    OfSession,
}

/// A key with what programs ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedKey {
    /// Its properties.
    pub info: KeyInfo,
    /// What programs call it.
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
    /// The list is complete up to this revision: whoever has all pages of
    /// [`All`](KeysWanted::All) asks for what has [`ChangedSince`](KeysWanted::ChangedSince) the
    /// revision of the first one.
    pub revision: u64,
    /// Number of keys that `All` lists. If it is lower than what the client knows with the changed
    /// ones, some were deleted.
    pub total: u64,
}

/// Makes a key of the session permanent, under a label that no permanent key of the user has. Its
/// id stays.
///
/// Refused with `NotFound` if it is not a key of this session, with `AttributeFixed` if it is not
/// modifiable, and with `AlreadyExists` if the user has a key with that label or with the same key
/// pair.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeepKey {
    /// The key.
    pub key: KeyId,
    /// Its label from now on.
    pub label: KeyLabel,
}

impl Described for KeepKey {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::key(self.key).saying(format_args!("label {}", self.label))
    }
}

plain! {
    ListNamedKeys => NamedKeyPage;
}
