//! Confirmation prompts.

use std::io::{self, BufRead, IsTerminal};

use crate::error::CliError;
use crate::output::eprint;

/// Prompts on the terminal, and fails unless the user types "yes".
pub(crate) fn confirm(question: &str) -> Result<(), CliError> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(CliError::NotPerformed {
            problem: "this requires confirmation, and there is no terminal to prompt on",
            advice: Some("pass --yes to confirm"),
        });
    }
    let mut answer = String::new();
    eprint(question);
    match io::stdin().lock().read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        _ => Err(CliError::NotPerformed { problem: "the answer was not yes", advice: None }),
    }
}
