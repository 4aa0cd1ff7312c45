//! Man pages and completion scripts, generated from a program's clap definition, and `--version`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Command, CommandFactory, Parser, Subcommand};
pub use clap_complete::Shell;

/// The subcommands `completions` and `man`. A program adds them with `#[command(flatten)]`.
#[derive(Debug, Subcommand)]
pub enum Manual {
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write the manual pages into a directory.
    Man {
        /// The directory; it is created if it is missing.
        directory: PathBuf,
    },
}

impl Manual {
    /// Runs the subcommand for the program whose command line is `Arguments`. A write error is
    /// printed to standard error and gives exit code 1.
    pub fn run<Arguments: CommandFactory>(&self) -> ExitCode {
        match self.try_run::<Arguments>() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{}: {error}", Arguments::command().get_name());
                ExitCode::FAILURE
            }
        }
    }

    /// Like [`run`](Self::run), but returns the error.
    ///
    /// # Errors
    ///
    /// If the output can't be written. A closed pipe, as in `| head`, is not an error.
    pub fn try_run<Arguments: CommandFactory>(&self) -> Result<(), WriteError> {
        let (destination, result) = match self {
            Self::Completions { shell } => {
                let script = completion_script(Arguments::command(), *shell);
                let mut stdout = io::stdout();
                let result = stdout.write_all(&script).and_then(|()| stdout.flush());
                ("standard output".to_owned(), result)
            }
            Self::Man { directory } => {
                (directory.display().to_string(), write_man_pages(Arguments::command(), directory))
            }
        };
        match result {
            Err(source) if source.kind() != io::ErrorKind::BrokenPipe => {
                Err(WriteError { destination, source })
            }
            _ => Ok(()),
        }
    }
}

/// A failure to write man pages or a completion script.
#[derive(Debug, thiserror::Error)]
#[error("can't write to {destination}: {source}")]
pub struct WriteError {
    destination: String,
    source: io::Error,
}

/// Returns the completion script of `command`. It is generated in memory because `clap_complete`
/// panics if a write fails.
pub fn completion_script(mut command: Command, shell: Shell) -> Vec<u8> {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    script
}

/// Writes the man pages of `command` and its subcommands, creating `directory` if necessary.
///
/// # Errors
///
/// If the directory or a page can't be written.
pub fn write_man_pages(command: Command, directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(command, directory)
}

/// Like [`Parser::parse`], but `--version` prints `version`. This lets a binary report its commit
/// even if its arguments are defined in a library.
pub fn parse_with_version<Arguments: Parser>(version: &'static str) -> Arguments {
    try_parse_with_version(version).unwrap_or_else(|error| error.exit())
}

/// Like [`parse_with_version`], but returns the error instead of exiting.
///
/// # Errors
///
/// If the arguments are invalid, or request `--help` or `--version`.
pub fn try_parse_with_version<Arguments: Parser>(
    version: &'static str,
) -> Result<Arguments, clap::Error> {
    let mut command = Arguments::command().version(version);
    let mut matches = command.try_get_matches_from_mut(std::env::args_os())?;
    Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}
