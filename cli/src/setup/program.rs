//! Finds and runs other programs.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use keycore_files::shell_path;

use super::files;
use super::trust::Kind;
use crate::error::CliError;

/// A fixed `$PATH`, because after `su` without a dash, root's lacks the directory of `useradd`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Directories that the units hide from the services (`ProtectHome=`, `PrivateTmp=`).
const HIDDEN: [&str; 4] = ["/home", "/root", "/tmp", "/var/tmp"];

/// Returns whether systemd manages this machine, like `sd_booted(3)`.
pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns whether systemd supports credentials, which were added in version 247.
pub(super) fn has_credentials() -> bool {
    let is_old = |message: String| {
        let version = message.split_whitespace().nth(1).and_then(|word| word.parse::<u32>().ok());
        version.is_some_and(|version| version < 247)
    };
    has_systemd() && !query("systemctl", &["--version"]).is_some_and(is_old)
}

/// Finds a service's executable next to this one or in `$PATH`.
pub(super) fn find(name: &str) -> Result<PathBuf, CliError> {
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
            "install it: see docs/install.md",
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
pub(super) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", SYSTEM_PATH).current_dir("/").stdin(Stdio::null());
    command
}

/// Runs a command to completion, and returns its standard output.
pub(super) fn run(command: &mut Command, advice: &str) -> Result<String, CliError> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    let failed = |problem| CliError::setup(CliError::REFUSED, problem, advice);
    let output = command.output().map_err(|error| failed(format!("can't run {line}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = [output.stdout, output.stderr].concat();
    Err(failed(format!("{line} failed:\n{}", String::from_utf8_lossy(&message).trim_end())))
}

/// Runs a read-only command, and returns its standard output if it succeeds.
pub(super) fn query(program: &str, arguments: &[&str]) -> Option<String> {
    run(command(program).args(arguments), "").ok().map(|message| message.trim().to_owned())
}
