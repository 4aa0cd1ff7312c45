//! `hsm-proxy import nginx`: translates an nginx configuration. See `docs/from-nginx.md`.
//!
//! The translation fails closed. Whatever may restrict requests and has no exact equivalent yields
//! a [`Note`] as an error, which becomes a route that refuses those requests.

mod access;
mod access_log;
mod action;
mod budget;
mod certificate;
mod client_address;
mod condition;
mod content;
mod cookies;
mod dependencies;
mod directives;
mod document;
mod dump;
mod error_pages;
mod explore;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
mod globals;
mod groups;
mod headers;
mod hidden_files;
mod hosts;
mod include;
mod internal_redirects;
mod isolation;
mod listen;
mod listeners;
mod location;
mod map;
mod media_types;
mod names;
mod notes;
mod other_paths;
mod pcre;
mod placeholders;
mod plain;
mod rate_limits;
mod readers;
mod route_table;
mod routes;
mod scope;
mod script;
mod server;
mod settings;
mod sharing;
mod site;
mod stream;
mod summary;
mod syntax;
#[cfg(test)]
mod tests;
mod translate;
mod units;
mod upstream;
mod value;
mod variables;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub use document::Document;
pub use notes::{Note, Severity};
pub use syntax::InputError;

use certificate::Renewal;

use crate::config::{Config, ConfigError};

/// Exit code if the configuration was printed, but behaves differently from nginx's.
const EXIT_DIFFERENT: u8 = 2;

/// Exit code if the configuration was printed, but refuses requests that nginx may serve.
const EXIT_REFUSED: u8 = 3;

/// The server whose configuration is imported.
#[derive(Debug, clap::Subcommand)]
pub enum Source {
    /// Print the equivalent of an nginx configuration; see docs/from-nginx.md.
    ///
    /// Reports whether each site works, and each directive that it can't translate. A location
    /// whose restrictions can't be translated is refused. Exits with 0 if the proxy behaves like
    /// nginx, with 2 if directives were ignored or changed, with 3 if a location or server is
    /// refused, and with 64, printing no configuration, if the input is unreadable, invalid or too
    /// large.
    #[command(after_help = "Example:
  hsm-proxy import nginx /etc/nginx/nginx.conf")]
    Nginx(Options),
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// nginx.conf, a file with `server` blocks, or the output of `nginx -T`; - for standard input.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Import only the servers that listen on this address, like 127.0.0.1:8443.
    #[arg(long, value_name = "ADDRESS")]
    pub address: Option<SocketAddr>,
    /// Directory of nginx.conf, where relative paths start [default: FILE's directory, or its
    /// parent if only that has an nginx.conf]
    #[arg(long, value_name = "DIRECTORY")]
    pub conf_dir: Option<PathBuf>,
    /// Print the configuration, the state of each site, the notes and the key files as JSON.
    #[arg(long)]
    pub json: bool,
    /// List the directives that the proxy does not need, at the end of the configuration.
    #[arg(long)]
    pub list_unneeded: bool,
    /// Give certbot's sites cert = "acme", and agree to their CA's terms of service. Their
    /// certificates are served until the first orders succeed.
    #[arg(long)]
    pub acme: bool,
}

/// The proxy's parsers for the files that a configuration refers to.
#[derive(Clone, Copy)]
pub struct Parsers {
    /// Returns the names in a DER certificate from this file, if the proxy can use it.
    pub certificate_names: fn(&[u8], &Path) -> Option<Names>,
    pub first_unusable_password: fn(&[u8]) -> Option<LineProblem>,
}

type Names = Vec<Box<str>>;

/// A line's number, and what is wrong with the line.
type LineProblem = (usize, String);

/// A failure that leaves no configuration to print.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    Input(#[from] InputError),
    #[error("the translated configuration is invalid: {}", notes::printable(.0.message()))]
    Invalid(#[from] ConfigError),
    #[error("can't write the configuration: {0}")]
    Write(#[from] io::Error),
}

/// Prints the translation and its notes, and returns the exit code.
pub fn run(Source::Nginx(options): &Source, parsers: Parsers) -> Result<ExitCode, ImportError> {
    let document = import(options, parsers)?;
    let text = if options.json { document.to_json() } else { document.to_toml() };
    let mut stdout = io::stdout();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()?;
    for line in document.report() {
        // The report is in the output too.
        let _ = writeln!(io::stderr(), "{line}");
    }
    Ok(ExitCode::from(exit_code(&document)))
}

/// Returns the translation, which is a valid configuration.
pub fn import(options: &Options, parsers: Parsers) -> Result<Document, ImportError> {
    let input = include::load(&options.file, options.conf_dir.as_deref())?;
    let renewal = if options.acme { Renewal::Acme } else { Renewal::Certbot };
    let mut document = translate::translate(&input, options.address, parsers, renewal)?;
    document.lists_unneeded = options.list_unneeded;
    drop(input);
    Config::parse(&loadable_text(&document)?)?;
    Ok(document)
}

/// Returns the TOML of a document, unless the proxy would not read that much.
fn loadable_text(document: &Document) -> Result<String, InputError> {
    let text = document.to_toml();
    if text.len() > keycore_files::MAX_CONFIG_FILE {
        let problem = "the translation is too large for the proxy: import fewer servers at a time";
        return Err(document.source.error(problem));
    }
    Ok(text)
}

/// Returns the exit code for the most severe note.
pub fn exit_code(document: &Document) -> u8 {
    match document.notes.iter().map(|note| note.severity).max() {
        None | Some(Severity::Unneeded) => 0,
        Some(Severity::Ignored | Severity::Changed | Severity::Needed) => EXIT_DIFFERENT,
        Some(Severity::Refused) => EXIT_REFUSED,
    }
}
