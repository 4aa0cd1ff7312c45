//! The data that engines on several machines exchange through a shared store (etcd or a database).
//!
//! Each machine has a full copy of the sealed records. Every change is a [`Commit`]: they are
//! numbered without a gap, and each names the one before it. `hsm-store-link` carries commits
//! between the engines of its machine and the shared store. It has no keys: records are sealed, and
//! commits authenticated, by the engines.
//!
//! * [`Kind`], [`Change`], [`ArchivedRecord`]: sealed records, and changes to them
//! * [`Commit`], [`Head`]: the chain of commits
//! * [`Machine`]: the entry that each machine publishes about itself
//! * [`FromEngine`], [`FromLink`]: the messages between an engine and `hsm-store-link`
//! * [`device`]: the messages between an engine and `hsm-device-link`

mod commit;
mod condition;
pub mod device;
mod machine;
mod message;
mod record;

pub use commit::{Commit, Content, Head, Mac, UnknownFormat};
pub use condition::Condition;
pub use machine::{
    MAX_MACHINE, MAX_REPLICAS_PER_MACHINE, Machine, ObservedMachine, replica_number,
};
pub use message::{
    Answer, FrameTooLong, FromEngine, FromLink, MAX_MESSAGE, VERSION, decode, frame, frame_length,
};
pub use record::{
    ArchivedRecord, CLUSTER_RECORD, Change, Changes, CommitId, GroupTag, IndexTag, KEY_KIND, Kind,
    Record, RecordId, Revision, cluster_id,
};
