//! Finds engines through `$HSM_ENGINES` and socket directories.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use crate::endpoint::{AddressError, EngineAddress, sockets_in};

/// The default directory of the engines' sockets.
pub const SOCKET_DIRECTORY: &str = "/run/hsm-engine";

/// The error for a directory that contains no engine socket.
#[derive(Debug, thiserror::Error)]
#[error("no engine's socket in {}{}", .directory.display(), source_suffix(.source.as_ref()))]
pub struct NoSocket {
    /// The directory.
    pub directory: PathBuf,
    /// The I/O error, if the directory can't be read.
    pub source: Option<io::Error>,
}

fn source_suffix(source: Option<&io::Error>) -> String {
    source.map(|error| format!(": {error}")).unwrap_or_default()
}

/// Parses the value of `$HSM_ENGINES`. Paths are separated by colons, but a list with a `tcp://`
/// address is separated by commas.
///
/// # Errors
///
/// [`AddressError`] if an entry is invalid.
pub fn listed_engines(listed: &OsStr) -> Result<Vec<EngineAddress>, AddressError> {
    match listed.to_str().filter(|text| text.contains("tcp://")) {
        Some(text) => {
            text.split(',').filter(|address| !address.is_empty()).map(str::parse).collect()
        }
        None => Ok(std::env::split_paths(listed)
            .filter(|path| !path.as_os_str().is_empty())
            .map(EngineAddress::Unix)
            .collect()),
    }
}

/// Replaces each directory with the sockets in it.
///
/// # Errors
///
/// [`NoSocket`] if a directory has none. The result is therefore only empty if `addresses` is.
pub fn with_directories(addresses: Vec<EngineAddress>) -> Result<Vec<EngineAddress>, NoSocket> {
    let mut engines = Vec::new();
    for address in addresses {
        match address {
            EngineAddress::Unix(path) if path.is_dir() || path == Path::new(SOCKET_DIRECTORY) => {
                let no_socket = |source| NoSocket { directory: path.clone(), source };
                let sockets = sockets_in(&path).map_err(|error| no_socket(Some(error)))?;
                if sockets.is_empty() {
                    return Err(no_socket(None));
                }
                engines.extend(sockets.into_iter().map(EngineAddress::Unix));
            }
            other => engines.push(other),
        }
    }
    Ok(engines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_expands_to_its_sockets() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["engine-1.sock", "engine-0.sock", "engine-0.pid"] {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        let [first, second] = ["engine-0.sock", "engine-1.sock"]
            .map(|name| EngineAddress::Unix(directory.path().join(name)));
        let given = vec![EngineAddress::Unix(directory.path().to_owned()), first.clone()];
        assert_eq!(with_directories(given).unwrap(), [first.clone(), second, first]);
    }

    #[test]
    fn engine_lists_are_separated_by_colons_or_commas() {
        let shown = |text: &str| {
            let listed = listed_engines(OsStr::new(text)).unwrap();
            listed.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(shown("/a.sock:/b.sock:"), "/a.sock /b.sock");
        assert_eq!(shown("tcp://a:2223,tcp://b:2224,/c.sock"), "tcp://a:2223 tcp://b:2224 /c.sock");
        listed_engines(OsStr::new("tcp://a:2223:tcp://b:2223")).unwrap_err();
    }
}
