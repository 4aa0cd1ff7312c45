//! Changes a record by running the operator's program, which calls the DNS provider's API.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_certs::DnsName;
use percent_encoding::percent_decode_str;
use regex::{NoExpand, Regex};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};

use super::Action;
use crate::acme::error::AcmeError;

pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of bytes from the end of the program's stderr to include in the error message.
const STDERR_TAIL_LEN: usize = 200;

/// Number of bytes from the end of the program's output that are kept.
const MAX_OUTPUT_LEN: usize = 32 * 1024;

/// Shorter values in the environment are not treated as credentials, nor are these variables.
const MIN_SECRET_LEN: usize = 6;
const PUBLIC_VARIABLES: [&str; 5] = ["ARGUMENTS", "HOME", "PATH", "PWD", "SHELL"];

/// A character as JSON, Python or HTML escapes it by its number or name.
const ESCAPE: &str = r"(?:\\+[ux][0-9a-fA-F]{2,4})+|&#?[0-9a-zA-Z]+;";

/// The value of an `Authorization` header, which may be derived from the credentials.
const AUTHORIZATION: &str = "(?:Basic|Bearer) [0-9a-zA-Z+/=._~-]{16,}";

/// The output streams to collect.
#[derive(Clone, Copy)]
pub(super) enum Capture {
    Stderr,
    Both,
}

/// Returns a guard, and a function that returns true until the guard is dropped.
pub(super) fn cancel_on_drop() -> (Arc<()>, impl Fn() -> bool + Send) {
    let guard = Arc::new(());
    let weak = Arc::downgrade(&guard);
    (guard, move || weak.strong_count() > 0)
}

/// Runs the program with the arguments of lego's `exec` provider. Blocks. The program is killed
/// once `is_active` returns false, so that it does not delay the proxy's shutdown.
pub(super) fn run(
    path: &Path,
    action: Action,
    name: &DnsName,
    value: &str,
    is_active: impl Fn() -> bool,
) -> Result<(), AcmeError> {
    let verb = action.verb();
    let mut command = Command::new(path);
    command.args([verb, &format!("{name}."), value]).env_remove("NOTIFY_SOCKET");
    run_to_completion(command, TIMEOUT, is_active)
        .map_err(|error| AcmeError::Dns(format!("dns-program {verb}: {error}")))
}

fn run_to_completion(
    mut command: Command,
    timeout: Duration,
    is_active: impl Fn() -> bool,
) -> io::Result<()> {
    let (status, stderr) = capture(&mut command, Capture::Stderr, timeout, is_active)?;
    if status.success() {
        return Ok(());
    }
    let start = stderr.ceil_char_boundary(stderr.len().saturating_sub(STDERR_TAIL_LEN));
    Err(io::Error::other(format!("{status}: {}", stderr[start..].trim())))
}

/// Runs a program, and returns the end of its output, without the environment's credentials.
pub(super) fn capture(
    command: &mut Command,
    streams: Capture,
    timeout: Duration,
    is_active: impl Fn() -> bool,
) -> io::Result<(ExitStatus, String)> {
    let started = Instant::now();
    // Not a pipe, because a background process that the program starts would keep it open.
    let output = File::from(memfd_create("dns-program", MemfdFlags::CLOEXEC)?);
    let stdout = match streams {
        Capture::Stderr => Stdio::null(),
        Capture::Both => output.try_clone()?.into(),
    };
    command.stdin(Stdio::null()).stdout(stdout).stderr(output.try_clone()?);
    let mut child = command.process_group(0).spawn()?;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        let is_cancelled = !is_active();
        if is_cancelled || started.elapsed() >= timeout {
            kill_process_group(Pid::from_child(&child), Signal::KILL)?;
            child.wait()?;
            return Err(io::Error::other(if is_cancelled {
                "it was killed because the order was cancelled".to_owned()
            } else {
                format!("it was killed after the timeout of {timeout:?}")
            }));
        }
        discard_all_but_tail(&output);
        std::thread::sleep(POLL_INTERVAL);
    };
    let mut tail = vec![0; MAX_OUTPUT_LEN];
    let start = output.metadata()?.len().saturating_sub(MAX_OUTPUT_LEN as u64);
    let length = output.read_at(&mut tail, start)?;
    let text = String::from_utf8_lossy(&tail[..length]);
    // A truncated first word may be the end of a credential.
    let text = text.trim_start_matches(|it: char| start > 0 && !it.is_whitespace());
    Ok((status, redact(text, std::env::vars_os())))
}

/// Replaces the values of `variables` with their names, also where they are escaped.
fn redact(text: &str, variables: impl Iterator<Item = (OsString, OsString)>) -> String {
    let mut secrets = Vec::new();
    for (name, value) in variables.filter(|it| !PUBLIC_VARIABLES.iter().any(|name| it.0 == *name)) {
        let value = value.to_string_lossy();
        // A value may have several parts, such as ID:SECRET.
        let parts =
            value.split([':', ',', '\n']).chain(value.split(' ')).chain([&*value]).map(str::trim);
        let forms = parts.flat_map(|part| [part.to_owned(), part.replace(' ', "+")]);
        secrets.extend(forms.map(|form| (form, format!("${}", name.display()))));
    }
    secrets.retain(|(secret, _)| secret.len() >= MIN_SECRET_LEN);
    secrets.sort_by_key(|(secret, _)| Reverse(secret.len()));
    let replace = |text: &str| {
        secrets
            .iter()
            .fold(text.to_owned(), |text, (secret, name)| replace_secret(&text, secret, name))
    };
    let text = replace(&percent_decode_str(&replace(text)).decode_utf8_lossy());
    replace_pattern(&text, AUTHORIZATION, "(credentials)")
}

fn replace_secret(text: &str, secret: &str, name: &str) -> String {
    let text = text.replace(secret, name);
    // Escaping leaves letters and digits unchanged, so few values need a pattern.
    if !secret.split(|it: char| !it.is_ascii_alphanumeric()).all(|part| text.contains(part)) {
        return text;
    }
    let pattern = secret.chars().map(|it| {
        let literal = regex::escape(&it.to_string());
        if it.is_ascii_alphanumeric() { literal } else { format!(r"(?:{ESCAPE}|\\*{literal})") }
    });
    replace_pattern(&text, &pattern.collect::<String>(), name)
}

/// Replaces each match, or the whole text if the pattern is too large.
fn replace_pattern(text: &str, pattern: &str, name: &str) -> String {
    Regex::new(pattern)
        .map_or_else(|_| name.to_owned(), |it| it.replace_all(text, NoExpand(name)).into_owned())
}

/// Frees the memory of output that is never read, since a program may write without end.
fn discard_all_but_tail(output: &File) {
    let length = output.metadata().map_or(0, |metadata| metadata.len());
    if let Some(unread @ 1..) = length.checked_sub(MAX_OUTPUT_LEN as u64) {
        // A failure only costs memory.
        let _ =
            fallocate(output, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, unread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_from_the_environment_are_redacted() {
        let variables = [
            ("ID", "abcdef"),
            ("TOKEN", "abcdef123456"),
            ("PASSWORD", "a b/%41+é"),
            ("TSIG", "hmac:name:c2VjcmV0=="),
            ("RETRIES", "3"),
            ("ARGUMENTS", "example.org"),
        ];
        let text = "403 example.org abcdef123456 a b/%41+é ?p=a+b%2F%2541%2B%C3%A9 'c2VjcmV0=='";
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
        assert_eq!(
            redact(text, variables),
            "403 example.org $TOKEN $PASSWORD ?p=$PASSWORD '$TSIG'"
        );
    }

    #[test]
    fn escaped_credentials_are_redacted() {
        let variables = [("TOKEN", r#"ab"\éc&d/e"#), ("HEADER", "Token 123456")];
        for (text, expected) in [
            (r#"{"key": "ab\"\\\u00e9c\u0026d\/e"}"#, r#"{"key": "$TOKEN"}"#),
            (r#"b'ab"\\\xc3\xa9c&d/e'"#, "b'$TOKEN'"),
            (r"<p>ab&quot;\&#233;c&amp;d&#x2F;e</p>", "<p>$TOKEN</p>"),
            ("123456 has expired", "$HEADER has expired"),
            ("> Authorization: Basic dXNlcjoxMjM0NTY=", "> Authorization: (credentials)"),
            ("Basic authentication is disabled", "Basic authentication is disabled"),
        ] {
            let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
            assert_eq!(redact(text, variables), expected);
        }
    }

    #[test]
    fn the_output_of_a_running_program_does_not_accumulate() {
        // The program exits once its stderr occupies little memory.
        let script = "head -c 4000000 /dev/zero >&2; \
                      until [ $(stat -L -c %b /proc/$$/fd/2) -lt 1000 ]; do sleep 0.05; done";
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        run_to_completion(command, Duration::from_secs(30), || true).unwrap();
    }

    #[test]
    fn a_program_that_fails_is_quoted_and_one_that_hangs_is_killed() {
        let outcome = |script: &str, timeout: Duration, is_active: bool| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            run_to_completion(command, timeout, || is_active).map_err(|error| error.to_string())
        };
        assert_eq!(outcome("seq 100000; seq 100000 >&2", TIMEOUT, true), Ok(()));
        let error = outcome("seq 1000 >&2; echo no token >&2; exit 3", TIMEOUT, true).unwrap_err();
        assert!(error.starts_with("exit status: 3") && error.ends_with("no token"), "{error}");
        assert!(error.len() < 250, "{error}");
        assert_eq!(
            outcome("sleep 1000", Duration::from_millis(50), true).unwrap_err(),
            "it was killed after the timeout of 50ms"
        );
        assert_eq!(
            outcome("sleep 1000", TIMEOUT, false).unwrap_err(),
            "it was killed because the order was cancelled"
        );
    }
}
