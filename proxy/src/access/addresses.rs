//! `allow` and `deny`, with the networks of their files.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use crate::config::{AddressFilter, NetworkSet};
use crate::file_loader::{Effect, FileLoader};

/// The size limit of a file in bytes, which is enough for 100,000 networks with comments.
const MAX_FILE_SIZE: usize = 16 << 20;

/// The addresses that a site or route admits.
pub(crate) struct Addresses {
    filter: AddressFilter,
    allowed: Option<Arc<NetworkSet>>,
    denied: Option<Denied>,
    /// Whether the `deny-file` has never been usable, so that any client might be in it.
    refuses_all: bool,
}

/// A `deny-file`. The loader tells it from an `allow-file` with the same path by this type.
#[derive(Clone)]
struct Denied(Arc<NetworkSet>);

impl Addresses {
    /// Loads the files of `filter`, and reports the unusable ones to `files`.
    pub(super) fn load(filter: AddressFilter, files: &FileLoader<'_>) -> Self {
        let allowed =
            filter.allow_file.as_ref().and_then(|path| load("allow-file", path, files, parse));
        let denied =
            filter.deny_file.as_ref().and_then(|path| load("deny-file", path, files, parse_denied));
        if let Some(path) = &filter.allow_file
            && allowed.as_ref().is_some_and(|set| set.is_empty())
        {
            let path = path.display();
            files.warn(Effect::SomeRefused, &format_args!("allow-file: {path} has no networks"));
        }
        let refuses_all = filter.deny_file.is_some() && denied.is_none();
        Self { filter, allowed, denied, refuses_all }
    }

    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        let allowed = self.allowed.as_ref().and_then(|set| set.longest_match(address));
        let denied = self.denied.as_ref().and_then(|set| set.0.longest_match(address));
        !self.refuses_all && self.filter.allows(address, allowed, denied)
    }
}

fn load<T: Clone + Send + Sync + 'static>(
    key: &str,
    path: &Path,
    files: &FileLoader<'_>,
    parse: fn(&str) -> io::Result<T>,
) -> Option<T> {
    let parse = |bytes: io::Result<Vec<u8>>| {
        let parsed =
            bytes.and_then(|it| parse(&String::from_utf8_lossy(&keycore_files::utf8(&it))));
        parsed.map_err(|error| io::Error::other(format!("{key}: {}: {error}", path.display())))
    };
    let loaded = files.load(path, |path| keycore_files::read(path, MAX_FILE_SIZE), parse);
    loaded.inspect_err(|error| files.fail(Effect::SomeRefused, error)).ok()
}

/// Like [`parse`], but rejects an empty file, which is what a failed download leaves.
fn parse_denied(text: &str) -> io::Result<Denied> {
    if text.trim().is_empty() {
        return Err(io::Error::other(
            "it is empty (to deny nobody, write a comment like `# none`)",
        ));
    }
    parse(text).map(Denied)
}

/// Parses a network on each line. `#` and `;` start a comment.
fn parse(text: &str) -> io::Result<Arc<NetworkSet>> {
    let mut networks = Vec::new();
    for (number, line) in (1u32..).zip(text.lines()) {
        // After a comment, a bare CR or the zeros of a crash would hide the rest of the file.
        if line.contains(['\r', '\0']) {
            return Err(io::Error::other(format!("line {number} has a bare CR or a null byte")));
        }
        let line = line.split(['#', ';']).next().unwrap_or_default().trim();
        if !line.is_empty() {
            // The line is not quoted, because the wrong file may have secrets.
            networks.push(line.parse().map_err(|_| {
                io::Error::other(format!(
                    "line {number} is neither an address nor a network like 10.0.0.0/8, without \
                     bits beyond its prefix"
                ))
            })?);
        }
    }
    Ok(Arc::new(NetworkSet::new(&networks)))
}
