//! The hash-chained audit log: record format, writer, reader and offline verifier.
//!
//! Each engine replica writes a log of its own. Its records are numbered without a gap, and each
//! carries a SHA-256 over the record before it and itself. Whoever changes, removes or reorders a
//! record has to change all that follow. `docs/audit-format.md` describes the bytes, and what the
//! chain can't prove.
//!
//! * [`Entry`]: the content of a record
//! * [`Log`]: chains entries, buffers them and hands them to a [`Sink`]
//! * [`file`](mod@file): the sink that the engine uses, segments in a directory
//! * [`checkpoint`]: signatures of the cluster's audit key over the log so far
//! * [`verify`], [`read`], [`Reader`], [`Merged`]: reading and verifying, for `hsm audit`

mod chain;
pub mod checkpoint;
mod context;
mod entry;
pub mod file;
mod kept;
mod log;
mod merged;
mod pairing;
mod peer;
mod reader;
mod space;
mod verify;

pub use chain::{Chain, Head};
pub use checkpoint::AuditKey;
pub use context::{MAX_RECORDED_CONTEXT, RecordedContext, detail_in_context};
pub use entry::{Command, Entry, MAX_DETAIL, Outcome, Subject, User};
pub use file::{Outlived, Retention};
pub use kept::KeptRecord;
pub use log::{AuditError, Log, Past, Sink};
pub use merged::Merged;
pub use pairing::{Changes, Unfinished};
pub use peer::{CertificateSha256, Peer, network_of};
pub use reader::Reader;
pub use space::{DiskSpace, SpaceWarning};
pub use verify::{
    Record, ReplicaReport, Report, Trust, VerifyError, Wrong, read, replicas_in, verify, verify_own,
};
