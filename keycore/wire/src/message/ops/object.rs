//! Operations on objects that hold no secret: certificates, public keys and data.

use serde::{Deserialize, Serialize};

use crate::given_name::{GivenId, GivenLabel};
use crate::ids::{IdempotencyKey, ObjectId, UserId};
use crate::list::at_most;
use crate::message::description::{
    AuditDescription, Described, Target, TextBuilder, describe_without_details,
};
use crate::message::request::Done;
use crate::session::UnixMillis;

/// Maximum size of an object's value plus its extra attributes, in bytes.
pub const MAX_OBJECT: usize = 16 * 1024;

/// Maximum number of extra attributes of an object.
pub const MAX_OBJECT_ATTRIBUTES: usize = 64;

/// Stores an object that belongs to the caller. Requires the crypto user role.
///
/// A retry with the same idempotency key returns the object from the first attempt. Names need not
/// be unique.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreateObject {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The object.
    pub content: ObjectContent,
}

impl Described for CreateObject {
    type Reply = ObjectInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.content.audit_description(reply.map(|created| created.id))
    }
}

/// Replaces the content of an object. Refused with `ChangedMeanwhile` if it has changed since the
/// client read it, and with `InvalidAttributes` if the class differs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplaceObject {
    /// The object.
    pub object: ObjectId,
    /// The version that the client has seen.
    pub expected: u64,
    /// The new content, which must have the same class.
    pub content: ObjectContent,
}

impl Described for ReplaceObject {
    type Reply = ObjectInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.content.audit_description(Some(self.object))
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

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Nothing).with_details(format_args!("object {}", self.object))
    }
}

/// Lists objects of the user, a page at a time.
///
/// Objects are ordered by id or, with [`ObjectFilter::ChangedSince`], by the revision of their
/// last change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListObjects {
    /// The filter.
    pub which: ObjectFilter,
    /// The last id of the previous page, or `None` for the first page.
    pub after: Option<ObjectId>,
    /// Maximum number of entries to return. A page may have fewer, to fit in a reply.
    pub limit: u16,
}

/// A filter for [`ListObjects`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectFilter {
    /// All objects.
    All,
    /// Those that were created or changed after this revision, taken from an earlier page. To get
    /// the next page, pass the revision and the last id of the current one.
    ChangedSince(u64),
    /// The object with this id, if it exists.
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
    /// Application data.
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

/// The content of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectContent {
    /// Its class.
    pub class: ObjectClass,
    /// The application-assigned id, shared with its key.
    pub id: GivenId,
    /// Its label.
    pub label: GivenLabel,
    /// The certificate or the SubjectPublicKeyInfo in DER, or any data.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Extra application attributes, which the engine does not interpret. At most
    /// [`MAX_OBJECT_ATTRIBUTES`].
    #[serde(deserialize_with = "deserialize_attributes")]
    pub attributes: Vec<ObjectAttribute>,
}

impl ObjectContent {
    /// The number of bytes that [`MAX_OBJECT`] limits.
    pub fn length(&self) -> usize {
        self.value.len()
            + self.attributes.iter().map(|attribute| attribute.value.len()).sum::<usize>()
    }

    fn audit_description(&self, object: Option<ObjectId>) -> AuditDescription<'_> {
        let builder = match object {
            Some(object) => TextBuilder::default().text(format_args!("object {object}, ")),
            None => TextBuilder::default(),
        };
        AuditDescription { target: Target::Nothing, details: self.append_description(builder) }
    }

    /// Describes it for the audit log: the SHA-256 of its value, its class, label and id.
    pub fn describe(&self) -> TextBuilder<'_> {
        self.append_description(TextBuilder::default())
    }

    fn append_description<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let Self { class, id, label, value, .. } = self;
        // The names come last, because the log truncates long details.
        let builder = builder.text("sha256 ").sha256(value);
        builder.text(format_args!(", {} {label} with id {id}", class.name()))
    }
}

/// An attribute of an object that the engine keeps and does not interpret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectAttribute {
    /// Its number in PKCS#11.
    pub code: u64,
    /// Its value, in PKCS#11's encoding.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

/// An object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectInfo {
    /// Its unique id, assigned by the engine.
    pub id: ObjectId,
    /// The user who owns it.
    pub owner: UserId,
    /// Changes with every change of the object.
    pub version: u64,
    /// When it was created.
    pub created_at: UnixMillis,
    /// Its content.
    pub content: ObjectContent,
}

/// One page of objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPage {
    /// The objects.
    pub objects: Vec<ObjectInfo>,
    /// Whether more entries follow the last one.
    pub more: bool,
    /// The list is complete up to this revision. After reading all pages of
    /// [`All`](ObjectFilter::All), a client polls with
    /// [`ChangedSince`](ObjectFilter::ChangedSince) and the first page's revision.
    pub revision: u64,
    /// Number of objects that the user has. If the client knows more objects after applying the
    /// changes, some were deleted.
    pub total: u64,
}

pub(crate) fn deserialize_attributes<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<ObjectAttribute>, D::Error> {
    at_most::<MAX_OBJECT_ATTRIBUTES, _, _>(deserializer)
}

describe_without_details! {
    ListObjects => ObjectPage;
}
