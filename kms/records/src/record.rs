//! How a record becomes an object in the engines, and how it is found again.

use aws_lc_rs::digest::{SHA256, digest};
use keycore_wire::{
    CreateObject, GivenId, GivenLabel, IdempotencyKey, KeyId, ObjectClass, ObjectContent, ObjectId,
    ObjectInfo, ObjectsWanted, ReplaceObject,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Something that is kept as JSON in a data object.
///
/// Records refuse unknown fields: a gateway must not overlook a restriction that a newer one wrote.
pub trait Record: Serialize + DeserializeOwned + Clone + 'static {
    /// What its label begins with.
    const KIND: &'static str;

    /// Its name, which is unique within the kind.
    fn name(&self) -> String;

    /// Records of one kind and group can be listed together.
    fn group(&self) -> String {
        String::new()
    }

    /// Whether the permission to change it also holds for another state of it.
    fn is_guarded_like(&self, _other: &Self) -> bool {
        true
    }

    /// Selects the record with this name.
    fn named(name: &str) -> ObjectsWanted {
        ObjectsWanted::WithLabel(label::<Self>(name))
    }

    /// Selects the records of a group.
    fn in_group(group: &str) -> ObjectsWanted {
        ObjectsWanted::WithId(given_id::<Self>(group))
    }

    /// The request that stores it.
    ///
    /// The idempotency key follows from the name, so the engines make one record of a name at most.
    /// If there is one, they refuse with `AlreadyExists`, or reply with its content.
    fn creation(&self) -> CreateObject {
        let content = content(self);
        CreateObject { idempotency_key: idempotency_key_of(content.label.as_str()), content }
    }
}

/// A record as it was read.
#[derive(Debug, Clone)]
pub struct Stored<R> {
    /// The object that holds it.
    pub object: ObjectId,
    version: u64,
    /// The record.
    pub record: R,
}

impl<R: Record> Stored<R> {
    /// Reads the records of this kind among some objects.
    pub fn among(objects: &[ObjectInfo]) -> impl Iterator<Item = Result<Self, UnreadableRecord>> {
        let of_kind = objects.iter().filter(|it| it.content.label.as_str().starts_with(R::KIND));
        let read = |object: &ObjectInfo| match serde_json::from_slice(&object.content.value) {
            Ok(record) => Ok(Self { object: object.id, version: object.version, record }),
            Err(source) => Err(UnreadableRecord { label: object.content.label.clone(), source }),
        };
        of_kind.map(read)
    }

    /// The request that stores the changed record, unless another change came first.
    pub fn replacement(&self) -> ReplaceObject {
        let content = content(&self.record);
        ReplaceObject { object: self.object, expected: self.version, content }
    }
}

/// An object that another program wrote, or a newer version of this one.
#[derive(Debug, thiserror::Error)]
#[error("the object {label} can't be read: {source}; was it written by a newer version?")]
pub struct UnreadableRecord {
    label: GivenLabel,
    source: serde_json::Error,
}

/// The idempotency key of a change that several programs may attempt, and that must be made once.
pub fn idempotency_key_of(change: &str) -> IdempotencyKey {
    let hash = digest(&SHA256, change.as_bytes());
    IdempotencyKey(core::array::from_fn(|at| hash.as_ref()[at]))
}

fn content<R: Record>(record: &R) -> ObjectContent {
    ObjectContent {
        class: ObjectClass::Data,
        id: given_id::<R>(&record.group()),
        label: label::<R>(&record.name()),
        value: serde_json::to_vec(record).expect("the maps of records have texts as keys"),
        attributes: Vec::new(),
    }
}

/// The longest aliases don't fit into a label, which then has their hash.
fn label<R: Record>(name: &str) -> GivenLabel {
    GivenLabel::try_from(format!("{}{name}", R::KIND))
        .or_else(|_| format!("{}#{}", R::KIND, KeyId(idempotency_key_of(name).0)).try_into())
        .expect("a kind and a hash are short")
}

fn given_id<R: Record>(group: &str) -> GivenId {
    let id = format!("{}{group}", R::KIND).into_bytes();
    id.try_into().expect("a group is empty or the id of a key")
}
