//! Generates completion scripts and manual pages from the command-line definition.

use std::path::Path;

use clap::CommandFactory;
use keycore_service::manual::{self, Shell};
use serde_json::json;

use crate::arguments::Cli;
use crate::error::CliError;
use crate::output::Output;

pub(crate) fn completions(shell: Shell) -> Output {
    let script = manual::completion_script(Cli::command(), shell);
    let script = String::from_utf8_lossy(&script).into_owned();
    Output::new(script.clone(), json!({ "script": script }))
}

pub(crate) fn man_pages(directory: &Path) -> Result<Output, CliError> {
    let write = |source| CliError::Write { path: directory.to_owned(), source };
    manual::write_man_pages(Cli::command(), directory).map_err(write)?;
    let text = format!("wrote the manual pages to {}", directory.display());
    Ok(Output::new(text, json!({ "directory": directory })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_pages_and_completions_are_generated() {
        let directory = tempfile::tempdir().unwrap();
        man_pages(directory.path()).unwrap();
        let page = std::fs::read_to_string(directory.path().join("hsm-key-import.1")).unwrap();
        assert!(page.contains("PEM"));
        completions(Shell::Bash);
    }
}
