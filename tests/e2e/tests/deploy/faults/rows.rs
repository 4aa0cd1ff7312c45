//! The rows and columns of the matrix, from `rows.toml`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

/// The servers, in the order of their start.
pub(super) const SERVERS: [&str; 6] =
    ["engine", "store-link", "kms", "device-link", "gateway", "proxy"];

/// The content of `rows.toml`.
#[derive(Deserialize)]
pub(super) struct Matrix {
    /// For each server, the settings that need no row.
    pub(super) values: BTreeMap<String, String>,
    /// Pieces of configuration. Their keys are servers, the sites `a` and `b`, and `peers`.
    parts: BTreeMap<String, Table>,
    /// The rows of each server. A row's name starts with its setting, if it has one.
    #[serde(flatten)]
    pub(super) rows: BTreeMap<String, BTreeMap<String, Row>>,
}

impl Matrix {
    pub(super) fn load() -> Self {
        toml::from_str(&read("tests/e2e/tests/deploy/faults/rows.toml")).unwrap()
    }

    /// Returns all cells. `is_dated` tells whether a file has an expired version.
    pub(super) fn cells(&self, is_dated: impl Fn(&str) -> bool) -> Vec<Cell> {
        let mut cells = Vec::new();
        for (server, rows) in &self.rows {
            for (name, row) in rows {
                // A running server keeps its port.
                let times = if matches!(row.resource, Resource::Port(_)) { 1 } else { 2 };
                for fault in row.resource.faults(&is_dated) {
                    cells.extend([true, false][..times].iter().map(|&at_start| Cell {
                        server: server.clone(),
                        row: name.clone(),
                        fault,
                        at_start,
                    }));
                }
            }
        }
        cells
    }

    /// Returns the merged configuration of a row.
    pub(super) fn settings(&self, row: &Row) -> Table {
        let mut settings = self.parts["base"].clone();
        for part in row.with.iter().map(|name| &self.parts[name]).chain([&row.set]) {
            merge(&mut settings, part);
        }
        settings
    }
}

/// Something that a server uses, and what depends on it.
#[derive(Deserialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) resource: Resource,
    /// Further settings that name the same input and are read by the same code.
    #[serde(default)]
    pub(super) also: Vec<String>,
    /// The parts of configuration that are added to `base`.
    #[serde(default)]
    with: Vec<String>,
    /// Configuration that is added last.
    #[serde(default)]
    set: Table,
    /// What uses the resource, besides the site `a`.
    pub(super) job: Option<Job>,
    /// Both sites depend on it.
    #[serde(default)]
    pub(super) shared: bool,
    /// Its loss endangers no site, so it needs an alert only if its job fails.
    #[serde(default)]
    pub(super) optional: bool,
    /// It keeps clients without credentials out of the site `a`.
    #[serde(default)]
    pub(super) guard: bool,
    /// It is used only when the engines start too.
    #[serde(default)]
    pub(super) reboot: bool,
}

/// The kind of a row. Paths are relative to the cell's directory.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Resource {
    /// A file that the server reads.
    File(String),
    /// A directory that the server reads.
    Directory(String),
    /// A directory that the server writes to.
    Output(String),
    /// The address that the server connects to, and that of the real peer behind it.
    Peer([SocketAddr; 2]),
    /// Another of the servers, or `replica`.
    Process(String),
    /// An address that the server listens on.
    Port(SocketAddr),
    /// Standard output and standard error.
    Stream(#[expect(dead_code, reason = "TOML has no key without a value")] bool),
    /// The service manager's socket.
    Notify(#[expect(dead_code, reason = "TOML has no key without a value")] bool),
}

impl Resource {
    /// Returns the columns that apply.
    fn faults(&self, is_dated: impl Fn(&str) -> bool) -> Vec<Fault> {
        use Fault::{Empty, Expired, Full, Garbage, Hanging, Inaccessible, Missing, Truncated};
        match self {
            Self::File(path) => [Missing, Inaccessible, Empty, Truncated, Garbage, Hanging]
                .into_iter()
                .chain(is_dated(path).then_some(Expired))
                .collect(),
            Self::Directory(_) => vec![Missing, Inaccessible, Empty, Hanging],
            Self::Output(_) => vec![Missing, Inaccessible, Full, Hanging],
            Self::Peer(_) => vec![Missing, Empty, Truncated, Garbage, Hanging],
            Self::Process(_) | Self::Notify(_) => vec![Missing, Hanging],
            Self::Port(_) => vec![Inaccessible],
            Self::Stream(_) => vec![Missing, Full, Hanging],
        }
    }
}

/// Work that a cell observes besides requests to the sites.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Job {
    Log,
    AccessLog,
    Traces,
    Upload,
    Order,
    Backup,
    Change,
    Encrypt,
    /// A change of a Kubernetes route reaches the proxy.
    Route,
}

/// A column of the matrix.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Fault {
    Missing,
    /// Unreadable, unwritable, or a port that is in use.
    Inaccessible,
    Empty,
    Truncated,
    Garbage,
    Expired,
    /// The disk is full.
    Full,
    Hanging,
    /// A reload names another path, which is missing, empty or garbage.
    Misnamed,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// One fault of one row, at the server's start or while it runs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Cell {
    pub(super) server: String,
    pub(super) row: String,
    pub(super) fault: Fault,
    pub(super) at_start: bool,
}

impl Cell {
    pub(super) fn time(&self) -> &'static str {
        if self.at_start { "start" } else { "running" }
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}, {}", self.server, self.row, self.fault, self.time())
    }
}

/// Reads a file of the repository at run time, so that a changed row needs no build.
pub(super) fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Merges `from` into `to`, table by table. An empty string removes a key.
fn merge(to: &mut Table, from: &Table) {
    for (key, value) in from {
        match (to.get_mut(key), value) {
            (Some(Value::Table(to)), Value::Table(from)) => merge(to, from),
            (_, Value::String(text)) if text.is_empty() => drop(to.remove(key)),
            _ => drop(to.insert(key.clone(), value.clone())),
        }
    }
}
