//! Hands the operator the secrets that unseal the cluster if the TPM or the device is lost.

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use keycore_backup::Share;
use zeroize::Zeroizing;

use crate::error::CliError;
use crate::file::ReservedFile;
use crate::setup::context::Context;
use crate::setup::host::trust::{Kind, Owners};

/// The destination of recovery secrets: files in a directory, or else the terminal.
pub(crate) struct Recovery {
    /// Empty for the terminal.
    files: Vec<ReservedFile>,
}

impl Recovery {
    /// Creates the files `names` in `directory`, so that saving the secrets can hardly fail.
    /// Dropping the result removes them again.
    pub(crate) fn reserve(directory: Option<&Path>, names: &[&str]) -> Result<Self, CliError> {
        let Some(directory) = directory else {
            // A pipe would probably put the secrets into a log.
            if !io::stderr().is_terminal() {
                return Err(CliError::Usage(
                    "there is no terminal to show the recovery secrets on: give --recovery-dir"
                        .to_owned(),
                ));
            }
            return Ok(Self { files: Vec::new() });
        };
        let reserve = |name: &&str| {
            let path = directory.join(name);
            Owners::operators().check(&path, Kind::File)?;
            ReservedFile::new(&path, Share::MAX_TEXT + 1)
        };
        Ok(Self { files: names.iter().map(reserve).collect::<Result<_, _>>()? })
    }

    /// Saves or shows one secret for each reserved name. `purpose` explains them.
    pub(crate) fn deliver(
        self,
        secrets: &[&[u8]],
        purpose: &str,
        context: &Context,
    ) -> Result<(), CliError> {
        let lines = secrets.iter().map(|secret| Zeroizing::new([secret, &b"\n"[..]].concat()));
        if self.files.is_empty() {
            // Bypass the context, which would repeat the secrets in `--output json`.
            context.warn(format_args!("copy what follows, which is shown only once. {purpose}"));
            return lines
                .into_iter()
                .try_for_each(|line| io::stderr().write_all(&line))
                .map_err(|source| CliError::Write { path: "/dev/stderr".into(), source });
        }
        let paths: Vec<_> =
            self.files.iter().map(|file| file.path().display().to_string()).collect();
        self.files.into_iter().zip(lines).try_for_each(|(file, line)| file.fill(&line))?;
        context.warn(format_args!("move {} off this machine. {purpose}", paths.join(", ")));
        Ok(())
    }
}
