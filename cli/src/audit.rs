//! `hsm audit`: reads and verifies audit logs. Only fetching anchors or the key needs an engine.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::connection::Connection;
use crate::error::CliError;
use crate::file::OutputFile;
use crate::output::{Format, Output};

mod anchors;
mod cloudtrail;
mod cursor;
mod export;
mod filter;
mod period;
mod record;
mod syslog;
mod tail;
mod verify;

use anchors::TrustArguments;
use cursor::Until;
use export::{ExportFormat, export};
pub(crate) use filter::TimeArgument;
use filter::{Filter, FilterArguments};
pub(crate) use period::Period;
use syslog::{Host, Syslog};
use tail::tail;
use verify::verify;

pub(crate) const DEFAULT_DIRECTORY: &str = "/var/lib/hsm-engine/audit";

#[derive(Subcommand)]
pub(crate) enum AuditCommand {
    /// Check the hash chain of every replica's log; reports each failure, and the records that are
    /// not authenticated
    #[command(
        after_help = "With a key, every checkpoint's signature is checked; with anchors, also \
                      that no log was truncated or rolled back: hsm audit verify --public-key \
                      audit.pem --live"
    )]
    Verify {
        #[command(flatten)]
        log: LogDirectory,
        #[command(flatten)]
        trust: TrustArguments,
    },
    /// Write the signed end of each replica's log; kept elsewhere, it proves later whether records
    /// were truncated
    Anchors {
        /// File for these anchors, to be used with `hsm audit verify --anchors`, or - for standard
        /// output; older anchors in it are replaced
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Replace the file even if it contains something else
        #[arg(long, requires = "out")]
        force: bool,
    },
    /// Write the public key that verifies the logs' checkpoints
    PublicKey(OutputFile),
    /// Show the latest records of all replicas, and follow new ones
    #[command(after_help = FILTERS)]
    Tail {
        #[command(flatten)]
        log: LogDirectory,
        /// Number of records [default: 20, or all with --cursor-file]
        #[arg(
            long,
            short = 'n',
            value_parser = clap::value_parser!(u32).range(0..=100_000)
        )]
        count: Option<u32>,
        /// Also print new records as they are written, until Ctrl-C; in JSON, one per line
        #[arg(long, short = 'f')]
        follow: bool,
        /// Start after the position in this file, or at the oldest record if it is missing, and
        /// keep it up to date; reports any gap
        #[arg(long, value_name = "FILE", conflicts_with = "until")]
        cursor_file: Option<PathBuf>,
        #[command(flatten)]
        filter: FilterArguments,
    },
    /// Write records of all replicas for other programs, one per line
    ///
    /// The hash chain is verified during the export, so only unchanged records are written. A
    /// damaged record is skipped and reported, and the command fails at the end.
    #[command(after_help = FILTERS)]
    Export {
        #[command(flatten)]
        log: LogDirectory,
        /// Output format
        #[arg(long, value_enum)]
        format: ExportFormat,
        /// Host name in syslog lines
        #[arg(long, value_name = "NAME", default_value = "-")]
        hostname: Host,
        #[command(flatten)]
        filter: FilterArguments,
    },
}

/// Help text for the filters. These commands don't log in, so `--user` selects records instead.
const FILTERS: &str = "A record is shown if it meets all of the given conditions: --since, \
                       --until, --operation, --replica, --refused and --user, which is the user \
                       of the record here. This needs no engine.";

/// The directory of the logs.
#[derive(Debug, Args)]
pub(crate) struct LogDirectory {
    /// Directory of the log: audit in the engine's state-dir
    #[arg(long, value_name = "DIRECTORY", default_value = DEFAULT_DIRECTORY)]
    dir: PathBuf,
}

impl AuditCommand {
    pub(crate) fn run(&self, connection: &Connection, output: Format) -> Result<Output, CliError> {
        match self {
            // The anchors are read first: if the log grows meanwhile, it still contains them.
            Self::Verify { log, trust } => verify(&log.dir, trust.load(connection)?),
            Self::Anchors { out, force } => anchors::show(connection, out.as_deref(), *force),
            Self::PublicKey(out) => anchors::public_key(connection, out),
            Self::Tail { log, count, follow, cursor_file: Some(path), filter } => {
                let until = match (follow, count) {
                    (false, None) => Until::End,
                    (false, Some(count)) => Until::Count(*count),
                    (true, None) => Until::Signal,
                    (true, Some(_)) => {
                        let problem = "with --cursor-file, give either --count or --follow";
                        return Err(CliError::Usage(problem.to_owned()));
                    }
                };
                let filter = Filter::new(filter, connection.user.as_ref());
                cursor::resume(&log.dir, path, until, &filter, output)
            }
            Self::Tail { log, count, follow, cursor_file: None, filter } => {
                let filter = Filter::new(filter, connection.user.as_ref());
                tail(
                    &log.dir,
                    usize::try_from(count.unwrap_or(20)).unwrap_or(usize::MAX),
                    *follow,
                    &filter,
                    output,
                )
            }
            Self::Export { log, format, hostname, filter } => {
                let filter = Filter::new(filter, connection.user.as_ref());
                export(&log.dir, *format, &Syslog { host: hostname }, &filter, output)
            }
        }
    }
}
