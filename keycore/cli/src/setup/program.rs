//! Finds and runs other programs.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::files;
use super::trust::Kind;
use crate::failure::Failure;
use crate::output::shell_path;

/// After `su` without a dash, root's own `$PATH` lacks the directory of `useradd`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Directories that the units hide from the services (`ProtectHome=`, `PrivateTmp=`).
const HIDDEN: [&str; 4] = ["/home", "/root", "/tmp", "/var/tmp"];

/// Whether systemd manages this machine, as `sd_booted(3)` tells it.
pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether systemd can hand secrets to services, which it does from version 247 on.
pub(super) fn has_credentials() -> bool {
    let is_old = |said: String| {
        let version = said.split_whitespace().nth(1).and_then(|word| word.parse::<u32>().ok());
        version.is_some_and(|version| version < 247)
    };
    has_systemd() && !query("systemctl", &["--version"]).is_some_and(is_old)
}

/// Finds the program of a service, beside this one or in `$PATH`.
pub(super) fn find(name: &str) -> Result<PathBuf, Failure> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(name));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(std::env::split_paths(SYSTEM_PATH));
    let candidates = beside.into_iter().chain(directories.map(|directory| directory.join(name)));
    let found: Vec<_> = candidates.filter(|path| path.is_absolute() && path.is_file()).collect();
    match (found.iter().find(|path| services_can_run(path)), found.first()) {
        // Root runs its `check` command.
        (Some(path), _) => files::trusted(path, Kind::File).map(Path::to_owned),
        (None, Some(path)) => Err(Failure::setup(
            Failure::PERMISSION,
            format!("a service can't run {}", path.display()),
            format!("put it where all users can: install -t /usr/local/bin {}", shell_path(path)),
        )),
        (None, None) => Err(Failure::setup(
            Failure::READ,
            format!("{name} is neither beside hsm nor in $PATH"),
            "install it: see docs/install.md",
        )),
    }
}

fn services_can_run(program: &Path) -> bool {
    let Ok(program) = program.canonicalize() else { return false };
    let is_open = |path: &Path| path.metadata().is_ok_and(|found| found.mode() & 0o001 != 0);
    let is_hidden = has_systemd() && HIDDEN.iter().any(|hidden| program.starts_with(hidden));
    program.ancestors().all(is_open) && !is_hidden
}

/// A command without root's environment, which no service should inherit.
pub(super) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", SYSTEM_PATH).current_dir("/").stdin(Stdio::null());
    command
}

/// Runs a command to its end, and returns its standard output.
pub(super) fn run(command: &mut Command, advice: &str) -> Result<String, Failure> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    let failed = |problem| Failure::setup(Failure::REFUSED, problem, advice);
    let output = command.output().map_err(|error| failed(format!("can't run {line}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = [output.stdout, output.stderr].concat();
    Err(failed(format!("{line} failed:\n{}", String::from_utf8_lossy(&said).trim_end())))
}

/// The standard output of a command that only asks; `None` if it fails.
pub(super) fn query(program: &str, arguments: &[&str]) -> Option<String> {
    run(command(program).args(arguments), "").ok().map(|said| said.trim().to_owned())
}
