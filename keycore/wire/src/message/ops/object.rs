//! Objects of a user that hold no secret: certificates, public keys, data.

use serde::{Deserialize, Serialize};

use crate::given_name::{GivenId, GivenLabel};
use crate::ids::{IdempotencyKey, ObjectId, UserId};
use crate::list::at_most;
use crate::message::request::Done;
use crate::message::words::{About, Described, Target, Words, plain};
use crate::session::UnixMillis;

/// Largest value of an object together with its further attributes, in bytes.
pub const MAX_OBJECT: usize = 16 * 1024;

/// Most further attributes of an object.
pub const MAX_OBJECT_ATTRIBUTES: usize = 64;

/// Stores an object that belongs to the user who asks. Needs the role crypto user.
///
/// If it is sent again with the same idempotency key, the reply has the object that it made the
/// first time. Names need not be unique.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreateObject {
    /// Identifies this request, should it be sent twice.
    pub idempotency_key: IdempotencyKey,
    /// The object.
    pub content: ObjectContent,
}

impl Described for CreateObject {
    type Reply = ObjectInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        self.content.about(reply.map(|made| made.id))
    }
}

/// Replaces the content of an object. Refused with `ChangedMeanwhile` if somebody else has changed
/// it since the client read it, and with `InvalidAttributes` if the class is another one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplaceObject {
    /// The object.
    pub object: ObjectId,
    /// The version that the client has seen.
    pub expected: u64,
    /// The new content. The class stays.
    pub content: ObjectContent,
}

impl Described for ReplaceObject {
    type Reply = ObjectInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        self.content.about(Some(self.object))
    }
}

/// Deletes an object. Refused with `NotFound`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct DeleteObject {
    /// The object.
    pub object: ObjectId,
}

impl Described for DeleteObject {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).saying(format_args!("object {}", self.object))
    }
}

/// Lists objects of the user, a page at a time.
///
/// They come in the order of their ids; with [`ObjectsWanted::ChangedSince`], in the order of their
/// changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListObjects {
    /// Which objects.
    pub which: ObjectsWanted,
    /// The last id of the previous page, or none for the first page.
    pub after: Option<ObjectId>,
    /// Most entries that the client wants. A page also ends before it grows too long for a reply.
    pub limit: u16,
}

/// Which objects a list has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectsWanted {
    /// All.
    All,
    /// Those that were made or changed after this revision, which an earlier page named. The next
    /// page is asked for with the revision and the last id of this one.
    ChangedSince(u64),
    /// This one, if there is such an object.
    One(ObjectId),
    /// Those with this id.
    WithId(GivenId),
    /// Those with this label.
    WithLabel(GivenLabel),
}

/// The class of an object, as in PKCS#11 (section 4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ObjectClass {
    /// An X.509 certificate.
    Certificate,
    /// Data of a program.
    Data,
    /// A public key without its private key.
    PublicKey,
}

impl ObjectClass {
    /// The name in audit records and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Certificate => "certificate",
            Self::Data => "data",
            Self::PublicKey => "public-key",
        }
    }
}

/// What an object holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectContent {
    /// Its class.
    pub class: ObjectClass,
    /// The id that it has in common with its key.
    pub id: GivenId,
    /// Its label.
    pub label: GivenLabel,
    /// The certificate or the SubjectPublicKeyInfo in DER, or any data.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// What programs note besides. The engine does not interpret it. At most
    /// [`MAX_OBJECT_ATTRIBUTES`].
    #[serde(deserialize_with = "attributes")]
    pub attributes: Vec<ObjectAttribute>,
}

impl ObjectContent {
    /// The number of bytes that [`MAX_OBJECT`] limits.
    pub fn length(&self) -> usize {
        self.value.len() + self.attributes.iter().map(|other| other.value.len()).sum::<usize>()
    }

    fn about(&self, object: Option<ObjectId>) -> About<'_> {
        let words = match object {
            Some(object) => Words::default().text(format_args!("object {object}, ")),
            None => Words::default(),
        };
        About { target: Target::Nothing, details: self.describe_after(words) }
    }

    /// Describes it for the audit log: the SHA-256 of its value, its class, label and id.
    pub fn describe(&self) -> Words<'_> {
        self.describe_after(Words::default())
    }

    fn describe_after<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        let Self { class, id, label, value, .. } = self;
        // The names come last, because the log cuts long details.
        let words = words.text("sha256 ").sha256(value);
        words.text(format_args!(", {} {label} with id {id}", class.name()))
    }
}

/// An attribute of an object that the engine keeps and does not interpret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectAttribute {
    /// Its number in PKCS#11.
    pub code: u64,
    /// Its value, as PKCS#11 has it.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

/// An object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectInfo {
    /// Its name among all objects; nobody chooses it.
    pub id: ObjectId,
    /// The user who owns it.
    pub owner: UserId,
    /// Changes with every change of the object.
    pub version: u64,
    /// When it was made.
    pub created_at: UnixMillis,
    /// What it holds.
    pub content: ObjectContent,
}

/// One page of objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPage {
    /// The objects.
    pub objects: Vec<ObjectInfo>,
    /// Whether more entries follow the last one.
    pub more: bool,
    /// The list is complete up to this revision: whoever has all pages of
    /// [`All`](ObjectsWanted::All) asks for what has
    /// [`ChangedSince`](ObjectsWanted::ChangedSince) the revision of the first one.
    pub revision: u64,
    /// Number of objects that the user has. If it is lower than what the client knows with the
    /// changed ones, some were deleted.
    pub total: u64,
}

fn attributes<'de, D: serde::Deserializer<'de>>(
    source: D,
) -> Result<Vec<ObjectAttribute>, D::Error> {
    at_most::<MAX_OBJECT_ATTRIBUTES, _, _>(source)
}

plain! {
    ListObjects => ObjectPage;
}
