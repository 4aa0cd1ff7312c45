//! Has `hsm-proxy import nginx` translate the sites of nginx. Setup never changes or stops nginx.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use hsm_certs::DnsName;
use keycore_files::is_unprintable;
use serde::Deserialize;
use toml::{Table, Value};

use super::files;
use super::program::command;
use super::report::Report;
use super::service::PROXY_CONFIGURATION;
use super::trust::Kind;
use crate::error::CliError;

/// Where distributions, a build from source and OpenResty put the main file.
const LOCATIONS: [&str; 3] = [
    "/etc/nginx/nginx.conf",
    "/usr/local/nginx/conf/nginx.conf",
    "/usr/local/openresty/nginx/conf/nginx.conf",
];

/// A translated configuration with at least one site.
#[derive(Default)]
pub(super) struct Import {
    file: PathBuf,
    /// The names of the first site. Never empty.
    pub(super) hosts: Vec<DnsName>,
    /// Each certificate, with the names of the sites that use it.
    pub(super) certificates: Vec<(KeyFiles, Vec<DnsName>)>,
    pub(super) listen: Vec<SocketAddr>,
    pub(super) redirect_listen: Vec<SocketAddr>,
    /// The comments above `[proxy]`.
    pub(super) preamble: String,
    /// The other keys of `[proxy]`.
    pub(super) proxy_keys: Table,
    /// The text below `[proxy]`.
    pub(super) tables: String,
    notes: Vec<Note>,
}

#[derive(Deserialize)]
pub(super) struct KeyFiles {
    pub(super) certificate: PathBuf,
    pub(super) key: Option<PathBuf>,
}

/// The output of `hsm-proxy import nginx --json`.
#[derive(Deserialize)]
struct Translation {
    configuration: String,
    files: Vec<PathBuf>,
    keys: Vec<KeyFiles>,
    notes: Vec<Note>,
}

#[derive(Deserialize)]
struct Note {
    file: String,
    line: usize,
    severity: String,
    directive: String,
    reason: String,
}

/// Returns the main file of an installed nginx.
pub(super) fn find() -> Option<&'static Path> {
    LOCATIONS.into_iter().map(Path::new).find(|file| file.is_file())
}

impl Import {
    /// Translates `file` with the executable `proxy`.
    pub(super) fn run(proxy: &Path, file: &Path) -> Result<Self, CliError> {
        let failed =
            |problem: String| CliError::setup(CliError::REFUSED, problem, "see docs/from-nginx.md");
        let no_sites = || failed(format!("{} has no HTTPS site", file.display()));
        let installed = Path::new(PROXY_CONFIGURATION);
        if !files::exists(file) && files::exists(installed) {
            // nginx was removed after an earlier run had imported it.
            let hosts = hosts(&files::read_toml(installed)?, |_| true).into_iter().next();
            return Ok(Self { hosts: hosts.ok_or_else(no_sites)?, ..Self::default() });
        }
        let output = command(proxy).args(["import", "nginx", "--json"]).arg(file).output();
        let output =
            output.map_err(|error| failed(format!("can't run {}: {error}", proxy.display())))?;
        let translation: Translation = serde_json::from_slice(&output.stdout).map_err(|_| {
            let message = String::from_utf8_lossy(&output.stderr);
            failed(message.trim_start_matches("hsm-proxy: ").trim_end().to_owned())
        })?;
        for file in &translation.files {
            files::trusted(file, Kind::File)?;
        }
        Self::new(file, translation).ok_or_else(no_sites)
    }

    fn new(file: &Path, translation: Translation) -> Option<Self> {
        let Translation { configuration, keys, mut notes, .. } = translation;
        let parsed: Table = configuration.parse().ok()?;
        let (preamble, rest) = configuration.split_once("\n[proxy]\n")?;
        let mut proxy_keys = parsed.get("proxy")?.as_table()?.clone();
        let mut addresses = |key| {
            let addresses = proxy_keys.remove(key).map(Value::try_into::<Vec<SocketAddr>>);
            addresses.and_then(Result::ok).unwrap_or_default()
        };
        let certificates = keys.into_iter().map(|files| {
            let uses_it = |site: &Value| {
                strings(site, "cert").any(|path| Path::new(path) == files.certificate)
            };
            let hosts = hosts(&parsed, uses_it).concat();
            (files, hosts)
        });
        notes.retain(|note| note.severity != "unneeded");
        Some(Self {
            file: file.to_owned(),
            hosts: hosts(&parsed, |_| true).into_iter().next()?,
            certificates: certificates.filter(|(_, hosts)| !hosts.is_empty()).collect(),
            listen: addresses("listen"),
            redirect_listen: addresses("redirect-listen"),
            preamble: preamble.to_owned(),
            proxy_keys,
            tables: rest.split_once("\n\n")?.1.to_owned(),
            notes,
        })
    }

    /// Returns the lines that describe the import before the operator accepts it.
    pub(super) fn summary(&self) -> String {
        let mut text = format!("{} has these HTTPS sites:\n", self.file.display());
        for (_, hosts) in &self.certificates {
            let names: Vec<_> = hosts.iter().map(DnsName::as_str).collect();
            text += &format!("  {}\n", names.join(" "));
        }
        if !self.notes.is_empty() {
            text += "These directives have no exact equivalent:\n";
            text.extend(self.notes.iter().map(|note| format!("  {note}\n")));
        }
        text
    }

    /// Warns about what the operator has to do, given the addresses that the proxy listens on.
    pub(super) fn report_remaining_steps(&self, listen: &[SocketAddr], report: &Report) {
        for note in &self.notes {
            report.warn(note);
        }
        if !self.notes.is_empty() {
            report.warn(format_args!(
                "review {PROXY_CONFIGURATION}: what is reported as refused is not served"
            ));
        }
        match self.listen.iter().find(|address| !listen.contains(address)) {
            Some(address) => report.warn(format_args!(
                "nginx was not stopped, and the proxy does not serve {address} yet: continue at \
                 step 4 of \"Moving a site over\" in docs/from-nginx.md"
            )),
            None if self.listen.is_empty() => {}
            None => report.warn(
                "nginx was not changed: disable it, or remove its HTTPS servers, so that it does \
                 not take the proxy's ports at the next boot",
            ),
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, severity, directive, reason } = self;
        let text = format!("{file}:{line}: {severity}: {directive}: {reason}");
        f.write_str(&text.replace(is_unprintable, "?"))
    }
}

/// Returns the names of each site that satisfies `predicate`. No list is empty.
fn hosts(configuration: &Table, predicate: impl Fn(&Value) -> bool) -> Vec<Vec<DnsName>> {
    let sites = configuration.get("site").and_then(Value::as_array).into_iter().flatten();
    let names = |site| strings(site, "host").filter_map(|name| name.parse().ok()).collect();
    let names = sites.filter(|site| predicate(site)).map(names);
    names.filter(|names: &Vec<DnsName>| !names.is_empty()).collect()
}

/// Returns the value of a key that is a string or an array of strings.
fn strings<'a>(table: &'a Value, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = match table.get(key) {
        Some(Value::Array(values)) => values.as_slice(),
        other => other.map(std::slice::from_ref).unwrap_or_default(),
    };
    values.iter().filter_map(Value::as_str)
}
