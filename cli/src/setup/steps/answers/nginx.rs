//! Has `hsm-proxy import nginx` translate the sites of nginx. Setup never changes or stops nginx.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use hsm_certs::DnsName;
use keycore_files::is_unprintable;
use serde::Deserialize;
use toml::{Table, Value};

use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::paths::PROXY_CONFIGURATION;
use crate::setup::host::program::command;
use crate::setup::host::trust::Kind;
use crate::setup::host::{files, ports};

/// Where distributions, a build from source and OpenResty put the main file.
const LOCATIONS: [&str; 3] = [
    "/etc/nginx/nginx.conf",
    "/usr/local/nginx/conf/nginx.conf",
    "/usr/local/openresty/nginx/conf/nginx.conf",
];

/// The keys whose files are not copied.
const FILE_KEYS: [&str; 5] = ["basic-auth", "client-ca", "client-crl", "ocsp", "tls-ca"];

/// The table that the importer writes for `--acme`.
const ACME_TABLE: &str = "[acme]\nterms-agreed = true\n";

/// A translated configuration with at least one site.
#[derive(Default)]
pub(crate) struct Import {
    file: PathBuf,
    /// The names of the first site. Never empty.
    pub(crate) hosts: Vec<DnsName>,
    /// Each certificate, with the names of the sites that use it.
    pub(crate) certificates: Vec<(KeyFiles, Vec<DnsName>)>,
    pub(crate) listen: Vec<SocketAddr>,
    pub(crate) redirect_listen: Vec<SocketAddr>,
    /// Whether the sites are invalid without `plain-listen`.
    pub(crate) needs_plain_listener: bool,
    /// Whether a site has its own `listen`.
    has_limited_sites: bool,
    stream_listen: Vec<SocketAddr>,
    /// The files that the proxy reads where they are.
    named_files: BTreeSet<PathBuf>,
    /// A line for each site.
    states: Vec<String>,
    /// The comments above `[proxy]`.
    pub(crate) preamble: String,
    /// The other keys of `[proxy]`.
    pub(crate) proxy_keys: Table,
    /// The text below `[proxy]`.
    pub(crate) tables: String,
    /// The `[acme]` table, if the proxy replaces certbot for any site.
    pub(crate) acme: Option<Table>,
    notes: Vec<Note>,
}

#[derive(Deserialize)]
pub(crate) struct KeyFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: Option<PathBuf>,
    /// The hosts that get it only until their first order.
    pub(crate) interim_for: Option<Vec<String>>,
}

/// The output of `hsm-proxy import nginx --json`.
#[derive(Deserialize)]
struct Translation {
    configuration: String,
    files: Vec<PathBuf>,
    keys: Vec<KeyFiles>,
    notes: Vec<Note>,
    sites: Vec<SiteState>,
}

#[derive(Deserialize)]
struct SiteState {
    summary: String,
}

#[derive(Deserialize)]
struct Note {
    file: String,
    line: usize,
    severity: String,
    needs_work: bool,
    directive: String,
    reason: String,
}

fn failed(problem: String) -> CliError {
    CliError::setup(CliError::REFUSED, problem, "see docs/from-nginx.md")
}

/// Returns the main file of an installed nginx.
pub(crate) fn find() -> Option<&'static Path> {
    LOCATIONS.into_iter().map(Path::new).find(|file| file.is_file())
}

impl Import {
    /// Translates `file` with the executable `proxy`. With an `[acme]` table, certbot's sites
    /// use ACME.
    pub(crate) fn run(proxy: &Path, file: &Path, acme: Option<Table>) -> Result<Self, CliError> {
        let no_sites = || failed(format!("{} has no HTTPS site", file.display()));
        Self::translate(proxy, file, acme)?.ok_or_else(no_sites)
    }

    /// Like [`Self::run`], but returns `None` if nginx has no HTTPS site.
    pub(crate) fn translate(
        proxy: &Path,
        file: &Path,
        acme: Option<Table>,
    ) -> Result<Option<Self>, CliError> {
        let installed = Path::new(PROXY_CONFIGURATION);
        if !files::exists(file) && files::exists(installed) {
            // nginx was removed after an earlier run had imported it.
            let hosts = hosts(&files::read_toml(installed)?, |_| true).into_iter().next();
            return Ok(hosts.map(|hosts| Self { hosts, ..Self::default() }));
        }
        let output = command(proxy)
            .args(["import", "nginx", "--json"])
            .args(acme.as_ref().map(|_| "--acme"))
            .arg(file)
            .output();
        let output =
            output.map_err(|error| failed(format!("can't run {}: {error}", proxy.display())))?;
        let translation: Translation = serde_json::from_slice(&output.stdout).map_err(|_| {
            let message = String::from_utf8_lossy(&output.stderr);
            failed(message.trim_start_matches("hsm-proxy: ").trim_end().to_owned())
        })?;
        for file in &translation.files {
            files::trusted(file, Kind::File)?;
        }
        let Some(mut import) = Self::new(file, translation) else { return Ok(None) };
        import.acme = acme.filter(|_| import.tables.contains(ACME_TABLE));
        if let Some(acme) = &import.acme {
            import.tables = import.tables.replacen(ACME_TABLE, &format!("[acme]\n{acme}"), 1);
        }
        Ok(Some(import))
    }

    fn new(file: &Path, translation: Translation) -> Option<Self> {
        let Translation { configuration, keys, mut notes, sites, .. } = translation;
        let parsed: Table = configuration.parse().ok()?;
        let (preamble, rest) = configuration.split_once("\n[proxy]\n")?;
        let mut proxy_keys = parsed.get("proxy")?.as_table()?.clone();
        let mut addresses = |key| {
            let addresses = proxy_keys.remove(key).map(Value::try_into::<Vec<SocketAddr>>);
            addresses.and_then(Result::ok).unwrap_or_default()
        };
        let listen = addresses("listen");
        let redirect_listen = addresses("plain-listen");
        let first = listen.first()?.to_string();
        let is_on_first = |site: &Value| {
            site.get("listen").is_none() || strings(site, "listen").any(|own| own == first)
        };
        let all = || tables(&parsed, &["site", "route", "stream", "upstream"]);
        let has_limited_sites = tables(&parsed, &["site"]).any(|it| it.get("listen").is_some());
        let streams = tables(&parsed, &["stream"]).flat_map(|stream| strings(stream, "listen"));
        let named_files =
            all().flat_map(|table| FILE_KEYS.map(|key| strings(table, key))).flatten();
        let certificates = keys.into_iter().map(|files| {
            let uses_it = |site: &Value| {
                strings(site, "cert").any(|path| Path::new(path) == files.certificate)
            };
            let hosts = match &files.interim_for {
                Some(names) => names.iter().filter_map(|name| name.parse().ok()).collect(),
                None => hosts(&parsed, uses_it).concat(),
            };
            (files, hosts)
        });
        notes.retain(|note| note.severity != "unneeded");
        Some(Self {
            file: file.to_owned(),
            hosts: hosts(&parsed, is_on_first).into_iter().next()?,
            certificates: certificates.filter(|(_, hosts)| !hosts.is_empty()).collect(),
            listen,
            redirect_listen,
            needs_plain_listener: has_limited_sites || all().any(|it| it.get("plain").is_some()),
            has_limited_sites,
            stream_listen: streams.filter_map(|address| address.parse().ok()).collect(),
            named_files: named_files.filter(|path| *path != "off").map(PathBuf::from).collect(),
            states: sites.iter().map(|site| site.summary.replace(is_unprintable, "?")).collect(),
            preamble: preamble.to_owned(),
            proxy_keys,
            tables: rest.split_once("\n\n")?.1.to_owned(),
            acme: None,
            notes,
        })
    }

    /// Fails if the sites can't move to these TLS and plain addresses.
    pub(crate) fn check_addresses(
        &self,
        listen: &[SocketAddr],
        plain: &[SocketAddr],
        advice: &str,
    ) -> Result<(), CliError> {
        if let Some(address) = self.stream_listen.iter().find(|it| ports::is_in_use(it)) {
            let problem =
                format!("another program is listening on {address}, which a stream needs");
            return Err(CliError::setup(
                CliError::REFUSED,
                problem,
                "stop it, and rerun hsm setup",
            ));
        }
        for (key, own, new) in
            [("listen", &self.listen, listen), ("redirect-listen", &self.redirect_listen, plain)]
        {
            if self.has_limited_sites && own.len() != new.len() {
                let problem = format!(
                    "nginx's sites have different addresses, so `{key}` needs one for each of {}",
                    ports::to_toml(own)
                );
                return Err(CliError::setup(CliError::REFUSED, problem, advice));
            }
        }
        Ok(())
    }

    /// Returns `tables`, with nginx's addresses replaced by these in the same order.
    pub(crate) fn tables_on(&self, listen: &[SocketAddr], plain: &[SocketAddr]) -> String {
        let moves = self.listen.iter().zip(listen).chain(self.redirect_listen.iter().zip(plain));
        let moved = |word: &str| {
            let found = moves.clone().find(|(old, _)| word.parse::<SocketAddr>() == Ok(**old));
            found.map_or_else(|| word.to_owned(), |(_, new)| new.to_string())
        };
        let line = |line: &str| match line.starts_with("listen = ") {
            true => line.split('"').map(moved).collect::<Vec<_>>().join("\""),
            false => line.to_owned(),
        };
        self.tables.split_inclusive('\n').map(line).collect()
    }

    /// Fails if the proxy's user can't read a file that a new configuration names.
    pub(crate) fn check_readable(&self, proxy: &Account) -> Result<(), CliError> {
        if files::exists(Path::new(PROXY_CONFIGURATION)) {
            return Ok(());
        }
        proxy.impersonate(|| {
            for path in &self.named_files {
                if let Err(error) = keycore_files::open(path) {
                    let problem = format!("{} can't read {}: {error}", proxy.name, path.display());
                    let advice = format!(
                        "allow that, as by `setfacl -m u:{}:r {}`, and rerun hsm setup",
                        proxy.name,
                        keycore_files::shell_path(path)
                    );
                    return Err(CliError::setup(CliError::REFUSED, problem, advice));
                }
            }
            Ok(())
        })
    }

    /// Returns the lines that describe the import before the operator accepts it.
    pub(crate) fn summary(&self) -> String {
        let mut text = format!("{} has these sites:\n", self.file.display());
        text.extend(self.states.iter().map(|state| format!("  {state}\n")));
        if !self.notes.is_empty() {
            text += "These directives have no exact equivalent:\n";
            text.extend(self.notes.iter().map(|note| format!("  {note}\n")));
        }
        text
    }

    /// Warns about what the operator has to do, given the addresses that the proxy listens on.
    pub(crate) fn report_remaining_steps(&self, listen: &[SocketAddr], context: &Context) {
        for note in &self.notes {
            context.warn(note);
        }
        if !self.notes.is_empty() {
            context.warn(format_args!(
                "review {PROXY_CONFIGURATION}: what is reported as refused is not served"
            ));
        }
        if self.acme.is_some() {
            context.warn(
                "certbot's certificates are served until the proxy has its own, which needs port \
                 443 or 80. If `hsm-proxy certificates` then shows failures, run `hsm-proxy renew \
                 --all`. Afterwards, `certbot delete` those that no other program uses",
            );
        }
        match self.listen.iter().find(|address| !listen.contains(address)) {
            Some(address) => context.warn(format_args!(
                "nginx was not stopped, and the proxy does not serve {address} yet: continue at \
                 step 4 of \"Moving a site over\" in docs/from-nginx.md"
            )),
            None if self.listen.is_empty() => {}
            None => context.warn(
                "nginx was not changed: run `systemctl disable nginx`, or remove its servers, so \
                 that it does not take the proxy's ports at the next boot",
            ),
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, severity, needs_work, directive, reason } = self;
        let label =
            if *needs_work && severity == "ignored" { "needs work" } else { severity.as_str() };
        let text = format!("{file}:{line}: {label}: {directive}: {reason}");
        f.write_str(&text.replace(is_unprintable, "?"))
    }
}

/// Returns the entries of these arrays of tables.
fn tables<'a>(configuration: &'a Table, names: &'a [&str]) -> impl Iterator<Item = &'a Value> {
    names.iter().filter_map(|name| configuration.get(*name)?.as_array()).flatten()
}

/// Returns the names of each TLS site or stream that satisfies `predicate`. No list is empty.
fn hosts(configuration: &Table, predicate: impl Fn(&Value) -> bool) -> Vec<Vec<DnsName>> {
    let sites = tables(configuration, &["site", "stream"]).filter(|it| it.get("cert").is_some());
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
