//! The messages of etcd's service `KV` that are used here, with the numbers of their fields from
//! etcd's `rpc.proto` and `kv.proto`.

use super::protobuf::{DecodeError, Message, Value, read};

/// `Compare.target`: the value of a key.
const VALUE: u64 = 3;
/// `Compare.target`: the number of writes since the key was created, or 0 if it does not exist.
const VERSION: u64 = 0;

/// Reads the keys from `first` up to, but excluding, `end`.
#[derive(Default)]
pub(super) struct RangeRequest<'a> {
    pub(super) first: &'a str,
    /// With `None`, only the key `first` is read.
    pub(super) end: Option<&'a str>,
    /// Maximum number of keys; 0 for no limit.
    pub(super) limit: u64,
    /// The etcd revision to read at; 0 for the latest.
    pub(super) revision: u64,
    /// Returns only [`RangeResponse::count`].
    pub(super) count_only: bool,
    /// The member answers by itself, without asking the leader.
    pub(super) serializable: bool,
}

/// A builder for a `TxnRequest`. Its parts may be added in any order.
#[derive(Default)]
pub(super) struct Transaction {
    message: Message,
    /// Number of write operations.
    changes: usize,
}

/// The result of a range request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RangeResponse<'a> {
    /// The revision of etcd.
    pub(super) revision: u64,
    pub(super) entries: Vec<Entry<'a>>,
    /// Whether the limit truncated the result.
    pub(super) more: bool,
    /// The number of keys in the whole range.
    pub(super) count: u64,
}

/// A key and its value.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

/// The result of a transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TxnResponse<'a> {
    /// Whether all conditions were met.
    pub(super) succeeded: bool,
    /// The result of each range operation, in order.
    pub(super) ranges: Vec<RangeResponse<'a>>,
}

impl RangeRequest<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut message = Message::default();
        self.write(&mut message);
        message.into_bytes()
    }

    fn write(&self, message: &mut Message) {
        message.bytes(1, self.first.as_bytes());
        if let Some(end) = self.end {
            message.bytes(2, end.as_bytes());
        }
        message.number(3, self.limit);
        message.number(4, self.revision);
        if self.serializable {
            message.number(7, 1);
        }
        message.number(9, self.count_only.into());
    }
}

impl Transaction {
    /// Condition: the key exists and has this value.
    pub(super) fn if_value(&mut self, key: &str, value: &[u8]) {
        self.message.message(1, |compare| {
            compare.number(2, VALUE);
            compare.bytes(3, key.as_bytes());
            compare.bytes(7, value);
        });
    }

    /// Condition: there is no such key.
    pub(super) fn if_absent(&mut self, key: &str) {
        self.message.message(1, |compare| {
            compare.number(2, VERSION);
            compare.bytes(3, key.as_bytes());
            compare.number(4, 0);
        });
    }

    /// If the conditions are met: writes a key.
    pub(super) fn put(&mut self, key: &str, value: &[u8]) {
        self.change(2, |put| {
            put.bytes(1, key.as_bytes());
            put.bytes(2, value);
        });
    }

    /// If the conditions are met: deletes a key.
    pub(super) fn delete(&mut self, key: &str) {
        self.change(3, |delete| delete.bytes(1, key.as_bytes()));
    }

    /// If the conditions are met: deletes the keys from `first` up to, but excluding, `end`.
    pub(super) fn delete_range(&mut self, first: &str, end: &str) {
        self.change(3, |delete| {
            delete.bytes(1, first.as_bytes());
            delete.bytes(2, end.as_bytes());
        });
    }

    /// If the conditions are met: reads a key.
    pub(super) fn get(&mut self, key: &str) {
        self.read(2, key);
    }

    /// If the conditions are met: counts the keys from `first` up to, but excluding, `end`.
    pub(super) fn count(&mut self, first: &str, end: &str) {
        self.range(
            2,
            &RangeRequest { first, end: Some(end), count_only: true, ..RangeRequest::default() },
        );
    }

    /// If a condition is not met: reads a key.
    pub(super) fn else_get(&mut self, key: &str) {
        self.read(3, key);
    }

    /// Returns the number of write operations.
    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    /// Returns the encoded length so far, in bytes.
    pub(super) fn len(&self) -> usize {
        self.message.len()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        self.message.into_bytes()
    }

    fn change(&mut self, kind: u32, write: impl FnOnce(&mut Message)) {
        self.message.message(2, |operation| operation.message(kind, write));
        self.changes += 1;
    }

    fn read(&mut self, branch: u32, key: &str) {
        self.range(branch, &RangeRequest { first: key, ..RangeRequest::default() });
    }

    fn range(&mut self, branch: u32, range: &RangeRequest<'_>) {
        self.message.message(branch, |operation| {
            operation.message(1, |message| range.write(message));
        });
    }
}

impl<'a> RangeResponse<'a> {
    pub(super) fn decode(response: &'a [u8]) -> Result<Self, DecodeError> {
        let mut range = Self::default();
        read(response, |field, value| {
            match (field, value) {
                (1, Value::Bytes(header)) => read(header, |field, value| {
                    if let (3, Value::Number(revision)) = (field, value) {
                        range.revision = revision;
                    }
                    Ok(())
                })?,
                (2, Value::Bytes(entry)) => range.entries.push(Entry::decode(entry)?),
                (3, Value::Number(more)) => range.more = more != 0,
                (4, Value::Number(count)) => range.count = count,
                _ => {}
            }
            Ok(())
        })?;
        Ok(range)
    }

    /// The value of the first key.
    pub(super) fn value(&self) -> Option<&'a [u8]> {
        self.entries.first().map(|entry| entry.value)
    }
}

/// The id of the answering etcd cluster, from the header that every response has.
pub(super) fn cluster_id(response: &[u8]) -> Result<u64, DecodeError> {
    let mut id = 0;
    read(response, |field, value| {
        if let (1, Value::Bytes(header)) = (field, value) {
            id = number(header, 1)?;
        }
        Ok(())
    })?;
    Ok(id)
}

/// The size of the member's database in bytes, from a `StatusResponse`.
pub(super) fn database_size(response: &[u8]) -> Result<u64, DecodeError> {
    number(response, 3)
}

fn number(message: &[u8], field_number: u64) -> Result<u64, DecodeError> {
    let mut result = 0;
    read(message, |field, value| {
        if let (true, Value::Number(number)) = (field == field_number, value) {
            result = number;
        }
        Ok(())
    })?;
    Ok(result)
}

impl<'a> Entry<'a> {
    fn decode(message: &'a [u8]) -> Result<Self, DecodeError> {
        let mut entry = Self::default();
        read(message, |field, value| {
            match (field, value) {
                (1, Value::Bytes(key)) => entry.key = key,
                (5, Value::Bytes(value)) => entry.value = value,
                _ => {}
            }
            Ok(())
        })?;
        Ok(entry)
    }
}

impl<'a> TxnResponse<'a> {
    pub(super) fn decode(response: &'a [u8]) -> Result<Self, DecodeError> {
        let mut outcome = Self::default();
        read(response, |field, value| {
            match (field, value) {
                (2, Value::Number(succeeded)) => outcome.succeeded = succeeded != 0,
                (3, Value::Bytes(operation)) => read(operation, |field, value| {
                    if let (1, Value::Bytes(range)) = (field, value) {
                        outcome.ranges.push(RangeResponse::decode(range)?);
                    }
                    Ok(())
                })?,
                _ => {}
            }
            Ok(())
        })?;
        Ok(outcome)
    }

    /// The value of the only key of this range.
    pub(super) fn value(&self, range: usize) -> Option<&'a [u8]> {
        self.ranges.get(range)?.value()
    }
}
