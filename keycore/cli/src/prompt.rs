//! Confirmation prompts.

use std::io::{self, BufRead, IsTerminal};

use crate::failure::Failure;
use crate::output::eprint;

/// Asks for a "yes" on the terminal.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(Failure::Declined {
            what: "this requires confirmation, and there is no terminal to prompt on",
            advice: Some("pass --yes to confirm"),
        });
    }
    let mut answer = String::new();
    eprint(question);
    match io::stdin().lock().read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        _ => Err(Failure::Declined { what: "the answer was not yes", advice: None }),
    }
}
