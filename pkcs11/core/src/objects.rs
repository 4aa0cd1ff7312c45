//! Objects: keys of the engine, what is stored beside them, and what only this process has.

use std::sync::Arc;

use cryptoki_sys::CKA_PRIVATE;
use keycore_wire::{Attribute, Attributes, KeyClass, KeyInfo, NamedKey, ObjectInfo};

use crate::objects::unique_id::{Half, UniqueId};
use crate::template::Template;

pub(crate) mod attributes;
pub(crate) mod certificate;
mod handles;
mod known;
pub(crate) mod list;
pub(crate) mod private_key;
pub(crate) mod profiles;
pub(crate) mod public_key;
#[cfg(test)]
pub(crate) mod sample_key;
pub(crate) mod unique_id;
pub(crate) mod usages;

pub(crate) use handles::Handles;
pub(crate) use known::Known;

/// What a handle stands for.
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
    /// An object of a session that needs no engine: a certificate, data, or a public key to verify
    /// and encrypt with.
    OfSession(Arc<SessionObject>),
}

/// A key of the engine, with what programs ask for.
pub(crate) struct Key {
    pub(crate) info: KeyInfo,
    /// `CKA_ID`.
    pub(crate) id: Vec<u8>,
    /// `CKA_LABEL`.
    pub(crate) label: String,
    /// DER SubjectPublicKeyInfo; empty for a secret key.
    pub(crate) spki: Vec<u8>,
}

/// An object that only this process has.
pub(crate) struct SessionObject {
    /// All its attributes.
    pub(crate) attributes: Template,
    /// DER SubjectPublicKeyInfo of a public key; empty for others.
    pub(crate) spki: Vec<u8>,
}

/// The answer for one attribute.
#[derive(Clone, PartialEq, Eq)]
pub enum AttributeAnswer {
    /// Its value.
    Value(Vec<u8>),
    /// The object has it, and nobody may read it.
    Sensitive,
    /// The object has no such attribute.
    Unknown,
}

impl Key {
    /// Returns its attributes. Engines don't tell all of them about another user's key.
    pub(crate) fn attributes(&self) -> Attributes {
        const OF_SHARED_KEYS: Attributes =
            Attributes::of(&[Attribute::Private, Attribute::Sensitive, Attribute::Token]);
        let known = self.info.attributes;
        if self.is_shared() { known.with(OF_SHARED_KEYS) } else { known }
    }

    /// Returns the PKCS#11 objects of this key: two for a key pair, one for a secret key.
    pub(crate) fn unique_ids(&self) -> Vec<UniqueId> {
        let id = self.info.id;
        match self.info.algorithm.class() {
            KeyClass::KeyPair => {
                vec![UniqueId::Key(id, Half::Private), UniqueId::Key(id, Half::Public)]
            }
            KeyClass::SecretKey => vec![UniqueId::Key(id, Half::Secret)],
        }
    }

    /// Whether it is another user's. Each user's own keys are private.
    pub(crate) fn is_shared(&self) -> bool {
        !self.info.attributes.has(Attribute::Private)
    }
}

impl Object {
    /// Whether only a user who is logged in sees it.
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
