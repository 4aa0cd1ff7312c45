//! Runs lexicon and reads its result. It exits with 0 after many refusals.

use std::io;
use std::process::Command;

use hsm_certs::DnsName;

use super::program::{self, Capture};
use super::query::Server;
use super::{Action, POLL_INTERVAL};
use crate::acme::block_on;

/// The number of lines in a reason, and of characters in each.
const MAX_LINES: usize = 4;
const MAX_LINE_LEN: usize = 500;

/// The number of queries for a `ddns` change. A server that forwards updates has them later.
const MAX_QUERIES: usize = 4;

/// Tests that lexicon starts and has the provider, without calling the provider's API.
pub(super) fn check(provider: &str) -> io::Result<()> {
    let help = run(Command::new("lexicon").args([provider, "--help"]))?;
    if help.contains("WARNING: some required dependencies") {
        return Err(io::Error::other(format!("install dns-lexicon[{provider}] with pip")));
    }
    Ok(())
}

/// Runs a command that changes a record.
pub(super) fn change(command: &mut Command) -> io::Result<()> {
    let output = run(command.arg("--log_level=WARNING"))?;
    let (log, table) = output.rsplit_once("RESULT\n---").unwrap_or((&output, ""));
    // Some providers return the record or its ID instead of True. route53 only logs a refused
    // deletion.
    if matches!(table.lines().nth(1), None | Some("False" | "None")) || log.contains("\nbotocore.")
    {
        return Err(io::Error::other(format!("the change was not made: {}", reason(log))));
    }
    Ok(())
}

/// Queries the server of the provider `ddns`, which ignores the response to its update. A server
/// that refuses queries passes.
pub(super) fn confirm_ddns(action: Action, record: &DnsName, value: &str) -> io::Result<()> {
    let address = std::env::var("LEXICON_DDNS_DDNS_SERVER");
    let Some(address) = address.ok().and_then(|it| it.parse().ok()) else { return Ok(()) };
    for _ in 0..MAX_QUERIES {
        let query = async { Ok(Server::resolve(&address).await?.has_txt(record, value).await) };
        if !matches!(block_on(query), Ok(Ok(exists)) if exists != (action == Action::Add)) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other(format!(
        "{address} does not show the update; see its log, or use acme.dns-tsig-key if it has views"
    )))
}

fn run(command: &mut Command) -> io::Result<String> {
    match program::capture(command, Capture::Both, program::TIMEOUT, || true)? {
        (status, output) if status.success() => Ok(output),
        (status, output) => Err(io::Error::other(format!("{status}: {}", reason(&output)))),
    }
}

/// Returns the last messages, without the frames of Python's tracebacks.
fn reason(output: &str) -> String {
    let is_frame = |line: &str| line.starts_with("  ") || line.starts_with("Traceback ");
    let lines = output.lines().filter(|line| !line.is_empty() && !is_frame(line));
    let lines: Vec<_> = lines.map(|line| format!("{line:.MAX_LINE_LEN$}")).collect();
    if lines.is_empty() {
        return "lexicon gave no reason".to_owned();
    }
    lines[lines.len().saturating_sub(MAX_LINES)..].join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_done_only_if_lexicon_says_so() {
        let denied = "Traceback (most recent call last):\n  File \"route53.py\"\n\
                      botocore.exceptions.ClientError: AccessDenied\n";
        let table = |log: &str, result: &str| format!("{log}RESULT\n------\n{result}\n");
        for (output, code, expected) in [
            (table("Remote: 1\n", "True"), 0, None),
            (table("", "{'id': 7, 'disabled': False}"), 0, None),
            (table("login failed\n", "False"), 0, Some("not made: login failed")),
            (table("", "None"), 0, Some("gave no reason")),
            (String::new(), 0, Some("gave no reason")),
            (
                table(denied, "False"),
                0,
                Some("made: botocore.exceptions.ClientError: AccessDenied"),
            ),
            (table(denied, "True"), 0, Some("AccessDenied")),
            (format!("403 for url: {}", "x".repeat(2000)), 1, Some("status: 1: 403 for url")),
        ] {
            let script = format!("printf %s \"$0\"; exit {code}");
            match (change(Command::new("sh").args(["-c", &script, &output])), expected) {
                (Ok(()), None) => {}
                (Err(error), Some(expected)) if error.to_string().contains(expected) => {}
                (outcome, _) => panic!("{output}: {outcome:?}"),
            }
        }
    }
}
