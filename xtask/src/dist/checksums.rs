//! SHA256SUMS, which names all published files, and its signature.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;

use super::revision::Revision;
use super::{files, tarball};
use crate::error::Error;
use crate::process::{output_of, run};

const SUMS: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.sig";

/// Replaces the previous run's files in `out` with those in `staging`, and writes their checksums.
/// Other files are kept. Returns the checksums.
pub(super) fn publish(staging: &Path, out: &Path) -> Result<String, Error> {
    let names = files::list_recursively(staging)?;
    let mut sha256sum = Command::new("sha256sum");
    sha256sum.current_dir(staging).args(&names);
    let sums = output_of(sha256sum)?;
    // The list may belong to another product, so only delete files with our names.
    let is_our_file = |name: &&str| name.trim_start_matches("lib").starts_with("hsm");
    let before = files::read(&out.join(SUMS)).unwrap_or_default();
    for name in before.lines().filter_map(name_in).filter(is_our_file).chain([SIGNATURE]) {
        let path = out.join(name);
        if !name.contains('/') && path.is_file() {
            fs::remove_file(&path).map_err(Error::file(&path))?;
        }
    }
    for name in names {
        files::copy(&staging.join(&name), &out.join(&name), 0o644)?;
    }
    files::write(&out.join(SUMS), &sums, 0o644)?;
    Ok(sums)
}

/// Verifies the files against the checksums, and returns the checksums.
pub(super) fn verify(out: &Path) -> Result<String, Error> {
    if !out.join(SUMS).is_file() {
        return Err(Error::NotPackaged(out.to_owned()));
    }
    let mut sha256sum = Command::new("sha256sum");
    sha256sum.current_dir(out).args(["--check", "--strict", "--quiet", SUMS]);
    run(sha256sum, "sha256sum --check")?;
    files::read(&out.join(SUMS))
}

/// Signs the checksums with an engine's key. `login` are options of `hsm`.
pub(super) fn sign(
    revision: &Revision,
    out: &Path,
    key: &str,
    login: &[OsString],
) -> Result<(), Error> {
    verify(out)?;
    let programs = tarball::programs(revision, out)?;
    let mut hsm = Command::new(programs.path().join("hsm"));
    hsm.args(login).args(["crypto", "sign", "--mechanism=ecdsa-sha384", "--force", "--key", key]);
    hsm.arg("--data-file").arg(out.join(SUMS)).arg("--out").arg(out.join(SIGNATURE));
    run(hsm, "hsm crypto sign")
}

/// Returns the files in `first` that are missing from `second` or have another checksum there.
pub(super) fn differences<'a>(first: &'a str, second: &str) -> Vec<&'a str> {
    let differs = |line: &&str| second.lines().all(|other| other != *line);
    first.lines().filter(differs).filter_map(name_in).collect()
}

fn name_in(line: &str) -> Option<&str> {
    Some(line.split_once("  ")?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishing_replaces_only_the_previous_files_and_signature() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path();
        let publish_files = |contents: [(&str, &str); 3]| {
            let staging = tempfile::tempdir().unwrap();
            for (name, text) in contents {
                fs::write(staging.path().join(name), text).unwrap();
            }
            publish(staging.path(), out).unwrap()
        };
        assert!(matches!(verify(out), Err(Error::NotPackaged(_))));
        let first = publish_files([("hsm.deb", "1"), ("hsm.rpm", "1"), ("hsm_1", "")]);
        fs::write(out.join(SIGNATURE), "").unwrap();
        fs::write(out.join("hsm.txt"), "").unwrap();
        let second = publish_files([("hsm.deb", "1"), ("hsm.rpm", "2"), ("hsm_2", "")]);
        let remaining = [SUMS, "hsm.deb", "hsm.rpm", "hsm.txt", "hsm_2"];
        assert_eq!(files::list_recursively(out).unwrap(), remaining.map(Path::new));
        assert_eq!(differences(&first, &second), ["hsm.rpm", "hsm_1"]);
        assert_eq!(verify(out).unwrap(), second);
        fs::write(out.join("hsm.deb"), "damaged").unwrap();
        assert!(matches!(verify(out), Err(Error::Failed { .. })));
    }
}
