//! The files that clients upload and upstreams serve.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

pub(super) struct Bodies {
    directory: PathBuf,
    digests: Mutex<BTreeMap<String, String>>,
}

impl Bodies {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, digests: Mutex::default() }
    }

    /// Returns the name and the digest of a file that is valid for its extension. It consists of
    /// random digits, so any misplaced part changes the digest, and compression halves it.
    pub(super) fn get(&self, bytes: usize, index: usize, extension: &str) -> (String, String) {
        let name = format!("{bytes}-{index}.{extension}");
        let mut digests = self.digests.lock().unwrap();
        let digest = digests.entry(name.clone()).or_insert_with(|| {
            let (start, end) = match extension {
                "svg" => ("<svg xmlns='http://www.w3.org/2000/svg'><!--", "--></svg>"),
                _ => ("/*", "*/"),
            };
            let mut random = vec![0; bytes / 2];
            aws_lc_rs::rand::fill(&mut random).unwrap();
            let digits = HEXLOWER.encode(&random);
            let content = [start, &digits[..bytes - start.len() - end.len()], end].concat();
            std::fs::write(self.directory.join(&name), &content).unwrap();
            sha256(&content)
        });
        (name, digest.clone())
    }
}

pub(super) fn sha256(content: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, content.as_bytes()).as_ref())
}
