//! Operations that create, change and list keys together with everything that an application has
//! assigned to them. Each change is one transaction.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::KeyInfo;
use crate::algorithm::KeyAlgorithm;
use crate::attribute::Attributes;
use crate::hex::Hex;
use crate::ids::{KeyId, SpkiSha256};
use crate::message::description::{
    Approved, AuditDescription, Described, TextBuilder, describe_without_details,
};
use crate::message::ops::derive_wrap::{DeriveKey, UnwrapKey};
use crate::message::ops::encapsulation::EncapsulateKey;
use crate::message::ops::generate_key::{GenerateKey, KeyTemplate};
use crate::message::ops::given_names::{GivenNames, ListNamedKeys, NamedKey};
use crate::message::ops::import_key::ImportKey;
use crate::message::ops::mechanism_extended::{DeriveExtended, UnwrapExtended};
use crate::message::ops::object::{ObjectAttribute, deserialize_attributes};
use crate::names::{KeyLabel, UserName};
use crate::restrictions::{KeyRestrictions, KeyType};
use crate::usage_option::{self, UsageOption, deserialize_options};
use crate::wrap_algorithm::AES_KW_PKCS5;

/// Creates a key with its names, metadata and restrictions. Otherwise it behaves like the request
/// in `source`.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateKey<'a> {
    /// The request that creates the key.
    #[serde(borrow)]
    pub source: KeySource<'a>,
    /// The properties that this request has no fields for.
    pub options: KeyOptions,
}

impl CreateKey<'_> {
    pub(crate) fn derives(&self, _user: Option<&UserName>) -> bool {
        matches!(self.source, KeySource::Derive(_) | KeySource::DeriveExtended(_))
    }

    pub(crate) fn unwraps(&self, _user: Option<&UserName>) -> bool {
        matches!(
            self.source,
            KeySource::Unwrap(_) | KeySource::UnwrapPadded(_) | KeySource::UnwrapExtended(_)
        )
    }
}

impl Described for CreateKey<'_> {
    type Reply = KeyDetails;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let details = TextBuilder::default();
        let origin =
            match &self.source {
                KeySource::Generate(_) => details.text("generated"),
                KeySource::Import(_) => details.text("imported"),
                KeySource::Derive(derive) => {
                    details.text(format_args!("{} from key {}", derive.mechanism, derive.key))
                }
                KeySource::Unwrap(unwrap) => details
                    .text(format_args!("{} under key {}", unwrap.mechanism, unwrap.unwrapping)),
                KeySource::UnwrapPadded(unwrap) => {
                    details.text(format_args!("{AES_KW_PKCS5} under key {}", unwrap.unwrapping))
                }
                KeySource::DeriveExtended(derive) => {
                    details.text(format_args!("{} from key {}", derive.mechanism, derive.key))
                }
                KeySource::UnwrapExtended(unwrap) => details
                    .text(format_args!("{} under key {}", unwrap.mechanism, unwrap.unwrapping)),
                KeySource::Encapsulate(encapsulate) => encapsulate.recipient.describe(details),
            };
        let with = match &self.options.usage[..] {
            [] => String::new(),
            options => format!(" with {}", usage_option::join(options)),
        };
        let details = origin.text(format_args!("{with}; {}", self.options.private.names));
        AuditDescription { details, ..AuditDescription::new_key(&self.source.template().label) }
    }
}

impl Approved for CreateKey<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = match &self.source {
            KeySource::Generate(_) | KeySource::Import(_) | KeySource::Encapsulate(_) => builder,
            KeySource::Derive(derive) => derive.approval(builder),
            KeySource::Unwrap(unwrap) => unwrap.approval(builder),
            KeySource::UnwrapPadded(unwrap) => unwrap.approval(builder).line("padding", "PKCS#5"),
            KeySource::DeriveExtended(derive) => derive.approval(builder),
            KeySource::UnwrapExtended(unwrap) => unwrap.approval(builder),
        };
        let options = &self.options;
        let builder = builder
            .bounded_line("new-metadata", &options.private)
            .bounded_line("new-public-metadata", &options.public)
            .bounded_line("new-restrictions", &options.restrictions);
        match options.usage.is_empty() {
            true => builder,
            false => builder.line("new-options", usage_option::join(&options.usage)),
        }
    }
}

/// The origin of a new key.
#[derive(Debug, Serialize, Deserialize)]
pub enum KeySource<'a> {
    /// It is generated.
    Generate(GenerateKey),
    /// It is imported.
    Import(ImportKey),
    /// It is derived.
    Derive(#[serde(borrow)] DeriveKey<'a>),
    /// It is unwrapped.
    Unwrap(#[serde(borrow)] UnwrapKey<'a>),
    /// It is unwrapped with `aes-kw`, and its PKCS#5 padding is removed.
    UnwrapPadded(#[serde(borrow)] UnwrapKey<'a>),
    /// It is derived, with any parameters.
    DeriveExtended(#[serde(borrow)] DeriveExtended<'a>),
    /// It is unwrapped, with any parameters.
    UnwrapExtended(#[serde(borrow)] UnwrapExtended<'a>),
    /// It is the shared secret of an encapsulation.
    Encapsulate(#[serde(borrow)] EncapsulateKey<'a>),
}

impl KeySource<'_> {
    /// Returns the template of the new key.
    pub fn template(&self) -> &KeyTemplate {
        match self {
            Self::Generate(request) => &request.template,
            Self::Import(request) => &request.template,
            Self::Derive(request) => &request.template,
            Self::Unwrap(request) | Self::UnwrapPadded(request) => &request.template,
            Self::DeriveExtended(request) => &request.template,
            Self::UnwrapExtended(request) => &request.template,
            Self::Encapsulate(request) => &request.template,
        }
    }
}

/// Additional properties of a new key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOptions {
    /// The metadata of the private or secret key.
    pub private: KeyMetadata,
    /// The metadata of the public key.
    pub public: KeyMetadata,
    /// The restrictions.
    pub restrictions: KeyRestrictions,
    /// Conditions on the key material. If one is not met, the request is refused with `InvalidKey`.
    pub expected: ExpectedKey,
    /// The options that extend its usage.
    #[serde(deserialize_with = "deserialize_options")]
    pub usage: Vec<UsageOption>,
}

/// Properties that a new key must have. `None` matches any key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedKey {
    /// The type.
    pub key_type: Option<KeyType>,
    /// The type with its size or curve.
    pub algorithm: Option<KeyAlgorithm>,
    /// The key check value.
    pub check_value: Option<[u8; 3]>,
    /// The public key.
    pub spki_sha256: Option<SpkiSha256>,
}

impl ExpectedKey {
    /// Describes the first property in which a key differs.
    pub fn mismatch(&self, key: &KeyInfo) -> Option<String> {
        let difference = if self.key_type.is_some_and(|kind| kind != key.algorithm.into()) {
            "type"
        } else if self.algorithm.is_some_and(|algorithm| algorithm != key.algorithm) {
            "size or curve"
        } else if self.check_value.is_some_and(|value| value != key.check_value) {
            "check value"
        } else if self.spki_sha256.is_some_and(|hash| Some(hash) != key.spki_sha256) {
            "public key"
        } else {
            return None;
        };
        Some(format!("the key's {difference} differs from that in the template"))
    }
}

/// The names and attributes that an application has assigned to a secret key or to one half of a
/// key pair. A public key without a name has that of its private key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMetadata {
    /// The id and the label.
    pub names: GivenNames,
    /// PKCS#11 attributes, with the limits of an object. Engines read only `CKA_TOKEN` and
    /// `CKA_PRIVATE` of a public key, for [`ListPublicObjects`](crate::ListPublicObjects).
    #[serde(deserialize_with = "deserialize_attributes")]
    pub attributes: Vec<ObjectAttribute>,
}

impl KeyMetadata {
    /// Returns the value of an attribute.
    pub fn attribute(&self, code: u64) -> Option<&[u8]> {
        self.attributes.iter().find(|known| known.code == code).map(|known| &known.value[..])
    }

    /// Adds or replaces an attribute.
    pub fn set(&mut self, code: u64, value: &[u8]) {
        match self.attributes.iter_mut().find(|known| known.code == code) {
            Some(known) => known.value = value.to_vec(),
            None => self.attributes.push(ObjectAttribute { code, value: value.to_vec() }),
        }
    }

    /// Overwrites the names and attributes that `changes` has, and keeps the others.
    pub fn merge(&mut self, changes: &Self) {
        self.names.id = changes.names.id.clone().or(self.names.id.take());
        self.names.label = changes.names.label.clone().or(self.names.label.take());
        for change in &changes.attributes {
            self.set(change.code, &change.value);
        }
    }

    /// Whether it has neither names nor attributes.
    pub fn is_empty(&self) -> bool {
        self.names == GivenNames::default() && self.attributes.is_empty()
    }
}

impl fmt::Display for KeyMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.names.id.iter().map(|id| format!("id {id}"));
        let label = self.names.label.iter().map(|label| format!("label {label}"));
        let attributes = self.attributes.iter();
        let attributes = attributes.map(|known| format!("{:#x}={}", known.code, Hex(&known.value)));
        let parts: Vec<_> = id.chain(label).chain(attributes).collect();
        if parts.is_empty() { f.write_str("none") } else { f.write_str(&parts.join(", ")) }
    }
}

/// Applies several changes to one of the caller's keys: all of them, or none.
///
/// The rules are those of `SetAttribute`, `SetGivenNames` and `KeepKey`. The public key's metadata
/// can be changed even if the key is not modifiable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeKey {
    /// The key.
    pub key: KeyId,
    /// The attributes to turn on.
    pub on: Attributes,
    /// The attributes to turn off.
    pub off: Attributes,
    /// Makes a session key permanent, with this label.
    pub keep_as: Option<KeyLabel>,
    /// Changes to [merge](KeyMetadata::merge) into the metadata of the private or secret key.
    pub private: KeyMetadata,
    /// Changes to merge into the metadata of the public key.
    pub public: KeyMetadata,
    /// The usage options to remove.
    #[serde(deserialize_with = "deserialize_options")]
    pub revoke: Vec<UsageOption>,
}

impl ChangeKey {
    /// Returns a request that changes nothing.
    pub fn new(key: KeyId) -> Self {
        Self {
            key,
            on: Attributes::NONE,
            off: Attributes::NONE,
            keep_as: None,
            private: KeyMetadata::default(),
            public: KeyMetadata::default(),
            revoke: Vec::new(),
        }
    }

    /// Describes each change, with a name and a value.
    fn changes(&self) -> impl Iterator<Item = (&'static str, String)> {
        let metadata =
            |metadata: &KeyMetadata| (!metadata.is_empty()).then(|| metadata.to_string());
        let flags = |flags: Attributes| (!flags.is_empty()).then(|| flags.to_string());
        [
            ("on", flags(self.on)),
            ("off", flags(self.off)),
            ("revoke", (!self.revoke.is_empty()).then(|| usage_option::join(&self.revoke))),
            ("keep-as", self.keep_as.as_ref().map(ToString::to_string)),
            ("metadata", metadata(&self.private)),
            ("public-metadata", metadata(&self.public)),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
    }
}

impl Described for ChangeKey {
    type Reply = KeyDetails;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let changes: Vec<_> =
            self.changes().map(|(name, value)| format!("{name} {value}")).collect();
        AuditDescription::key(self.key).with_details(changes.join("; "))
    }
}

impl Approved for ChangeKey {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = builder.line("key", self.key);
        self.changes().fold(builder, |builder, (name, value)| builder.bounded_line(name, value))
    }
}

/// Like [`ListNamedKeys`], with metadata. Ids and labels also match those of public keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListKeyDetails(pub ListNamedKeys);

describe_without_details! { ListKeyDetails => KeyDetailsPage; }

/// A key with its metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyDetails {
    /// Its properties, its names and its public key.
    pub key: NamedKey,
    /// The application's attributes of the private or secret key.
    #[serde(deserialize_with = "deserialize_attributes")]
    pub attributes: Vec<ObjectAttribute>,
    /// The metadata of the public key; empty for another user's key.
    pub public: KeyMetadata,
    /// The options that extend its usage.
    #[serde(deserialize_with = "deserialize_options")]
    pub usage: Vec<UsageOption>,
}

impl From<NamedKey> for KeyDetails {
    fn from(key: NamedKey) -> Self {
        Self { key, attributes: Vec::new(), public: KeyMetadata::default(), usage: Vec::new() }
    }
}

/// One page of keys. The fields are those of [`NamedKeyPage`](crate::NamedKeyPage).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyDetailsPage {
    /// The keys.
    pub keys: Vec<KeyDetails>,
    /// Whether more entries follow the last one.
    pub more: bool,
    /// The list is complete up to this revision.
    pub revision: u64,
    /// Number of keys in the unfiltered list.
    pub total: u64,
}
