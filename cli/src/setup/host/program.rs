//! Finds and runs other programs.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use keycore_files::shell_path;

use super::files;
use super::trust::Kind;
use crate::account::SYSTEM_PATH;
use crate::error::CliError;

/// The advice after a program has failed with a message of its own.
pub(crate) const RETRY_ADVICE: &str = "fix that, and run this command again";

/// Directories that the units hide from the services (`ProtectHome=`, `PrivateTmp=`).
const HIDDEN: [&str; 4] = ["/home", "/root", "/tmp", "/var/tmp"];

/// Returns whether systemd manages this machine, like `sd_booted(3)`.
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns whether systemd supports credentials, which were added in version 247.
pub(crate) fn has_credentials() -> bool {
    has_systemd() && systemd_version().is_none_or(|version| version >= 247)
}

/// Returns the version of systemd, if it manages this machine.
pub(crate) fn systemd_version() -> Option<u32> {
    let message = has_systemd().then(|| query("systemctl", &["--version"]))??;
    message.split_whitespace().nth(1)?.parse().ok()
}

/// Finds a service's executable next to this one or in `$PATH`.
pub(crate) fn find(name: &str) -> Result<PathBuf, CliError> {
    let sibling = std::env::current_exe().ok().map(|hsm| hsm.with_file_name(name));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(std::env::split_paths(SYSTEM_PATH));
    let candidates = sibling.into_iter().chain(directories.map(|directory| directory.join(name)));
    let executables: Vec<_> =
        candidates.filter(|path| path.is_absolute() && path.is_file()).collect();
    match (executables.iter().find(|path| services_can_run(path)), executables.first()) {
        // The executable must be trusted, because root runs its `check` command.
        (Some(path), _) => files::trusted(path, Kind::File).map(Path::to_owned),
        (None, Some(path)) => Err(CliError::setup(
            CliError::PERMISSION,
            format!("a service can't run {}", path.display()),
            format!(
                "install it where all users can run it: install -t /usr/local/bin {}",
                shell_path(path)
            ),
        )),
        (None, None) => Err(CliError::setup(
            CliError::READ,
            format!("{name} was not found next to hsm or in $PATH"),
            format!(
                "install it (docs/install.md). In a clone of this version: cargo build --release \
                 --locked --bin {name} && sudo install -t /usr/local/bin target/release/{name}"
            ),
        )),
    }
}

fn services_can_run(program: &Path) -> bool {
    let Ok(program) = program.canonicalize() else { return false };
    let is_world_executable =
        |path: &Path| path.metadata().is_ok_and(|metadata| metadata.mode() & 0o001 != 0);
    let is_hidden = has_systemd() && HIDDEN.iter().any(|hidden| program.starts_with(hidden));
    program.ancestors().all(is_world_executable) && !is_hidden
}

/// Returns a command with a clean environment, so that no service inherits root's.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", SYSTEM_PATH).current_dir("/").stdin(Stdio::null());
    command
}

/// Runs a command to completion, and returns its standard output.
pub(crate) fn run(command: &mut Command, advice: &str) -> Result<String, CliError> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    let failed = |problem| CliError::setup(CliError::REFUSED, problem, advice);
    let output = command.output().map_err(|error| failed(format!("can't run {line}: {error}")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if output.status.success() {
        return Ok(text.into_owned());
    }
    let message = [output.stdout, output.stderr].concat();
    Err(failed(format!("{line} failed:\n{}", String::from_utf8_lossy(&message).trim_end())))
}

/// Runs a command with `input` on standard input, which must fit into a pipe's buffer.
pub(crate) fn output_with_input(command: &mut Command, input: &[u8]) -> Result<Output, CliError> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = command.spawn().and_then(|mut child| {
        // If the program exits without reading, its own message explains why.
        let _ = child.stdin.take().map(|mut pipe| pipe.write_all(input));
        child.wait_with_output()
    });
    output.map_err(|error| {
        let problem = format!("can't run {}: {error}", command.get_program().display());
        CliError::setup(CliError::READ, problem, "install it, and run this command again")
    })
}

/// Runs a read-only command, and returns its standard output if it succeeds.
pub(crate) fn query(program: &str, arguments: &[&str]) -> Option<String> {
    run(command(program).args(arguments), "").ok().map(|message| message.trim().to_owned())
}
