//! Makes a program's manual pages and completion scripts from the definition of its arguments.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Subcommand};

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
