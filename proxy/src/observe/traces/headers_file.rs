//! The file of header fields that requests to the collector have, like its token.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use http::HeaderMap;
use http::header::{HeaderName, HeaderValue};

use super::exporter::TracesError;

/// The length of the longest file, in bytes.
const MAX_FILE: usize = 64 * 1024;

/// Reads the fields: a line `Name: value` for each. Empty lines, and those that begin with `#`, are
/// skipped.
///
/// # Errors
///
/// If it can't be read, or every user of the machine may read it, or a line is no header field.
pub(super) fn read(path: &Path) -> Result<HeaderMap, TracesError> {
    let unreadable = |source| TracesError::Unreadable { path: path.to_owned(), source };
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE as u64 {
        return Err(unreadable(io::Error::other(
            "it is not a regular file, or is larger than 64 KiB",
        )));
    }
    if metadata.mode() & 0o007 != 0 {
        return Err(unreadable(io::Error::other(
            "everybody may read it, or change it: chmod o= it",
        )));
    }
    let text = keycore_files::read_secret(path, MAX_FILE).map_err(unreadable)?;
    let text = keycore_files::text(&text).map_err(|error| unreadable(io::Error::other(error)))?;
    let mut headers = HeaderMap::new();
    for (at, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let field = line.split_once(':').and_then(|(name, value)| {
            let mut value = HeaderValue::from_str(value.trim()).ok()?;
            value.set_sensitive(true);
            Some((name.trim().parse::<HeaderName>().ok()?, value))
        });
        let (name, value) =
            field.ok_or_else(|| TracesError::NoField { path: path.to_owned(), line: at + 1 })?;
        headers.append(name, value);
    }
    Ok(headers)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test")]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn private(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    #[test]
    fn fields_are_read_and_what_is_none_is_not_shown() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("headers");
        private(&path, "# token\n\nX-Key:  a:b \nx-key: c\n");
        let headers = read(&path).unwrap();
        let values: Vec<_> = headers.get_all("x-key").iter().collect();
        assert_eq!(values, ["a:b", "c"]);
        assert!(values.iter().all(|value| value.is_sensitive()));
        for (text, line) in
            [("a: b\nhush\n", "line 2"), ("hu sh: x", "line 1"), ("a: \u{1}", "line 1")]
        {
            private(&path, text);
            let error = read(&path).unwrap_err().to_string();
            assert!(error.contains(line) && !error.contains("hu"), "{error}");
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("chmod o="));
        let error = read(directory.path()).unwrap_err().to_string();
        assert!(error.contains("not a regular file"), "{error}");
    }
}
