//! PKCS#11 objects: engine keys, other objects in the engines' store, and session objects.

use std::sync::Arc;

use cryptoki_sys::{CK_MECHANISM_TYPE, CKA_ALLOWED_MECHANISMS, CKA_PRIVATE, CKA_TOKEN};
use keycore_wire::{
    Attribute, Attributes, GivenId, GivenLabel, GivenNames, KeyClass, KeyDetails, KeyInfo,
    KeyMetadata, NamedKey, ObjectClass, ObjectInfo, UsageOption,
};
use zeroize::Zeroizing;

use crate::fault::Result;
use crate::mechanism::allowed::AllowedMechanisms;
use crate::objects::metadata::code_of;
use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::template::Template;

pub(crate) mod algorithm;
pub(crate) mod attributes;
mod cache;
pub(crate) mod certificate;
pub(crate) mod content;
mod handles;
mod hash_subkey;
pub(crate) mod key_request;
pub(crate) mod list;
pub(crate) mod metadata;
pub(crate) mod private_key;
pub(crate) mod profiles;
pub(crate) mod public_key;
pub(crate) mod rules;
#[cfg(test)]
pub(crate) mod sample_key;
pub(crate) mod unique_id;
pub(crate) mod usages;
pub(crate) mod wrap_template;

pub(crate) use cache::ObjectCache;
pub(crate) use handles::Handles;
pub(crate) use hash_subkey::HashSubkey;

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
#[derive(Clone)]
pub(crate) struct Key {
    pub(crate) info: KeyInfo,
    /// `CKA_ID`.
    pub(crate) id: Vec<u8>,
    /// `CKA_LABEL` as text; see [`metadata::label_text`].
    pub(crate) label: String,
    /// DER SubjectPublicKeyInfo; empty for a secret key.
    pub(crate) spki: Vec<u8>,
    /// The names and attributes that the application assigned to the private or secret key.
    pub(crate) private: KeyMetadata,
    /// Those of the public key. Without them it reflects the private key.
    pub(crate) public: KeyMetadata,
    /// The options that extend its usage.
    pub(crate) usage: Vec<UsageOption>,
    /// The value of a readable ECDH or ML-KEM secret, in the process that derived it.
    pub(crate) value: Option<Zeroizing<Vec<u8>>>,
    pub(crate) hash_subkey: HashSubkey,
}

/// An object that exists only in this process.
pub(crate) struct SessionObject {
    /// All its attributes.
    pub(crate) attributes: Template,
    /// DER SubjectPublicKeyInfo of a public key; empty for others.
    pub(crate) spki: Vec<u8>,
    /// The key pair that a public key was generated with.
    pub(crate) pair: Option<KeyInfo>,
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

    /// Whether the public half exists. It does not after it was destroyed, or if it was generated
    /// as a separate object.
    pub(crate) fn has_public_half(&self) -> bool {
        self.public.attribute(code_of(CKA_TOKEN)) != Some(&[0])
    }

    /// Whether the public half must outlive the private key, because the application has stored or
    /// changed it as a token object.
    pub(crate) fn has_standalone_public_half(&self) -> bool {
        self.public.attribute(code_of(CKA_TOKEN)) == Some(&[1])
    }

    /// Returns the key with changed metadata.
    pub(crate) fn with_metadata(mut self, private: &KeyMetadata, public: &KeyMetadata) -> Self {
        self.private.merge(private);
        self.public.merge(public);
        let GivenNames { id, label } = &self.private.names;
        self.id = id.as_ref().map_or(&self.info.id.0[..], GivenId::as_bytes).to_vec();
        self.label = label.as_ref().map_or(self.info.label.as_str(), GivenLabel::as_str).to_owned();
        self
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

    /// Returns the key pair that a public key is known to belong to.
    pub(crate) fn pair(&self) -> Option<&KeyInfo> {
        match self {
            Self::PublicKey(key) => Some(&key.info),
            Self::Session(object) => object.pair.as_ref(),
            Self::PrivateKey(_) | Self::SecretKey(_) | Self::Stored(_) => None,
        }
    }

    /// Returns the SubjectPublicKeyInfo of a public key, and nothing for other objects.
    pub(crate) fn spki(&self) -> &[u8] {
        match self {
            Self::PublicKey(key) => &key.spki,
            Self::Session(object) => &object.spki,
            Self::Stored(object) if object.content.class == ObjectClass::PublicKey => {
                &object.content.value
            }
            Self::PrivateKey(_) | Self::SecretKey(_) | Self::Stored(_) => &[],
        }
    }

    /// Refuses a mechanism that the key's `CKA_ALLOWED_MECHANISMS` does not allow.
    pub(crate) fn check_mechanism(&self, kind: CK_MECHANISM_TYPE) -> Result<()> {
        match self.assigned(CKA_ALLOWED_MECHANISMS) {
            Some(list) => AllowedMechanisms::from_bytes(list).check(kind),
            None => Ok(()),
        }
    }
}

impl From<KeyDetails> for Key {
    fn from(
        KeyDetails { key: NamedKey { info, names, spki }, attributes, public, usage }: KeyDetails,
    ) -> Self {
        let mut private = KeyMetadata::default();
        (private.names, private.attributes) = (names, attributes);
        let key = Self {
            info,
            id: Vec::new(),
            label: String::new(),
            spki,
            private,
            public,
            usage,
            value: None,
            hash_subkey: HashSubkey::default(),
        };
        key.with_metadata(&KeyMetadata::default(), &KeyMetadata::default())
    }
}

#[cfg(test)]
impl From<NamedKey> for Key {
    fn from(key: NamedKey) -> Self {
        KeyDetails::from(key).into()
    }
}
