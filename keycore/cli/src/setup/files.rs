//! Creates missing files and reads existing ones, after checking who controls them.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use data_encoding::BASE64;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::report::Report;
use super::trust::{Kind, Owners};
use crate::failure::Failure;
use crate::file;

pub(super) const PUBLIC: u32 = 0o644;
pub(super) const PRIVATE: u32 = 0o600;

/// Longest configuration that is read, in bytes.
const LONGEST: usize = 16 * 1024 * 1024;

/// Writes a file unless it exists. It appears whole, and is on the disk before the next step relies
/// on it.
pub(super) fn ensure<T: AsRef<[u8]>>(
    path: &Path,
    mode: u32,
    report: &Report,
    content: impl FnOnce() -> Result<T, Failure>,
) -> Result<(), Failure> {
    ensure_owned_by(Owners::operators(), path, mode, report, content)
}

/// Like [`ensure`], for a file that may belong to one of `owners`.
pub(super) fn ensure_owned_by<T: AsRef<[u8]>>(
    owners: Owners,
    path: &Path,
    mode: u32,
    report: &Report,
    content: impl FnOnce() -> Result<T, Failure>,
) -> Result<(), Failure> {
    let kind = if mode == PRIVATE { Kind::Secret } else { Kind::File };
    // The file must be checked after it is seen: another user may create it at any moment.
    let is_kept = exists(path);
    if !is_inherited(path) {
        owners.check(path, kind)?;
    }
    if is_kept {
        report.kept(path.display());
        return Ok(());
    }
    let content = content()?;
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).map_err(unwritable(directory))?;
    // Another user may have created a missing directory first.
    owners.check(path, kind)?;
    file::write(path, content.as_ref(), mode, false).map_err(Failure::never_replaced)?;
    owners.check(path, kind)?;
    File::open(directory).and_then(|it| it.sync_all()).map_err(unwritable(directory))?;
    report.made(path.display());
    Ok(())
}

/// Checks an existing file before it is read, and returns `path`.
pub(super) fn trusted(path: &Path, kind: Kind) -> Result<&Path, Failure> {
    if is_inherited(path) || Owners::operators().check(path, kind)?.is_some() {
        return Ok(path);
    }
    Err(Failure::Read { path: path.to_owned(), source: rustix::io::Errno::NOENT.into() })
}

/// Whether the path names a descriptor that the operator's shell has opened, as `<(…)` does.
fn is_inherited(path: &Path) -> bool {
    let directories = ["/dev/fd", "/proc/self/fd"].map(Path::new);
    file::is_standard_input(path)
        || path == Path::new("/dev/stdin")
        || path.parent().is_some_and(|parent| directories.contains(&parent))
}

/// Whether the name is taken. A link to a volume that is not mounted takes it, too.
pub(super) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// A line with 32 random bytes in Base64.
pub(super) fn random_secret() -> Result<Zeroizing<String>, Failure> {
    let mut bytes = Zeroizing::new([0; 32]);
    aws_lc_rs::rand::fill(&mut *bytes).map_err(|_| Failure::NoRandom)?;
    let mut line = Zeroizing::new(String::with_capacity(64));
    BASE64.encode_append(&*bytes, &mut line);
    line.push('\n');
    Ok(line)
}

/// Reads a file in TOML. An error does not quote its line, where a password may have been written.
pub(super) fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<T, Failure> {
    let invalid = |problem, advice| Failure::Content { path: path.to_owned(), problem, advice };
    let bytes = file::read(trusted(path, Kind::File)?, LONGEST)?;
    let text = keycore_files::text(&bytes).map_err(|error| invalid(error.to_string(), None))?;
    toml::from_str(&text).map_err(|error| {
        let message = error.message();
        let span = error.span().filter(|_| !message.starts_with("missing field"));
        let line = span.and_then(|span| text.get(..span.start)).map(|it| it.split('\n').count());
        let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
        let meant = keycore_files::unknown_key(message)
            .and_then(|(key, known)| keycore_files::nearest(key, known));
        invalid(format!("{place}{message}"), meant.map(|key| format!("did you mean `{key}`?")))
    })
}

/// The error for a file of the operator that needs these lines.
pub(super) fn lacks(path: &Path, problem: &str, lines: &str) -> Failure {
    Failure::setup(
        Failure::WRITE,
        format!("{} {problem}, and was left alone", path.display()),
        format!("put this into it, and run hsm setup again:\n\n{}", lines.trim_end()),
    )
}

pub(super) fn unwritable(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |source| Failure::Write { path: path.to_owned(), source }
}
