//! `traces.headers-file`: extra headers for the collector, such as a token.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use http::HeaderMap;
use http::header::{HeaderName, HeaderValue};

use super::error::TracesError;

/// Maximum file size in bytes.
const MAX_FILE_LEN: usize = 64 * 1024;

/// Reads one `Name: value` header per line, skipping empty lines and `#` comments.
///
/// # Errors
///
/// Fails if the file is unreadable, is accessible to all users, or has a malformed line.
pub(super) fn read(path: &Path) -> Result<HeaderMap, TracesError> {
    let unreadable = |source| TracesError::Unreadable { path: path.to_owned(), source };
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_LEN as u64 {
        return Err(unreadable(io::Error::other(
            "it is not a regular file, or is larger than 64 KiB",
        )));
    }
    if metadata.mode() & 0o007 != 0 {
        return Err(unreadable(io::Error::other(
            "other users can read or change it: run chmod o= on it",
        )));
    }
    let text = keycore_files::read_secret(path, MAX_FILE_LEN).map_err(unreadable)?;
    let text = keycore_files::text(&text).map_err(|error| unreadable(io::Error::other(error)))?;
    let mut headers = HeaderMap::new();
    for (index, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let field = line.split_once(':').and_then(|(name, value)| {
            let mut value = HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
            value.set_sensitive(true);
            Some((name.trim().parse::<HeaderName>().ok()?, value))
        });
        let (name, value) =
            field.ok_or_else(|| TracesError::NoField { path: path.to_owned(), line: index + 1 })?;
        headers.append(name, value);
    }
    Ok(headers)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test")]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn write_private(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    #[test]
    fn headers_are_parsed_and_malformed_lines_are_not_echoed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("headers");
        write_private(&path, "# token\n\nX-Key:  a:b \nx-key: c\n");
        let headers = read(&path).unwrap();
        let values: Vec<_> = headers.get_all("x-key").iter().collect();
        assert_eq!(values, ["a:b", "c"]);
        assert!(values.iter().all(|value| value.is_sensitive()));
        for (text, line) in [("a: b\nhush\n", 2), ("hu sh: x", 1), ("a: \u{1}", 1)] {
            write_private(&path, text);
            let expected = format!(
                "headers-file: line {line} of {} is not of the form `Name: value`",
                path.display()
            );
            assert_eq!(read(&path).unwrap_err().to_string(), expected);
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("chmod o="));
        let error = read(directory.path()).unwrap_err().to_string();
        assert!(error.contains("not a regular file"), "{error}");
    }
}
