//! Remembers revoked certificates as empty files in `acme.state-dir`, so that no copy is reused.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use super::error::AcmeError;
use crate::certs::chain::Chain;
use crate::certs::history::{REVOKED_PREFIX, revocation_marker};
use crate::file_io;

/// The certificates that `hsm-proxy acme revoke` has revoked.
pub(crate) struct Revoked(HashSet<OsString>);

impl Revoked {
    /// Blocks. If the directory can't be read, neither can its certificates.
    pub(crate) fn read(state_dir: &Path) -> Self {
        let list = |path: &Path| {
            let names = path.read_dir()?.flatten().map(|entry| entry.file_name());
            Ok(names
                .filter(|it| it.as_encoded_bytes().starts_with(REVOKED_PREFIX.as_bytes()))
                .collect())
        };
        Self(file_io::call(state_dir, list).unwrap_or_default())
    }

    pub(crate) fn contains(&self, leaf: &[u8]) -> bool {
        !self.0.is_empty() && self.0.contains(&marker(leaf))
    }
}

/// Whether the certificate in this file of `acme.state-dir` is revoked. Blocks.
pub(crate) fn is_revoked(file: &Path) -> bool {
    Chain::load(file).is_ok_and(|chain| file.with_file_name(marker(chain.leaf())).exists())
}

/// Whether `leaf` is marked as revoked. Blocks.
pub(super) fn is_marked(state_dir: &Path, leaf: &[u8]) -> bool {
    state_dir.join(marker(leaf)).exists()
}

/// Follows no link in the marker's place, because the caller may be root.
pub(super) fn mark(state_dir: &Path, leaf: &[u8]) -> Result<(), AcmeError> {
    let path = state_dir.join(marker(leaf));
    match File::create_new(&path).and_then(|_| File::open(state_dir)?.sync_all()) {
        Err(source) if !matches!(source.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => {
            Err(AcmeError::File { path, source })
        }
        _ => Ok(()),
    }
}

fn marker(leaf: &[u8]) -> OsString {
    revocation_marker(leaf).into()
}
