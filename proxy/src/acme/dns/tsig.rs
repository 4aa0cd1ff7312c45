//! Appends a TSIG record to a DNS message (RFC 8945, sections 4.2 and 4.3).

use super::query::HEADER_LEN;
use crate::unix_time;

/// How far the two clocks may differ, in seconds (RFC 8945, section 10).
const FUDGE: u16 = 300;

const TYPE_TSIG: [u8; 2] = [0, 250];
const CLASS_ANY_AND_NO_TTL: [u8; 6] = [0, 255, 0, 0, 0, 0];
const NO_ERROR_AND_NO_OTHER_DATA: [u8; 4] = [0; 4];

/// A message without additional records, which awaits its MAC.
pub(super) struct UnsignedMessage {
    message: Vec<u8>,
    key_name: Vec<u8>,
    algorithm_and_time: Vec<u8>,
}

impl UnsignedMessage {
    /// Both names must be in lowercase, without a final dot.
    pub(super) fn new(message: Vec<u8>, key_name: &str, algorithm: &str) -> Self {
        let now = unix_time::now().to_be_bytes();
        let algorithm_and_time =
            [&encode_name(algorithm), &now[2..], &FUDGE.to_be_bytes()].concat();
        Self { message, key_name: encode_name(key_name), algorithm_and_time }
    }

    /// Returns the input of the MAC.
    pub(super) fn covered(&self) -> Vec<u8> {
        let Self { message, key_name, algorithm_and_time } = self;
        [
            &message[..],
            key_name,
            &CLASS_ANY_AND_NO_TTL,
            algorithm_and_time,
            &NO_ERROR_AND_NO_OTHER_DATA,
        ]
        .concat()
    }

    pub(super) fn with_mac(self, mac: &[u8]) -> Vec<u8> {
        let Self { mut message, key_name, algorithm_and_time } = self;
        let data = [
            &algorithm_and_time[..],
            &with_length(mac),
            &message[..2],
            &NO_ERROR_AND_NO_OTHER_DATA,
        ]
        .concat();
        // The number of additional records.
        message[HEADER_LEN - 1] = 1;
        [&message[..], &key_name, &TYPE_TSIG, &CLASS_ANY_AND_NO_TTL, &with_length(&data)].concat()
    }
}

fn encode_name(name: &str) -> Vec<u8> {
    let labels = name.split('.').chain([""]);
    labels.flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes())).collect()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}
