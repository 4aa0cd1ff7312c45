//! Notices that the host's file behind a bind mount is gone.
//!
//! A container keeps the file that was mounted at its start, so nothing else misses it before the
//! next start. The kernel lists its current path as the mount's root; see proc(5).

use std::fs::File;
use std::io::{Read, Seek};

/// Prefixes of the mount points of settings and secrets. Other mounts, such as `/etc/resolv.conf`,
/// are not the operator's concern.
const WATCHED: [&str; 2] = ["/etc/hsm", "/run/secrets"];

/// The mounts of settings and secrets, with the paths that their sources had at first.
#[derive(Debug)]
pub struct BindMounts {
    /// Stays open, because a sandbox may hide `/proc` later.
    table: File,
    initial: String,
}

impl BindMounts {
    /// Returns `None` if there are no such mounts, or `/proc` can't be read.
    pub fn open() -> Option<Self> {
        let table = File::open("/proc/self/mountinfo").ok()?;
        let initial = read(&table).filter(|lines| !lines.is_empty())?;
        Some(Self { table, initial })
    }

    /// Returns the initial state, for a child process that may start after a change.
    pub fn into_initial(self) -> String {
        self.initial
    }

    /// Uses the result of the parent's [`Self::into_initial`], if there is one.
    #[must_use]
    pub fn with_initial(self, initial: Option<String>) -> Self {
        Self { initial: initial.unwrap_or(self.initial), table: self.table }
    }

    /// Returns a warning if a source is no longer at its path. The kernel does not show whether
    /// another file has taken its place.
    pub fn warning(&mut self) -> Option<String> {
        let current = read(&self.table)?;
        let stale = current.lines().filter_map(|line| {
            let (point, root) = line.split_once(' ')?;
            let is_known = self.initial.lines().any(|it| it.split(' ').next() == Some(point));
            let has_moved = is_known && self.initial.lines().all(|it| it != line);
            (has_moved || root.ends_with("//deleted")).then_some(point)
        });
        let points = stale.collect::<Vec<_>>().join(", ");
        (!points.is_empty()).then(|| {
            format!(
                "{points}: the mount's source was replaced, moved or deleted on the host, and the \
                 container still has the old one. If it is missing, restore it first: the next \
                 start needs it. Then restart the container"
            )
        })
    }
}

/// Returns a line with the mount point and the root of each watched mount. The kernel escapes
/// spaces and newlines in both.
fn read(mut table: &File) -> Option<String> {
    let mut bytes = Vec::new();
    table.rewind().and_then(|()| table.read_to_end(&mut bytes)).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let root = fields.nth(3)?;
        let point = fields.next()?;
        WATCHED.iter().any(|it| point.starts_with(it)).then(|| format!("{point} {root}\n"))
    });
    Some(lines.collect())
}
