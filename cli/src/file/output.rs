//! The result of a command, in a file or on standard output.

use std::path::{Path, PathBuf};

use clap::Args;
use keycore_wire::MAX_CRYPTO_INPUT;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{is_standard_output, write, write_through_links};
use crate::error::CliError;
use crate::output::Output;

/// The maximum size of a result: the longest reply of an engine, plus any prefix.
const MAX_RESULT_LEN: usize = MAX_CRYPTO_INPUT + 4096;

/// Options for the output file of a command.
#[derive(Debug, Args)]
pub(crate) struct OutputFile {
    /// File for the result, or - for standard output; without it the result is printed as text
    #[arg(long = "out", value_name = "FILE")]
    out: Option<PathBuf>,

    /// Replace the file if it exists, or the target of a symbolic link
    #[arg(long, requires = "out")]
    force: bool,
}

/// A binary result, which is written to a file or pipe as bytes, or printed as text.
pub(crate) struct CryptoResult<'a> {
    /// A description for messages, such as "the signature".
    pub(crate) description: &'a str,
    pub(crate) bytes: &'a [u8],
    /// The bytes in Base64, or in hexadecimal digits.
    pub(crate) text: String,
    /// Whether the file must be readable only by its owner.
    pub(crate) is_secret: bool,
}

impl OutputFile {
    /// Returns the options for a file that is never replaced.
    pub(crate) fn from_path(path: &Path) -> Self {
        Self { out: Some(path.to_owned()), force: false }
    }

    /// Checks that the result can be written, before the engine does any work or consumes an
    /// approval.
    pub(crate) fn check(&self) -> Result<(), CliError> {
        match self.follow_links()?.file() {
            Some(path) => write::check_writable(path, MAX_RESULT_LEN, self.force),
            None => Ok(()),
        }
    }

    /// Returns the options for writing to the target of a symbolic link.
    pub(crate) fn follow_links(&self) -> Result<Self, CliError> {
        let out = match self.file() {
            Some(path) => Some(write::follow_links(path, self.force)?),
            None => self.out.clone(),
        };
        Ok(Self { out, force: self.force })
    }

    /// Returns the file's path, or `None` if the result goes to standard output.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.out.as_deref().filter(|path| !is_standard_output(path))
    }

    /// Returns whether `--out` names standard output.
    pub(crate) fn is_stdout(&self) -> bool {
        self.out.as_deref().is_some_and(is_standard_output)
    }

    /// Writes the file, if one is named.
    pub(crate) fn save(&self, content: &[u8], mode: u32) -> Result<(), CliError> {
        match self.file() {
            Some(path) => write_through_links(path, content, mode, self.force),
            None => Ok(()),
        }
    }

    /// Returns whether `--out` leads to `path`, which need not exist yet.
    pub(crate) fn is_path(&self, path: &Path) -> Result<bool, CliError> {
        let Some(out) = self.follow_links()?.out else { return Ok(false) };
        Ok(out == path || canonical(&out).is_some_and(|out| Some(out) == canonical(path)))
    }

    /// Writes public text to the file, or prints it. `description` names it in messages, and the
    /// path is added to `data`.
    pub(crate) fn write(
        &self,
        description: &str,
        content: &str,
        data: Value,
    ) -> Result<Output, CliError> {
        let result = CryptoResult {
            description,
            bytes: content.as_bytes(),
            text: content.to_owned(),
            is_secret: false,
        };
        match self.file() {
            Some(path) => self.write_to(path, &result, data),
            None => Ok(Output::new(content, data)),
        }
    }

    /// Writes bytes to the file, or prints them as text.
    pub(crate) fn write_bytes(
        &self,
        result: &CryptoResult<'_>,
        data: Value,
    ) -> Result<Output, CliError> {
        match self.file() {
            Some(path) => self.write_to(path, result, data),
            None if self.is_stdout() => {
                Ok(Output::bytes(Zeroizing::new(result.bytes.to_vec()), data))
            }
            None => Ok(Output::new(result.text.clone(), data)),
        }
    }

    fn write_to(
        &self,
        path: &Path,
        result: &CryptoResult<'_>,
        mut data: Value,
    ) -> Result<Output, CliError> {
        let mode = if result.is_secret { 0o600 } else { 0o644 };
        match self.save(result.bytes, mode) {
            Ok(()) => {
                data["file"] = json!(path);
                Ok(Output::new(format!("wrote {} to {}", result.description, path.display()), data))
            }
            // Print the result instead. It may have consumed approvals, so the command can't always
            // be repeated.
            Err(failure) if !result.is_secret => Ok(Output::new(result.text.clone(), data)
                .note(format!("hsm: {failure}; this is {}:", result.description))
                .partly_failed()),
            Err(failure) => Err(failure),
        }
    }
}

/// Returns the path with a canonical directory, or `None` if there is no such directory.
fn canonical(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(out: Option<&str>) -> OutputFile {
        OutputFile { out: out.map(PathBuf::from), force: false }
    }

    #[test]
    fn output_is_raw_with_out_and_base64_without() {
        let result = CryptoResult {
            description: "the bytes",
            bytes: b"\xff\n",
            text: "/wo=".to_owned(),
            is_secret: true,
        };
        let write_result = |out| output(out).write_bytes(&result, json!({})).unwrap();
        for standard in ["-", "/dev/stdout"] {
            assert_eq!(write_result(Some(standard)).printed(), b"\xff\n");
        }
        assert_eq!(write_result(None).printed(), b"/wo=\n");
    }

    /// The check can't predict that a disk will fill up.
    #[test]
    fn unwritable_result_is_printed_unless_it_is_secret() {
        let full = output(Some("/dev/full"));
        full.check().unwrap();
        let result = |is_secret| CryptoResult {
            description: "the result",
            bytes: b"x",
            text: "eA==".to_owned(),
            is_secret,
        };
        assert_eq!(full.write_bytes(&result(false), json!({})).unwrap().printed(), b"eA==\n");
        assert!(full.write_bytes(&result(true), json!({})).is_err());
    }
}
