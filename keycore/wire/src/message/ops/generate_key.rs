use serde::{Deserialize, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::attribute::{Attribute, AttributeTemplate, Attributes};
use crate::ids::{IdempotencyKey, KeyId, SpkiSha256, UserId};
use crate::message::ops::share_key::sharees;
use crate::message::words::{About, Approved, Described, Words};
use crate::names::{KeyLabel, UserName};
use crate::session::UnixMillis;

/// Makes a key or key pair that belongs to the user who asks. Needs the role crypto user.
///
/// If it is sent again with the same idempotency key, the reply has the key that it made the first
/// time. Refused with `AlreadyExists` if the user has a key with that label, and with
/// `InvalidAttributes` if the attributes don't go together or don't fit the algorithm.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GenerateKey {
    /// Identifies this request, should it be sent twice.
    pub idempotency_key: IdempotencyKey,
    /// Type and size.
    pub algorithm: KeyAlgorithm,
    /// The properties of the new key.
    pub template: KeyTemplate,
}

impl Described for GenerateKey {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::new_key(&self.template.label)
    }
}

/// Properties of a new key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTemplate {
    /// Unique among the user's keys.
    pub label: KeyLabel,
    /// The attributes that shall be on. `trusted` can't be among them, because only an admin can
    /// set it. Nor can `private`, `local`, `always-sensitive` and `never-extractable`, which the
    /// engine sets.
    pub attributes: Attributes,
    /// How many of the key's users have to approve when it is changed, shared, wrapped, rotated or
    /// deleted, or unwraps another key: 2 to [`MAX_QUORUM`](crate::MAX_QUORUM). 0 and 1 mean none.
    pub quorum_management: u8,
    /// How many have to approve when it signs, encrypts, decrypts or derives.
    pub quorum_usage: u8,
    /// What it demands of keys that it wraps.
    pub wrap_template: Option<AttributeTemplate>,
    /// What it changes in keys that it unwraps.
    pub unwrap_template: Option<AttributeTemplate>,
    /// Crypto users whom it is shared with from the beginning; at most
    /// [`MAX_SHARES`](crate::MAX_SHARES).
    #[serde(deserialize_with = "sharees")]
    pub share_with: Vec<UserName>,
}

impl Approved for KeyTemplate {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        let sharees: Vec<_> = self.share_with.iter().map(UserName::as_str).collect();
        let sharees = if sharees.is_empty() { "none".to_owned() } else { sharees.join(", ") };
        let (change, usage) = (self.quorum_management, self.quorum_usage);
        words
            .line("new-label", &self.label)
            .line("new-attributes", self.attributes)
            .line("new-quorum", format_args!("{change} to change, {usage} to use"))
            .line("new-wrap-template", template_words(self.wrap_template))
            .line("new-unwrap-template", template_words(self.unwrap_template))
            .line("new-shares", sharees)
    }
}

fn template_words(template: Option<AttributeTemplate>) -> String {
    let none_or = |attributes: Attributes| match attributes.is_empty() {
        true => "none".to_owned(),
        false => attributes.to_string(),
    };
    template.map_or("none".to_owned(), |AttributeTemplate { on, off }| {
        format!("on: {}; off: {}", none_or(on), none_or(off))
    })
}

impl KeyTemplate {
    /// Returns the template of a key with this usage, and with defaults for everything else.
    pub fn new(label: KeyLabel, usage: Attributes) -> Self {
        Self {
            label,
            attributes: Attributes::DEFAULT.with(usage),
            quorum_management: 0,
            quorum_usage: 0,
            wrap_template: None,
            unwrap_template: None,
            share_with: Vec::new(),
        }
    }
}

/// Properties of a key, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyInfo {
    /// The key.
    pub id: KeyId,
    /// The user who owns it.
    pub owner: UserId,
    /// Its label.
    pub label: KeyLabel,
    /// Type and size.
    pub algorithm: KeyAlgorithm,
    /// Its attributes, which also say what it may be used for.
    pub attributes: Attributes,
    /// SHA-256 of its SubjectPublicKeyInfo; none for a secret key.
    pub spki_sha256: Option<SpkiSha256>,
    /// First bytes of a value by which equal keys can be recognized. For AES this is an encrypted
    /// block of zeros. For others it is the SHA-1 of the public key (RFC 5280's subjectPublicKey)
    /// or of the generic secret.
    pub check_value: [u8; 3],
    /// Number of approvals that are needed to change, share, wrap or delete it. 0 and 1 mean none.
    pub quorum_management: u8,
    /// Number of approvals that are needed to use it.
    pub quorum_usage: u8,
    /// What it demands of keys that it wraps.
    pub wrap_template: Option<AttributeTemplate>,
    /// What it changes in keys that it unwraps.
    pub unwrap_template: Option<AttributeTemplate>,
    /// The key that it replaced by a rotation.
    pub predecessor: Option<KeyId>,
    /// Set when the key was rotated. Until this time it still verifies, unwraps and decrypts. Then
    /// it is deleted, unless the time is [`KEPT_FOR_EVER`](crate::KEPT_FOR_EVER).
    pub retired_until: Option<UnixMillis>,
    /// When it was made or imported.
    pub created_at: UnixMillis,
}

impl KeyInfo {
    /// Whether the engines generated the key and it has never been extractable, so that nobody can
    /// have a copy. Check this before trusting a key that was found by its label.
    pub fn is_confined(&self) -> bool {
        self.attributes.has(Attribute::Local) && self.attributes.has(Attribute::NeverExtractable)
    }
}
