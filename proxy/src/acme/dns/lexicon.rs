//! Runs lexicon and reads its result. It exits with 0 after many refusals.

use std::io;
use std::process::Command;

use aws_lc_rs::hmac;
use data_encoding::BASE64;
use hsm_certs::DnsName;
use simple_dns::TYPE;
use zeroize::Zeroizing;

use super::program::{self, Capture};
use super::query::{Server, question};
use super::tsig::UnsignedMessage;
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
    let token = Zeroizing::new(std::env::var("LEXICON_DDNS_AUTH_TOKEN").unwrap_or_default());
    for _ in 0..MAX_QUERIES {
        let query = async {
            let server = Server::resolve(&address).await?;
            Ok(lacks_change(&server, &token, action, record, value).await)
        };
        if !matches!(block_on(query), Ok(true)) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other(format!("{address} does not show the update; see its log")))
}

async fn lacks_change(
    server: &Server,
    token: &str,
    action: Action,
    record: &DnsName,
    value: &str,
) -> bool {
    let should_exist = action == Action::Add;
    if !server.has_txt(record, value).await.is_ok_and(|exists| exists != should_exist) {
        return false;
    }
    // The key may select another view. Some servers allow it no queries, so this one comes second.
    let Some(query) = signed_query(record, token) else { return false };
    let Ok(response) = server.exchange(&query).await else { return true };
    // The response codes NOERROR and NXDOMAIN.
    let is_answer = matches!(response[3] & 0x0f, 0 | 3);
    !is_answer || memchr::memmem::find(&response, value.as_bytes()).is_some() != should_exist
}

/// Signs a TXT query with lexicon's `ALGORITHM:NAME:SECRET`, if the algorithm is supported.
fn signed_query(record: &DnsName, token: &str) -> Option<Vec<u8>> {
    let (names, secret) = token.rsplit_once(':')?;
    let names = names.to_ascii_lowercase();
    let (algorithm, key_name) = names.split_once(':')?;
    let hash = match algorithm {
        "hmac-sha1" => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        "hmac-sha224" => hmac::HMAC_SHA224,
        "hmac-sha256" => hmac::HMAC_SHA256,
        "hmac-sha384" => hmac::HMAC_SHA384,
        "hmac-sha512" => hmac::HMAC_SHA512,
        _ => return None,
    };
    let key = hmac::Key::new(hash, &Zeroizing::new(BASE64.decode(secret.as_bytes()).ok()?));
    let query = question(record, TYPE::TXT).build_bytes_vec().ok()?;
    let query = UnsignedMessage::new(query, key_name.trim_end_matches('.'), algorithm);
    let mac = hmac::sign(&key, &query.covered());
    Some(query.with_mac(mac.as_ref()))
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
    use crate::acme::dns::query::HEADER_LEN;

    #[tokio::test]
    async fn a_change_may_be_visible_only_in_the_view_of_its_key() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap().to_string().parse().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((len, client)) = socket.recv_from(&mut buffer).await {
                buffer[2] |= 0x80;
                let text = if buffer[HEADER_LEN - 1] == 1 { "accepted" } else { "" };
                socket.send_to(&[&buffer[..len], text.as_bytes()].concat(), client).await.unwrap();
            }
        });
        let server = Server::resolve(&address).await.unwrap();
        let record = "a.example".parse().unwrap();
        for (value, expected) in [("accepted", false), ("refused", true)] {
            let lacks = lacks_change(&server, "hmac-sha256:k.:AAAA", Action::Add, &record, value);
            assert_eq!(lacks.await, expected);
        }
    }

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
