//! PKCS#11 objects: engine keys, other objects in the engines' store, and session objects.

use std::sync::Arc;

use cryptoki_sys::CKA_PRIVATE;
use keycore_wire::{Attribute, Attributes, KeyClass, KeyInfo, NamedKey, ObjectInfo};

use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::template::Template;

pub(crate) mod attributes;
mod cache;
pub(crate) mod certificate;
mod handles;
pub(crate) mod list;
pub(crate) mod private_key;
pub(crate) mod profiles;
pub(crate) mod public_key;
#[cfg(test)]
pub(crate) mod sample_key;
pub(crate) mod unique_id;
pub(crate) mod usages;

pub(crate) use cache::ObjectCache;
pub(crate) use handles::Handles;

/// The object behind a handle.
#[derive(Clone)]
pub(crate) enum Object {
    /// The private half of a key pair.
    PrivateKey(Arc<Key>),
    /// The public half of a key pair.
    PublicKey(Arc<Key>),
    /// A secret key.
    SecretKey(Arc<Key>),
    /// A certificate, data, or a public key without a private one, in the engines' store.
    Stored(Arc<ObjectInfo>),
    /// A session object that exists only in this process: a certificate, data, or a public key.
    Session(Arc<SessionObject>),
}

/// An engine key, with the attributes that applications read.
pub(crate) struct Key {
    pub(crate) info: KeyInfo,
    /// `CKA_ID`.
    pub(crate) id: Vec<u8>,
    /// `CKA_LABEL`.
    pub(crate) label: String,
    /// DER SubjectPublicKeyInfo; empty for a secret key.
    pub(crate) spki: Vec<u8>,
}

/// An object that exists only in this process.
pub(crate) struct SessionObject {
    /// All its attributes.
    pub(crate) attributes: Template,
    /// DER SubjectPublicKeyInfo of a public key; empty for others.
    pub(crate) spki: Vec<u8>,
}

/// The result of reading one attribute.
#[derive(Clone, PartialEq, Eq)]
pub enum AttributeAnswer {
    /// Its value.
    Value(Vec<u8>),
    /// The attribute exists, but can't be read.
    Sensitive,
    /// The object has no such attribute.
    Unknown,
}

impl Key {
    /// Returns the attributes, adding those that engines omit for another user's key.
    pub(crate) fn attributes(&self) -> Attributes {
        const SHARED_KEY_ATTRIBUTES: Attributes =
            Attributes::of(&[Attribute::Private, Attribute::Sensitive, Attribute::Token]);
        let reported = self.info.attributes;
        if self.is_shared() { reported.with(SHARED_KEY_ATTRIBUTES) } else { reported }
    }

    /// Returns the PKCS#11 objects of this key: two for a key pair, one for a secret key.
    pub(crate) fn unique_ids(&self) -> Vec<UniqueId> {
        let id = self.info.id;
        match self.info.algorithm.class() {
            KeyClass::KeyPair => {
                vec![UniqueId::Key(id, KeyPart::Private), UniqueId::Key(id, KeyPart::Public)]
            }
            KeyClass::SecretKey => vec![UniqueId::Key(id, KeyPart::Secret)],
        }
    }

    /// Whether another user owns the key. Engines report `Private` only for the user's own keys.
    pub(crate) fn is_shared(&self) -> bool {
        !self.info.attributes.has(Attribute::Private)
    }
}

impl Object {
    /// Whether the object is visible only after login.
    pub(crate) fn is_private(&self) -> bool {
        self.is(CKA_PRIVATE)
    }
}

impl From<NamedKey> for Key {
    fn from(NamedKey { info, names, spki }: NamedKey) -> Self {
        let id = names.id.map_or(info.id.0.to_vec(), |id| id.as_bytes().to_vec());
        let label = names.label.map_or(info.label.as_str().to_owned(), String::from);
        Self { info, id, label, spki }
    }
}
