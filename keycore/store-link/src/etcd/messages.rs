//! The messages and fields of etcd's `rpc.proto` and `kv.proto` that are used here.
//!
//! etcd declares its counts and revisions as `int64`. They are never negative, so `uint64` has the
//! same encoding. Messages that can hold a record don't implement `Debug`.

use bytes::Bytes;
use prost::{DecodeError, Message, Oneof};

/// Reads one key, or a range of keys.
#[derive(Message)]
pub(super) struct RangeRequest {
    #[prost(bytes = "vec", tag = 1)]
    pub(super) key: Vec<u8>,
    /// The exclusive end. If it is empty, only `key` is read.
    #[prost(bytes = "vec", tag = 2)]
    pub(super) range_end: Vec<u8>,
    /// Maximum number of keys; 0 for no limit.
    #[prost(uint64, tag = 3)]
    pub(super) limit: u64,
    /// The etcd revision to read at; 0 for the latest.
    #[prost(uint64, tag = 4)]
    pub(super) revision: u64,
    /// The member answers by itself, without asking the leader.
    #[prost(bool, tag = 7)]
    pub(super) serializable: bool,
    /// Returns only [`RangeResponse::count`].
    #[prost(bool, tag = 9)]
    pub(super) count_only: bool,
}

impl RangeRequest {
    pub(super) fn from_key(key: &str) -> Self {
        Self { key: key.into(), ..Self::default() }
    }

    /// Reads the keys from `first` up to, but excluding, `end`.
    pub(super) fn from_range(first: &str, end: &str) -> Self {
        Self { range_end: end.into(), ..Self::from_key(first) }
    }
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct RangeResponse {
    #[prost(message, required, tag = 1)]
    pub(super) header: ResponseHeader,
    #[prost(message, repeated, tag = 2)]
    pub(super) entries: Vec<KeyValue>,
    /// Whether the limit truncated the result.
    #[prost(bool, tag = 3)]
    pub(super) more: bool,
    /// The number of keys in the whole range.
    #[prost(uint64, tag = 4)]
    pub(super) count: u64,
}

impl RangeResponse {
    /// The value of the first key.
    pub(super) fn value(&self) -> Option<&[u8]> {
        self.entries.first().map(|entry| &entry.value[..])
    }
}

#[derive(Message)]
pub(super) struct ResponseHeader {
    #[prost(uint64, tag = 1)]
    pub(super) cluster_id: u64,
    /// The revision of etcd.
    #[prost(uint64, tag = 3)]
    pub(super) revision: u64,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct KeyValue {
    #[prost(bytes = "bytes", tag = 1)]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", tag = 5)]
    pub(super) value: Bytes,
}

/// A builder for a [`TxnRequest`]. Its parts may be added in any order.
///
/// Each part is encoded at once, so that the length is always known. Concatenated messages decode
/// as one, with the elements of all their repeated fields.
#[derive(Default)]
pub(super) struct Transaction {
    encoded: Vec<u8>,
    /// Number of write operations.
    changes: usize,
}

impl Transaction {
    /// Condition: the key exists and has this value.
    pub(super) fn if_value(&mut self, key: &str, value: &[u8]) {
        self.compare(key, Compare::VALUE, Expected::Value(value.to_vec()));
    }

    /// Condition: there is no such key.
    pub(super) fn if_absent(&mut self, key: &str) {
        self.compare(key, Compare::VERSION, Expected::Version(0));
    }

    /// If the conditions are met: writes a key.
    pub(super) fn put(&mut self, key: &str, value: &[u8]) {
        self.change(Operation::Put(PutRequest { key: key.into(), value: value.to_vec() }));
    }

    /// If the conditions are met: deletes a key.
    pub(super) fn delete(&mut self, key: &str) {
        let request = DeleteRangeRequest { key: key.into(), range_end: Vec::new() };
        self.change(Operation::DeleteRange(request));
    }

    /// If the conditions are met: deletes the keys from `first` up to, but excluding, `end`.
    pub(super) fn delete_range(&mut self, first: &str, end: &str) {
        let request = DeleteRangeRequest { key: first.into(), range_end: end.into() };
        self.change(Operation::DeleteRange(request));
    }

    /// If the conditions are met: reads a key.
    pub(super) fn get(&mut self, key: &str) {
        self.on_success(Operation::Range(RangeRequest::from_key(key)));
    }

    /// If the conditions are met: counts the keys from `first` up to, but excluding, `end`.
    pub(super) fn count(&mut self, first: &str, end: &str) {
        let request = RangeRequest { count_only: true, ..RangeRequest::from_range(first, end) };
        self.on_success(Operation::Range(request));
    }

    /// If a condition is not met: reads a key.
    pub(super) fn else_get(&mut self, key: &str) {
        let request = Some(Operation::Range(RangeRequest::from_key(key)));
        self.append(&TxnRequest { failure: vec![RequestOp { request }], ..TxnRequest::default() });
    }

    /// Returns the number of write operations.
    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    /// Returns the encoded length so far, in bytes.
    pub(super) fn len(&self) -> usize {
        self.encoded.len()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        self.encoded
    }

    fn compare(&mut self, key: &str, target: i32, expected: Expected) {
        let compare = Compare { target, key: key.into(), expected: Some(expected) };
        self.append(&TxnRequest { compare: vec![compare], ..TxnRequest::default() });
    }

    fn change(&mut self, operation: Operation) {
        self.on_success(operation);
        self.changes += 1;
    }

    fn on_success(&mut self, operation: Operation) {
        let request = Some(operation);
        self.append(&TxnRequest { success: vec![RequestOp { request }], ..TxnRequest::default() });
    }

    fn append(&mut self, part: &TxnRequest) {
        self.encoded.extend(part.encode_to_vec());
    }
}

#[derive(Message)]
#[prost(skip_debug)]
struct TxnRequest {
    #[prost(message, repeated, tag = 1)]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = 2)]
    success: Vec<RequestOp>,
    #[prost(message, repeated, tag = 3)]
    failure: Vec<RequestOp>,
}

/// A test for equality, which is etcd's default comparison.
#[derive(Message)]
#[prost(skip_debug)]
struct Compare {
    #[prost(int32, tag = 2)]
    target: i32,
    #[prost(bytes = "vec", tag = 3)]
    key: Vec<u8>,
    #[prost(oneof = "Expected", tags = "4, 7")]
    expected: Option<Expected>,
}

impl Compare {
    /// The `target` for [`Expected::Version`].
    const VERSION: i32 = 0;
    /// The `target` for [`Expected::Value`].
    const VALUE: i32 = 3;
}

#[derive(Oneof)]
#[prost(skip_debug)]
enum Expected {
    /// The number of writes since the key was created, or 0 if it does not exist.
    #[prost(uint64, tag = 4)]
    Version(u64),
    #[prost(bytes = "vec", tag = 7)]
    Value(Vec<u8>),
}

#[derive(Message)]
#[prost(skip_debug)]
struct RequestOp {
    #[prost(oneof = "Operation", tags = "1, 2, 3")]
    request: Option<Operation>,
}

#[derive(Oneof)]
#[prost(skip_debug)]
enum Operation {
    #[prost(message, tag = 1)]
    Range(RangeRequest),
    #[prost(message, tag = 2)]
    Put(PutRequest),
    #[prost(message, tag = 3)]
    DeleteRange(DeleteRangeRequest),
}

#[derive(Message)]
#[prost(skip_debug)]
struct PutRequest {
    #[prost(bytes = "vec", tag = 1)]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = 2)]
    value: Vec<u8>,
}

#[derive(Message)]
struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = 1)]
    key: Vec<u8>,
    /// The exclusive end. If it is empty, only `key` is deleted.
    #[prost(bytes = "vec", tag = 2)]
    range_end: Vec<u8>,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct TxnResponse {
    /// Whether all conditions were met.
    #[prost(bool, tag = 2)]
    pub(super) succeeded: bool,
    #[prost(message, repeated, tag = 3)]
    responses: Vec<ResponseOp>,
}

impl TxnResponse {
    /// The result of each range operation, in order.
    pub(super) fn ranges(&self) -> impl Iterator<Item = &RangeResponse> {
        self.responses.iter().filter_map(|response| response.range.as_ref())
    }

    /// The value of the only key of this range.
    pub(super) fn value(&self, range: usize) -> Option<&[u8]> {
        self.ranges().nth(range)?.value()
    }
}

#[derive(Message)]
#[prost(skip_debug)]
struct ResponseOp {
    /// `None` for a write operation.
    #[prost(message, optional, tag = 1)]
    range: Option<RangeResponse>,
}

#[derive(Message)]
pub(super) struct StatusResponse {
    /// The size of the member's database in bytes.
    #[prost(uint64, tag = 3)]
    pub(super) db_size: u64,
}

/// The field that all responses have.
#[derive(Message)]
struct AnyResponse {
    #[prost(message, required, tag = 1)]
    header: ResponseHeader,
}

/// The id of the etcd cluster that sent a response of any type.
pub(super) fn cluster_id(response: &[u8]) -> Result<u64, DecodeError> {
    Ok(AnyResponse::decode(response)?.header.cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_has_the_encoding_of_etcd() {
        let mut transaction = Transaction::default();
        transaction.if_absent("a");
        transaction.put("b", b"x");
        transaction.else_get("c");
        transaction.if_value("d", b"");
        transaction.delete_range("e", "f");
        let expected: [&[u8]; _] = [
            // The version 0 and the empty value are written, because they select the `oneof`.
            &[0x0a, 5, 0x1a, 1, b'a', 0x20, 0],
            &[0x12, 8, 0x12, 6, 0x0a, 1, b'b', 0x12, 1, b'x'],
            &[0x1a, 5, 0x0a, 3, 0x0a, 1, b'c'],
            &[0x0a, 7, 0x10, 3, 0x1a, 1, b'd', 0x3a, 0],
            &[0x12, 8, 0x1a, 6, 0x0a, 1, b'e', 0x12, 1, b'f'],
        ];
        assert_eq!(transaction.changes(), 2);
        assert_eq!(transaction.encode(), expected.concat());
    }

    #[test]
    fn unknown_fields_and_the_results_of_writes_are_skipped() {
        let parts: [&[u8]; _] = [
            // A header with a member id, and success.
            &[0x0a, 4, 0x08, 7, 0x10, 9, 0x10, 1],
            // The results of a write and of a read.
            &[0x1a, 2, 0x12, 0],
            &[0x1a, 10, 0x0a, 8, 0x12, 6, 0x0a, 1, b'k', 0x2a, 1, b'v'],
            // Types that etcd does not use, but may.
            &[0x21, 1, 0, 0, 0, 0, 0, 0, 0, 0x2d, 2, 0, 0, 0],
        ];
        let bytes = parts.concat();
        let response = TxnResponse::decode(&bytes[..]).unwrap();
        assert!(response.succeeded);
        assert_eq!([response.value(0), response.value(1)], [Some(&b"v"[..]), None]);
        assert_eq!(cluster_id(&bytes), Ok(7));
    }

    #[test]
    fn invalid_bytes_are_rejected() {
        for junk in [&[0x08][..], &[0x0a, 5, 1], &[0x0b], &[0xff; 12], &[0x19, 1]] {
            assert!(RangeResponse::decode(junk).is_err(), "{junk:?}");
            assert!(TxnResponse::decode(junk).is_err(), "{junk:?}");
            assert!(cluster_id(junk).is_err(), "{junk:?}");
        }
    }
}
