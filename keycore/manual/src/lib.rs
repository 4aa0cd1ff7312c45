//! Makes a program's manual pages and completion scripts from the definition of its arguments, and
//! sets the text of its `--version`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

/// The subcommands `completions` and `man`. A program adds them by `#[command(flatten)]`.
#[derive(Debug, Subcommand)]
pub enum Manual {
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory.
    Man {
        /// The directory; it is made if it is missing.
        directory: PathBuf,
    },
}

impl Manual {
    /// Describes the program whose command line is `Arguments`. A failed write is reported on
    /// standard error, and by exit code 1.
    pub fn run<Arguments: CommandFactory>(&self) -> ExitCode {
        let mut command = Arguments::command();
        let name = command.get_name().to_owned();
        let (place, written) = match self {
            Self::Completions { shell } => {
                // Into memory first, because the generator panics at a failed write.
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut command, &name, &mut script);
                ("standard output".to_owned(), io::stdout().write_all(&script))
            }
            Self::Man { directory } => {
                let written = std::fs::create_dir_all(directory)
                    .and_then(|()| clap_mangen::generate_to(command, directory));
                (directory.display().to_string(), written)
            }
        };
        match written {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                eprintln!("{name}: can't write to {place}: {error}");
                ExitCode::FAILURE
            }
            _ => ExitCode::SUCCESS,
        }
    }
}

/// Like [`Parser::parse`], but `--version` prints `version`. A binary can so name its commit
/// although its arguments are defined in a library.
pub fn parse_with_version<Arguments: Parser>(version: &'static str) -> Arguments {
    try_parse_with_version(version).unwrap_or_else(|error| error.exit())
}

/// Like [`parse_with_version`], but returns the error instead of exiting.
///
/// # Errors
///
/// If the arguments are invalid, or ask for the help or the version.
pub fn try_parse_with_version<Arguments: Parser>(
    version: &'static str,
) -> Result<Arguments, clap::Error> {
    let mut command = Arguments::command().version(version);
    let mut matches = command.try_get_matches_from_mut(std::env::args_os())?;
    Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}
