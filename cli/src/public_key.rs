//! Reads public keys from files.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64;
use keycore_wire::SpkiSha256;

use crate::error::CliError;
use crate::file;

/// Size limit of a file with a public key.
const MAX_FILE: usize = 16 * 1024;

/// Reads a PEM public key, and returns its DER SubjectPublicKeyInfo.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    from_pem(&file::read(path, MAX_FILE)?).ok_or_else(|| CliError::Content {
        path: path.to_owned(),
        problem: "not a PEM public key".to_owned(),
        advice: Some("The file must contain one -----BEGIN PUBLIC KEY----- block.".to_owned()),
    })
}

fn from_pem(bytes: &[u8]) -> Option<Vec<u8>> {
    let (_, rest) = str::from_utf8(bytes).ok()?.split_once("-----BEGIN PUBLIC KEY-----")?;
    let (body, rest) = rest.split_once("-----END PUBLIC KEY-----")?;
    let body: String = body.split_ascii_whitespace().collect();
    BASE64.decode(body.as_bytes()).ok().filter(|_| !rest.contains("-----BEGIN"))
}

/// Returns the hash by which the engines identify a public key.
pub(crate) fn sha256(spki: &[u8]) -> SpkiSha256 {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, spki).as_ref());
    SpkiSha256(hash)
}
