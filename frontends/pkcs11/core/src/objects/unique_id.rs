//! `CKA_UNIQUE_ID`, which identifies an object independently of its handle.

use core::fmt;

use cryptoki_sys::CK_PROFILE_ID;
use keycore_wire::{KeyId, ObjectId};

/// The id of an object in a slot. Objects on the engines have the same id in every process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum UniqueId {
    /// A secret key, or one half of a key pair.
    Key(KeyId, KeyPart),
    /// A certificate, data or a public key in the engines' store.
    Stored(ObjectId),
    /// A session object, by its number.
    Session(u64),
    /// A profile object.
    Profile(CK_PROFILE_ID),
}

/// The class of a key object. PKCS#11 represents a key pair as two objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum KeyPart {
    /// The private key.
    Private,
    /// The public key.
    Public,
    /// A secret key, which is one object.
    Secret,
}

impl fmt::Display for UniqueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(id, KeyPart::Private) => write!(f, "{id}-private"),
            Self::Key(id, KeyPart::Public) => write!(f, "{id}-public"),
            Self::Key(id, KeyPart::Secret) => write!(f, "{id}"),
            Self::Stored(id) => write!(f, "{id}-object"),
            Self::Session(number) => write!(f, "session-{number}"),
            Self::Profile(profile) => write!(f, "profile-{profile}"),
        }
    }
}
