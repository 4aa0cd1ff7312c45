//! The identity of this process and its machine.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use keycore_link::CommitId;

/// The identity and settings of this process.
#[derive(Debug, Clone)]
pub(crate) struct ProcessInfo {
    /// A description of the shared store, for messages.
    pub(crate) store: String,
    /// The directory of the engines' sockets.
    pub(crate) socket_dir: PathBuf,
    /// The machine's host name.
    pub(super) host: String,
    /// Identifies the machine's boot.
    pub(super) boot: CommitId,
    /// A random id of this process.
    pub(super) writer: CommitId,
}

impl ProcessInfo {
    /// Reads the machine's identity from the kernel. `store` describes the shared store.
    pub(crate) fn new(store: String, socket_dir: PathBuf) -> Self {
        let kernel = |file| std::fs::read_to_string(format!("/proc/sys/kernel/{file}"));
        let host = kernel("hostname").map(|name| name.trim().to_owned()).unwrap_or_default();
        let boot = kernel("random/boot_id").ok().and_then(|text| uuid(&text));
        // A boot that can't be identified counts as a new one.
        Self { store, socket_dir, host, boot: boot.unwrap_or_else(random_id), writer: random_id() }
    }
}

/// A random id.
pub(crate) fn random_id() -> CommitId {
    let mut bytes = [0; 16];
    // The device exists on every Linux system, and such a short read does not fail.
    let read = File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut bytes));
    assert!(read.is_ok(), "/dev/urandom can't be read");
    CommitId(bytes)
}

fn uuid(text: &str) -> Option<CommitId> {
    let digits = text.trim().replace('-', "");
    (digits.len() == 32)
        .then(|| u128::from_str_radix(&digits, 16).ok())?
        .map(|number| CommitId(number.to_be_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boot_id_is_stable_and_the_writer_id_is_random() {
        let [one, other] = [(); 2].map(|()| ProcessInfo::new(String::new(), PathBuf::new()));
        assert_eq!((one.boot, &one.host), (other.boot, &other.host));
        assert_ne!(one.writer, other.writer);
        let id = uuid("00112233-4455-6677-8899-aabbccddeeff\n").unwrap();
        assert_eq!((id.0[1], id.0[15]), (0x11, 0xff));
        assert_eq!(uuid("0011"), None);
    }
}
