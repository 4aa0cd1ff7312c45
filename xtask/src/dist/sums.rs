//! SHA256SUMS, which names all published files, and its signature.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;

use super::edition::Edition;
use super::{files, tarball};
use crate::error::Error;
use crate::process::{output_of, run};

const SUMS: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.sig";

/// Puts the files of `made` in place of those that the last run left in `out`, with their sums.
/// Other files there stay. Returns the sums.
pub(super) fn publish(made: &Path, out: &Path) -> Result<String, Error> {
    let names = files::below(made)?;
    let mut sha256sum = Command::new("sha256sum");
    sha256sum.current_dir(made).args(&names);
    let sums = output_of(sha256sum)?;
    // The list may be another product's, so only names that are made here count.
    let is_ours = |name: &&str| name.trim_start_matches("lib").starts_with("hsm");
    let before = files::read(&out.join(SUMS)).unwrap_or_default();
    for name in before.lines().filter_map(name_in).filter(is_ours).chain([SIGNATURE]) {
        let path = out.join(name);
        if !name.contains('/') && path.is_file() {
            fs::remove_file(&path).map_err(Error::file(&path))?;
        }
    }
    for name in names {
        files::copy(&made.join(&name), &out.join(&name), 0o644)?;
    }
    files::write(&out.join(SUMS), &sums, 0o644)?;
    Ok(sums)
}

/// Returns the sums, if the files still have them.
pub(super) fn verify(out: &Path) -> Result<String, Error> {
    if !out.join(SUMS).is_file() {
        return Err(Error::NotPackaged(out.to_owned()));
    }
    let mut sha256sum = Command::new("sha256sum");
    sha256sum.current_dir(out).args(["--check", "--strict", "--quiet", SUMS]);
    run(sha256sum, "sha256sum --check")?;
    files::read(&out.join(SUMS))
}

/// Has an engine sign the sums. `login` is options of `hsm`.
pub(super) fn sign(
    edition: &Edition,
    out: &Path,
    key: &str,
    login: &[OsString],
) -> Result<(), Error> {
    verify(out)?;
    let programs = tarball::programs(edition, out)?;
    let mut hsm = Command::new(programs.path().join("hsm"));
    hsm.args(login).args(["crypto", "sign", "--mechanism=ecdsa-sha256", "--force", "--key", key]);
    hsm.arg("--data-file").arg(out.join(SUMS)).arg("--out").arg(out.join(SIGNATURE));
    run(hsm, "hsm crypto sign")
}

/// The files of the `first` sums that the `second` lack, or have with another sum.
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
    fn a_run_replaces_the_last_one_and_its_signature_only() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path();
        let publish_files = |contents: [(&str, &str); 3]| {
            let made = tempfile::tempdir().unwrap();
            for (name, text) in contents {
                fs::write(made.path().join(name), text).unwrap();
            }
            publish(made.path(), out).unwrap()
        };
        assert!(matches!(verify(out), Err(Error::NotPackaged(_))));
        let first = publish_files([("hsm.deb", "1"), ("hsm.rpm", "1"), ("hsm_1", "")]);
        fs::write(out.join(SIGNATURE), "").unwrap();
        fs::write(out.join("hsm.txt"), "").unwrap();
        let second = publish_files([("hsm.deb", "1"), ("hsm.rpm", "2"), ("hsm_2", "")]);
        let left = [SUMS, "hsm.deb", "hsm.rpm", "hsm.txt", "hsm_2"];
        assert_eq!(files::below(out).unwrap(), left.map(Path::new));
        assert_eq!(differences(&first, &second), ["hsm.rpm", "hsm_1"]);
        assert_eq!(verify(out).unwrap(), second);
        fs::write(out.join("hsm.deb"), "damaged").unwrap();
        assert!(matches!(verify(out), Err(Error::Failed { .. })));
    }
}
