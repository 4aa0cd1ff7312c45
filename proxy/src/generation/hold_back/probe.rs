//! Tests the files that a generation uses only later.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::observe::access_log;
use crate::outgoing::trust;
use crate::{acme, file_io};

/// The use of a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    /// A directory without whose entries the site serves nothing.
    Content,
    AccessLog,
    AcmeCa,
    EabKey,
    DnsProgram,
    Traces,
}

/// The results so far. Thousands of sites may name the same file.
#[derive(Default)]
pub(super) struct Probes(HashMap<(Purpose, PathBuf), Option<String>>);

impl Probes {
    /// Returns why `path` can't be used. Blocks.
    pub(super) fn problem(&mut self, purpose: Purpose, path: &Path) -> Option<String> {
        self.0.entry((purpose, path.to_owned())).or_insert_with(|| probe(purpose, path)).clone()
    }
}

fn probe(purpose: Purpose, path: &Path) -> Option<String> {
    let check: fn(&Path) -> io::Result<()> = match purpose {
        Purpose::AccessLog => return access_log::write_problem(path),
        Purpose::Content => |path| match path.read_dir().map(|mut it| it.next()) {
            Ok(None) => Err(io::Error::other("it is empty")),
            // Serving files needs no permission to list them.
            _ => path.join(".").metadata().map(drop),
        },
        Purpose::AcmeCa => |path| trust::verifier(Some(path)).map(drop).map_err(io::Error::other),
        Purpose::EabKey => acme::check_mac_key,
        Purpose::DnsProgram => |path| match path.to_str().and_then(|it| it.strip_prefix("unix:")) {
            Some(socket) => Ok(access(socket, Access::WRITE_OK)?),
            None => require_content(path).and_then(|()| Ok(access(path, Access::EXEC_OK)?)),
        },
        Purpose::Traces => require_content,
    };
    let error = file_io::call(path, check).err()?;
    Some(format!("{} can't be used: {error}", path.display()))
}

fn require_content(path: &Path) -> io::Result<()> {
    let metadata = path.metadata()?;
    if metadata.is_dir() || metadata.len() == 0 {
        return Err(io::Error::other("it is empty, or a directory"));
    }
    Ok(())
}
