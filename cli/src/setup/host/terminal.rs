//! Asks the operator a question until the answer is valid.

use std::fmt::Display;
use std::io::{self, IsTerminal};

use crate::error::CliError;
use crate::output::eprint;

/// Prompts until `parse` accepts the answer. An empty line selects `default`, if there is one.
pub(crate) fn question<T>(
    text: &str,
    default: &str,
    parse: impl Fn(&str) -> Result<T, Retry>,
) -> Result<T, CliError> {
    let hint = if default.is_empty() { String::new() } else { format!(" [{default}]") };
    let mut explanation = String::new();
    loop {
        eprint(&format!("{explanation}{text}{hint}: "));
        let mut line = String::new();
        let outcome = match io::stdin().read_line(&mut line) {
            Ok(1..) => {
                [line.trim(), default].into_iter().find(|answer| !answer.is_empty()).map(&parse)
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Some(Err(Retry::because("the answer is not UTF-8")))
            }
            _ => {
                return Err(CliError::NotPerformed {
                    problem: "a question was not answered",
                    advice: None,
                });
            }
        };
        explanation = match outcome {
            Some(Ok(value)) => return Ok(value),
            Some(Err(Retry(lines))) => lines,
            None => String::new(),
        };
    }
}

/// Fails without a terminal. `page` describes the answers file.
pub(crate) fn require_terminal(page: &str) -> Result<(), CliError> {
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        return Ok(());
    }
    let problem = format!("there is no terminal to prompt on: give --answers FILE, as in {page}");
    Err(CliError::Usage(problem))
}

pub(crate) fn yes_or_no(line: &str) -> Result<bool, Retry> {
    match line.to_ascii_lowercase().as_str() {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err(Retry::because("type the whole word")),
    }
}

/// The lines that explain why a question is repeated.
pub(crate) struct Retry(String);

impl Retry {
    pub(crate) fn because(reason: impl Display) -> Self {
        Self(format!("{reason}\n"))
    }
}

impl From<CliError> for Retry {
    fn from(error: CliError) -> Self {
        Self(error.text())
    }
}
