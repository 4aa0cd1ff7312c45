//! The messages between an engine and `hsm-store-link`, on a Unix socket at which the engine
//! listens.
//!
//! Each is a length (4 bytes, big-endian) and the message in postcard. The link connects, and both
//! sides begin with their `Hello`. Then the engine says what it [has](FromEngine::Have), and the
//! link sends what follows, again and again: it knows nothing that it can't ask for again.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::commit::{Commit, Head};
use crate::condition::Condition;
use crate::machine::Seen;
use crate::record::{ArchivedRecord, CommitId, Revision};

/// The version of these messages. Programs of different versions don't work together: they are
/// installed together.
pub const VERSION: u16 = 2;

/// Longest message in bytes. A shared store's largest commit fits.
pub const MAX_MESSAGE: usize = 64 << 20;

/// What an engine tells the link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FromEngine {
    /// Comes first.
    Hello {
        /// [`VERSION`].
        version: u16,
        /// The machine's number and random mark, once it belongs to a cluster.
        machine: Option<(u16, CommitId)>,
        /// The replica's index on its machine.
        replica: u16,
        /// Its zone, if its configuration says so.
        zone: Option<String>,
        /// Its address for clients on other machines, if it has one.
        address: Option<String>,
        /// How long it signs without the shared store, in seconds.
        stale_for_secs: u32,
    },
    /// Where the machine's copy ends, and up to which commit this engine has applied it. Sent once
    /// at the beginning, and after each change.
    Have {
        /// The copy's last commit; `None` if there is no copy yet.
        copy: Option<Head>,
        /// The engine's memory has everything up to here.
        applied: Revision,
    },
    /// Make this commit, if the shared store still ends at its base.
    Commit {
        /// The answer has the same number.
        request: u64,
        /// The commit.
        commit: Commit,
    },
    /// Look at the shared store now. The answer comes behind the commits that were found.
    Refresh {
        /// The answer has the same number.
        request: u64,
    },
    /// Send all records, because the copy is too old for the commits that are kept. They come as
    /// [`FromLink::Records`]; an answer comes only if that fails.
    SendAll {
        /// The records and the answer have the same number.
        request: u64,
    },
    /// Make these commits again, which the shared store has lost, in this order and as they are.
    Restore {
        /// The answer has the same number.
        request: u64,
        /// The missing commits.
        commits: Vec<Commit>,
    },
    /// Give this machine a free number in the cluster. The same mark gets the same number again.
    Claim {
        /// The answer has the same number.
        request: u64,
        /// A random mark, which the machine keeps with its number.
        mark: CommitId,
    },
    /// Fill the shared store, which must have no head: these records first, in any number of
    /// messages. Each is answered. The machine must have a number.
    Publish {
        /// The answer has the same number.
        request: u64,
        /// These are the first ones: what an earlier attempt has left is removed before.
        first: bool,
        /// Some of the records.
        records: Vec<ArchivedRecord>,
    },
    /// All records were published, and each message with them was answered with [`Answer::Done`]:
    /// make this the head.
    EndPublish {
        /// The answer has the same number.
        request: u64,
        /// The last commit. A copy that never was shared has none, so its engine makes an empty
        /// one.
        commit: Commit,
    },
    /// Remove the entry of a machine that is gone for good.
    Forget {
        /// The answer has the same number.
        request: u64,
        /// Its number.
        machine: u16,
    },
    /// This machine leaves the cluster. `last`: remove the cluster from the shared store, too.
    Leave {
        /// The answer has the same number.
        request: u64,
        /// Whether the shared store is emptied.
        last: bool,
    },
    /// The store that this machine belongs to. Sent before the first `Have`, and when it changes.
    Expect {
        /// The id of the cluster in the copy. The link stays out of any other cluster's store.
        cluster: Option<[u8; 16]>,
        /// The [`Condition::identity`] that the machine has accepted. No other store gets commits.
        store: Option<String>,
    },
    /// Count the records. The answer is [`Answer::Count`].
    Count {
        /// The answer has the same number.
        request: u64,
    },
    /// Remove the cluster from the shared store, so that it can be published again.
    Clear {
        /// The answer has the same number.
        request: u64,
        /// Nothing is removed if the store has another head.
        head: Head,
    },
}

/// What the link tells an engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FromLink {
    /// Comes first.
    Hello {
        /// [`VERSION`].
        version: u16,
        /// The shared store, for people: `etcd, cluster "web"`.
        store: String,
    },
    /// What the shared store had at a moment.
    News {
        /// When the question was sent, in milliseconds of `CLOCK_BOOTTIME`: the answer is not
        /// older.
        asked_at: u64,
        /// Its head; `None` if the shared store has no such cluster. The copy was complete at that
        /// time if it ends here once the commits are applied.
        head: Option<Head>,
        /// What follows the engine's copy, in order, beginning with the next commit. If the first
        /// one is a later one, the copy is too old. More come once the engine
        /// [has](FromEngine::Have) these; until then, the first one is repeated.
        commits: Vec<Commit>,
    },
    /// What is known of all machines, sent when it has changed.
    Machines(Vec<Seen>),
    /// The shared store does not answer, for this reason. Sent once; the next news end it.
    Unreachable(String),
    /// This machine can't take part, for this reason: another one uses its number. Sent once; the
    /// next news end it.
    Excluded(String),
    /// The answer to a request.
    Answer {
        /// The request's number.
        request: u64,
        /// The answer.
        answer: Answer,
    },
    /// Some of all records, as they were at one moment.
    Records {
        /// The number of the request for them.
        request: u64,
        /// The records.
        records: Vec<ArchivedRecord>,
        /// Comes behind all records, with none or some: the commit that they end with.
        last: Option<Commit>,
    },
    /// Applies to the following `News`. Sent when it has changed.
    Condition(Condition),
}

/// The link's answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Answer {
    /// It is done.
    Done,
    /// The shared store has this head, so nothing was done and nothing will be.
    Conflict(Option<Head>),
    /// Nothing was done, for this reason.
    Refused(String),
    /// It may be done or not: the shared store did not answer in time.
    Unknown,
    /// The machine has this number now.
    Number(u16),
    /// The shared store has this many records at this head.
    Count(Head, u64),
}

/// A message that is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a message of {0} bytes; the limit is {MAX_MESSAGE}")]
pub struct FrameTooLong(pub usize);

/// Encodes a message with its length.
///
/// # Errors
///
/// [`FrameTooLong`].
pub fn frame(message: &impl Serialize) -> Result<Vec<u8>, FrameTooLong> {
    // Only a type that postcard does not know would fail, and then every test does.
    let mut bytes = postcard::to_extend(message, vec![0; 4]).unwrap_or_default();
    let length = bytes.len().saturating_sub(4);
    match u32::try_from(length) {
        Ok(short) if length <= MAX_MESSAGE => {
            bytes[..4].copy_from_slice(&short.to_be_bytes());
            Ok(bytes)
        }
        _ => Err(FrameTooLong(length)),
    }
}

/// The length of the message behind these four bytes.
///
/// # Errors
///
/// [`FrameTooLong`].
pub fn frame_length(bytes: [u8; 4]) -> Result<usize, FrameTooLong> {
    let length = u32::from_be_bytes(bytes) as usize;
    if length <= MAX_MESSAGE { Ok(length) } else { Err(FrameTooLong(length)) }
}

/// Decodes a message without its length; `None` if it is none.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_read_as_it_was_written() {
        let message = FromLink::Answer { request: 7, answer: Answer::Number(2) };
        let bytes = frame(&message).unwrap();
        let (length, rest) = bytes.split_first_chunk::<4>().unwrap();
        assert_eq!(frame_length(*length), Ok(rest.len()));
        assert_eq!(decode(rest), Some(message));
        assert_eq!(decode::<FromLink>(&rest[..1]), None);
        assert_eq!(frame_length([0xff; 4]), Err(FrameTooLong(u32::MAX as usize)));
    }
}
