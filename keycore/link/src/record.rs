//! The records of a store, and the changes to them.

use core::fmt;

use serde::{Deserialize, Serialize};

/// The kind of a record. The engine defines what the numbers mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Kind(pub u8);

/// Number of a commit. An empty store has revision 0.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct Revision(pub u64);

impl Revision {
    /// The revision of the next commit.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! bytes {
    ($(#[$doc:meta])* $name:ident, $length:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        pub struct $name(pub [u8; $length]);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(concat!(stringify!($name), "("))?;
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
                f.write_str(")")
            }
        }
    };
}

bytes! {
    /// Identifies a record among those of its kind.
    RecordId, 16
}
bytes! {
    /// A unique name of a record among those of its kind: an HMAC made by the engine, so that the
    /// store learns neither labels nor user names.
    IndexTag, 32
}
bytes! {
    /// A property that records of a kind share, such as their owner: an HMAC made by the engine.
    GroupTag, 32
}

bytes! {
    /// A unique commit id. It also distinguishes commits that different machines made at one
    /// revision.
    CommitId, 16
}

/// The record with the wrapped cluster key. Every initialized cluster has it, and it sorts first.
pub const CLUSTER_RECORD: (Kind, RecordId) = (Kind(1), RecordId([0; 16]));

/// The kind of the record with a key's secret part. Every key has one.
pub const KEY_KIND: Kind = Kind(5);

/// Returns the cluster id from the content of [`CLUSTER_RECORD`], where it follows the format
/// byte. The id is neither encrypted nor, without the unseal secret, authenticated.
pub fn cluster_id(content: &[u8]) -> Option<[u8; 16]> {
    content.get(1..)?.first_chunk().copied()
}

/// A record that was read from the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The record id.
    pub id: RecordId,
    /// The revision of the commit that wrote it.
    pub version: Revision,
    /// The sealed content.
    pub sealed: Vec<u8>,
}

/// A record with all of its metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedRecord {
    /// The record kind.
    pub kind: Kind,
    /// Its id among the records of its kind.
    pub id: RecordId,
    /// The revision of the commit that wrote it.
    pub version: Revision,
    /// All its unique tags, in any order.
    pub index: Vec<IndexTag>,
    /// The group that it belongs to.
    pub group: Option<GroupTag>,
    /// The sealed content.
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
}

/// One change of a commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Writes a record. Its version becomes the revision of the commit.
    Put {
        /// The record kind.
        kind: Kind,
        /// The record id.
        id: RecordId,
        /// `None` if the record must not exist yet, or the version that it must have.
        expect: Option<Revision>,
        /// The sealed content.
        #[serde(with = "serde_bytes")]
        sealed: Vec<u8>,
        /// All unique tags of the record after this change.
        index: Vec<IndexTag>,
        /// The group of the record after this change.
        group: Option<GroupTag>,
    },
    /// Replaces the encrypted content of an existing record and keeps its tags and its group. Its
    /// version becomes the revision of the commit.
    Reseal {
        /// The record kind.
        kind: Kind,
        /// The record id.
        id: RecordId,
        /// The version that it must have.
        expect: Revision,
        /// The sealed content.
        #[serde(with = "serde_bytes")]
        sealed: Vec<u8>,
    },
    /// Deletes a record and frees its tags.
    Delete {
        /// The record kind.
        kind: Kind,
        /// The record id.
        id: RecordId,
        /// The version that it must have.
        expect: Revision,
    },
}

impl Change {
    /// The record that it changes.
    pub fn record(&self) -> (Kind, RecordId) {
        match self {
            Self::Put { kind, id, .. }
            | Self::Reseal { kind, id, .. }
            | Self::Delete { kind, id, .. } => (*kind, *id),
        }
    }
}

/// The records that have changed since a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changes {
    /// These records were written or deleted. Each is listed once.
    These(Vec<(Kind, RecordId)>),
    /// The revision is older than the change log. Assume that every record has changed.
    All,
}
