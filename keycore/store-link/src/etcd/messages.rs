//! The messages of etcd's service `KV` that are used here, with the numbers of their fields from
//! etcd's `rpc.proto` and `kv.proto`.

use super::protobuf::{Malformed, Message, Value, read};

/// `Compare.target`: the value of a key.
const VALUE: u64 = 3;
/// `Compare.target`: how often a key was written since it was made. 0 if it does not exist.
const VERSION: u64 = 0;

/// A `RangeRequest`: reads the keys from `first` up to, but without, `end`.
#[derive(Default)]
pub(super) struct Range<'a> {
    pub(super) first: &'a str,
    /// `None`: only the first one.
    pub(super) end: Option<&'a str>,
    /// Most keys; 0 for all.
    pub(super) limit: u64,
    /// As they were at this revision of etcd; 0 for now.
    pub(super) revision: u64,
    /// Only [`Found::count`] is wanted.
    pub(super) count_only: bool,
    /// The member answers by itself, without asking the leader.
    pub(super) serializable: bool,
}

/// A `TxnRequest` that is being written. Its parts may come in any order.
#[derive(Default)]
pub(super) struct Transaction {
    message: Message,
    /// Operations that change something.
    changes: usize,
}

/// The keys that were found, from a `RangeResponse`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Found<'a> {
    /// The revision of etcd.
    pub(super) revision: u64,
    pub(super) entries: Vec<Entry<'a>>,
    /// There are more than the limit allowed.
    pub(super) more: bool,
    /// How many there are in the whole range.
    pub(super) count: u64,
}

/// A key and its value.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

/// A `TxnResponse`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome<'a> {
    /// All conditions were met.
    pub(super) met: bool,
    /// What each range found, in order.
    pub(super) found: Vec<Found<'a>>,
}

impl Range<'_> {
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

    /// If the conditions are met: deletes the keys from `first` up to, but without, `end`.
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

    /// If the conditions are met: counts the keys from `first` up to, but without, `end`.
    pub(super) fn count(&mut self, first: &str, end: &str) {
        self.range(2, &Range { first, end: Some(end), count_only: true, ..Range::default() });
    }

    /// If a condition is not met: reads a key.
    pub(super) fn otherwise_get(&mut self, key: &str) {
        self.read(3, key);
    }

    /// Number of operations that change something.
    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    /// Its length in bytes up to now.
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
        self.range(branch, &Range { first: key, ..Range::default() });
    }

    fn range(&mut self, branch: u32, range: &Range<'_>) {
        self.message.message(branch, |operation| {
            operation.message(1, |message| range.write(message));
        });
    }
}

impl<'a> Found<'a> {
    pub(super) fn decode(response: &'a [u8]) -> Result<Self, Malformed> {
        let mut found = Self::default();
        read(response, |field, value| {
            match (field, value) {
                (1, Value::Bytes(header)) => read(header, |field, value| {
                    if let (3, Value::Number(revision)) = (field, value) {
                        found.revision = revision;
                    }
                    Ok(())
                })?,
                (2, Value::Bytes(entry)) => found.entries.push(Entry::decode(entry)?),
                (3, Value::Number(more)) => found.more = more != 0,
                (4, Value::Number(count)) => found.count = count,
                _ => {}
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// The value of the first key.
    pub(super) fn value(&self) -> Option<&'a [u8]> {
        self.entries.first().map(|entry| entry.value)
    }
}

/// The id of the answering etcd cluster, from the header that every response has.
pub(super) fn cluster_id(response: &[u8]) -> Result<u64, Malformed> {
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
pub(super) fn database_size(response: &[u8]) -> Result<u64, Malformed> {
    number(response, 3)
}

fn number(message: &[u8], wanted: u64) -> Result<u64, Malformed> {
    let mut found = 0;
    read(message, |field, value| {
        if let (true, Value::Number(number)) = (field == wanted, value) {
            found = number;
        }
        Ok(())
    })?;
    Ok(found)
}

impl<'a> Entry<'a> {
    fn decode(message: &'a [u8]) -> Result<Self, Malformed> {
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

impl<'a> Outcome<'a> {
    pub(super) fn decode(response: &'a [u8]) -> Result<Self, Malformed> {
        let mut outcome = Self::default();
        read(response, |field, value| {
            match (field, value) {
                (2, Value::Number(met)) => outcome.met = met != 0,
                (3, Value::Bytes(operation)) => read(operation, |field, value| {
                    if let (1, Value::Bytes(range)) = (field, value) {
                        outcome.found.push(Found::decode(range)?);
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
        self.found.get(range)?.value()
    }
}
