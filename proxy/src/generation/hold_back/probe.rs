//! Tests the files that a generation uses only later.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::config::Config;
use crate::observe::access_log;
use crate::observe::traces::Exporter;
use crate::outgoing::trust;
use crate::{acme, file_io};

/// The use of a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

/// Describes the unusable files of logs, traces and orders, which hold nothing back. Blocks.
pub(super) fn warnings(config: &Config, running: &Config) -> BTreeSet<String> {
    let mut files = later_files(config);
    // Some are needed only once, like the key that binds an ACME account.
    let known = later_files(running);
    files.retain(|it| !known.contains(it));
    files.extend(config.access_logs().into_iter().map(|it| (Purpose::AccessLog, it)));
    let mut warnings: BTreeSet<_> =
        files.into_iter().filter_map(|(purpose, path)| probe(purpose, path)).collect();
    if config.traces != running.traces
        && let Some(path) = config.traces.ca.as_ref().or(config.traces.headers_file.as_ref())
    {
        let traces = config.traces.clone();
        let check = move |_: &Path| Exporter::check(&traces).map_err(io::Error::other);
        warnings.extend(file_io::call(path, check).err().map(|it| format!("[traces] {it}")));
    }
    warnings
}

fn later_files(config: &Config) -> BTreeSet<(Purpose, &Path)> {
    let Config { acme, traces, .. } = config;
    let mut files = vec![(Purpose::Traces, &traces.ca), (Purpose::Traces, &traces.headers_file)];
    let of_sites = config.sites.iter().map(|it| &it.acme);
    let of_sites = of_sites.map(|it| [&it.ca, &it.eab_key_file, &it.dns_program]);
    for paths in of_sites.chain([[&acme.ca, &acme.eab_key_file, &acme.dns_program]]) {
        files
            .extend([Purpose::AcmeCa, Purpose::EabKey, Purpose::DnsProgram].into_iter().zip(paths));
    }
    files.into_iter().filter_map(|(purpose, path)| Some((purpose, path.as_deref()?))).collect()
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
