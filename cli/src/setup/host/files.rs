//! Creates missing files and reads existing ones, after checking who controls them.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use data_encoding::BASE64;
use keycore_files::TomlError;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::trust::{Kind, Owners};
use crate::error::CliError;
use crate::file;
use crate::setup::context::Context;

pub(crate) const PUBLIC: u32 = 0o644;
pub(crate) const PRIVATE: u32 = 0o600;

/// The maximum length of a configuration file, in bytes.
const MAX_FILE_LEN: usize = 16 * 1024 * 1024;

/// Writes a file unless it exists. The write is atomic, and synced before the next step.
pub(crate) fn ensure<T: AsRef<[u8]>>(
    path: &Path,
    mode: u32,
    context: &Context,
    content: impl FnOnce() -> Result<T, CliError>,
) -> Result<(), CliError> {
    ensure_owned_by(Owners::operators(), path, mode, context, content)
}

/// Like [`ensure`], for a file that may belong to one of `owners`.
pub(crate) fn ensure_owned_by<T: AsRef<[u8]>>(
    owners: Owners,
    path: &Path,
    mode: u32,
    context: &Context,
    content: impl FnOnce() -> Result<T, CliError>,
) -> Result<(), CliError> {
    let kind = if mode == PRIVATE { Kind::Secret } else { Kind::File };
    // Test for existence before checking, because another user may create the file at any moment.
    let already_exists = exists(path);
    if !is_inherited_descriptor(path) {
        owners.check(path, kind)?;
    }
    if already_exists {
        context.kept(path.display());
        return Ok(());
    }
    let content = content()?;
    create_parent(path)?;
    // Another user may have created a missing directory first.
    owners.check(path, kind)?;
    file::write(path, content.as_ref(), mode, false).map_err(CliError::without_force_hint)?;
    owners.check(path, kind)?;
    sync_parent(path)?;
    context.created(path.display());
    Ok(())
}

/// Writes a file that only setup maintains, in place of any other. The write is atomic and synced.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), CliError> {
    create_parent(path)?;
    Owners::operators().check(path.parent().unwrap_or(path), Kind::Directory)?;
    file::write(path, content, mode, true)?;
    sync_parent(path)
}

/// Creates the missing directories above `path`.
pub(crate) fn create_parent(path: &Path) -> Result<(), CliError> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).map_err(unwritable(directory))
}

/// Moves a file within its file system, and syncs the new directory entry.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), CliError> {
    fs::rename(from, to).map_err(unwritable(to))?;
    sync_parent(to)
}

fn sync_parent(path: &Path) -> Result<(), CliError> {
    let directory = path.parent().unwrap_or(path);
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(unwritable(directory))
}

/// Checks an existing file before it is read, and returns `path`.
pub(crate) fn trusted(path: &Path, kind: Kind) -> Result<&Path, CliError> {
    if is_inherited_descriptor(path) || Owners::operators().check(path, kind)?.is_some() {
        return Ok(path);
    }
    Err(CliError::Read { path: path.to_owned(), source: rustix::io::Errno::NOENT.into() })
}

/// Whether the path names a descriptor that the operator's shell has opened, as `<(…)` does.
pub(crate) fn is_inherited_descriptor(path: &Path) -> bool {
    let directories = ["/dev/fd", "/proc/self/fd"].map(Path::new);
    file::is_standard_input(path)
        || path == Path::new("/dev/stdin")
        || path.parent().is_some_and(|parent| directories.contains(&parent))
}

/// Returns whether the path exists, even as a dangling link such as one to an unmounted volume.
pub(crate) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Returns a line with 32 random bytes in Base64.
pub(crate) fn random_secret() -> Result<Zeroizing<String>, CliError> {
    let mut bytes = Zeroizing::new([0; 32]);
    aws_lc_rs::rand::fill(&mut *bytes).map_err(|_| CliError::NoRandom)?;
    let mut line = Zeroizing::new(String::with_capacity(64));
    BASE64.encode_append(&*bytes, &mut line);
    line.push('\n');
    Ok(line)
}

/// Reads a text file in any common encoding.
pub(crate) fn read_text(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let bytes = file::read(trusted(path, Kind::File)?, MAX_FILE_LEN)?;
    keycore_files::text(&bytes).map_err(|error| CliError::Content {
        path: path.to_owned(),
        problem: error.to_string(),
        advice: None,
    })
}

/// Reads a TOML file.
pub(crate) fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<T, CliError> {
    parse_toml(path, &read_text(path)?)
}

/// Parses a file's text. Errors don't quote the offending line, which could contain a password.
pub(crate) fn parse_toml<T: DeserializeOwned>(path: &Path, text: &str) -> Result<T, CliError> {
    let invalid = |problem| CliError::Content { path: path.to_owned(), problem, advice: None };
    let on_line = |error| invalid(TomlError::new::<T>(text, &error).to_string());
    let document = toml::Deserializer::parse(text).map_err(on_line)?;
    T::deserialize(document).map_err(|error| {
        // An error of the whole document, such as a missing key, is not on any line.
        if error.span() == Some(0..0) {
            return invalid(error.message().to_owned());
        }
        on_line(error)
    })
}

/// Returns the error for an existing configuration file that needs these lines.
pub(crate) fn missing_settings(path: &Path, problem: &str, lines: &str) -> CliError {
    CliError::setup(
        CliError::WRITE,
        format!("{} {problem}, and was left alone", path.display()),
        format!("add these lines to it, and run this command again:\n\n{}", lines.trim_end()),
    )
}

pub(crate) fn unwritable(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |source| CliError::Write { path: path.to_owned(), source }
}

/// Returns the first line of a generated configuration, which names a `page` of the manual.
pub(crate) fn reference_comment(page: &str) -> String {
    const INSTALLED: &str = "/usr/share/doc/hsm-tools/docs";
    let directory = if exists(Path::new(INSTALLED)) { INSTALLED } else { "docs" };
    format!("# Every setting and its default: {directory}/{page}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_key_is_reported_without_a_line() {
        #[derive(Debug, serde::Deserialize)]
        struct Settings {
            #[serde(rename = "uri")]
            _uri: String,
        }
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        for (text, expected) in [("other = 1", "missing field `uri`"), ("= 1", "line 1: ")] {
            fs::write(&file, text).unwrap();
            let error = read_toml::<Settings>(file.path()).unwrap_err();
            let CliError::Content { problem, .. } = error else { panic!("{error}") };
            assert!(problem.starts_with(expected), "{problem}");
        }
    }
}
