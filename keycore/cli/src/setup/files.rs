//! Makes files that are missing, and reads those in TOML.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use data_encoding::BASE64;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::report::Report;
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
    if exists(path) {
        report.kept(path.display());
        return Ok(());
    }
    let content = content()?;
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).map_err(unwritable(directory))?;
    file::write(path, content.as_ref(), mode, false).map_err(Failure::never_replaced)?;
    File::open(directory).and_then(|it| it.sync_all()).map_err(unwritable(directory))?;
    report.made(path.display());
    Ok(())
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
    let bytes = file::read(path, LONGEST)?;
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
