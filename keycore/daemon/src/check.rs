//! `hsm-engine check`: tests whether an engine would start with a configuration. Runs the startup
//! checks and changes nothing.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use keycore_engine::UnsealSecret;
use keycore_store::{SqliteStore, Store};
use rustix::fs::Access;

use crate::config::{Config, Unseal};
use crate::exit::StartError;
use crate::{backups, directory, peer, replica, sandbox, unseal};

/// Checks a configuration. If an engine would start with it, returns notes for the operator.
///
/// # Errors
///
/// [`StartError::CheckFailed`] with every problem that would prevent the start.
pub(crate) fn check(config: &Config) -> Result<Vec<String>, StartError> {
    // The unseal secret is read below, so this process is locked down first. Protections that can't
    // be applied are ignored here, because each replica logs them.
    let _gaps = keycore_secmem::lockdown::lock_down_process();
    let mut problems = Vec::new();
    let mut notes = notes(config);
    notes.extend(backups::check(config));
    for directory in directory::all(config) {
        match directory.check() {
            Ok(true) => {}
            Ok(false) => notes.push(missing_directory_note(directory.path())),
            Err(problem) => problems.push(problem),
        }
    }
    let secret = if config.unseal == Unseal::Secret && !unseal::has_source(config) {
        notes.push(
            "the unseal secret was not checked: without unseal-file, only the engine gets it from \
             the service manager"
                .to_owned(),
        );
        None
    } else {
        unseal::read(config).unwrap_or_else(|problem| {
            problems.push(problem);
            None
        })
    };
    problems.extend(check_store(config, secret.as_ref()).err());
    for &address in &config.listen_tcp {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                notes.push(format!(
                    "{address} is in use, which is expected if the engine is running"
                ));
            }
            Err(source) => problems.push(StartError::Listen { address, source }),
            Ok(_listener) => {}
        }
    }
    problems.extend(sandbox::check(config).err().map(StartError::from));
    if problems.is_empty() { Ok(notes) } else { Err(StartError::CheckFailed(problems)) }
}

/// Checks that the store is usable and that the secret unseals the cluster in it.
fn check_store(config: &Config, secret: Option<&UnsealSecret>) -> Result<(), StartError> {
    let path = &config.store_path();
    SqliteStore::check_path(path)?;
    if !path.exists() {
        return Ok(());
    }
    let mut store = replica::open_local_store(config)?;
    if let Some(secret) = secret {
        let is_copy = store.is_shared()?;
        keycore_engine::try_secret(&mut store, secret)
            .map_err(|error| StartError::from_open_error(error, secret.hint()))
            .map_err(|error| if is_copy { error.for_shared_copy() } else { error })?;
    }
    Ok(())
}

/// Returns the note for a directory that does not exist yet.
fn missing_directory_note(path: &Path) -> String {
    let parent = path.ancestors().skip(1).find(|parent| parent.exists());
    let can_create =
        parent.is_none_or(|parent| rustix::fs::access(parent, Access::WRITE_OK).is_ok());
    let path = path.display();
    if can_create {
        format!("{path} does not exist; it is created at startup")
    } else {
        format!(
            "{path} does not exist, and the engine's user can't create it: the service manager \
             must (StateDirectory=, RuntimeDirectory=)"
        )
    }
}

/// Returns notes on inconsistent settings, such as users whom the configuration allows but the file
/// permissions exclude. The supervisor also logs them at startup.
pub(crate) fn notes(config: &Config) -> Vec<String> {
    let mut notes: Vec<_> =
        directory::all(config).filter_map(|directory| directory.restrictive_mode_note()).collect();
    let engine_uid = rustix::process::geteuid().as_raw();
    notes.extend(config.cluster.as_ref().and_then(|_| {
        let is_advertised =
            (0..config.replicas).all(|index| config.advertised_address(index).is_some());
        let listens = !config.listen_tcp.is_empty();
        match (is_advertised, listens) {
            (true, true) => None,
            (true, false) => Some(
                "[cluster] advertise lists addresses at which no engine listens: set listen-tcp"
                    .to_owned(),
            ),
            (false, true) => Some(
                "clients can't discover these engines through other machines: listen-tcp has \
                 no specific address, so set [cluster] advertise"
                    .to_owned(),
            ),
            (false, false) => None,
        }
    }));
    notes.extend(peer::overflow_uid().and_then(|uid| {
        let explanation = "in this container, that uid stands for every unmapped user";
        if uid == engine_uid {
            Some(format!(
                "the engine runs as user {uid}: {explanation}, and only file permissions keep \
                 them out; run it as another user"
            ))
        } else if config.allow_uids.contains(&uid) {
            Some(format!(
                "allow-uids lists {uid}, but that user still may not connect: {explanation}; run \
                 the client as another user"
            ))
        } else {
            None
        }
    }));
    notes
}

/// If this process runs as root, runs the command again as the owner of `state-dir` and returns its
/// exit status. Returns `None` if this process has to run the command itself.
///
/// Root bypasses file permissions, so a check as root proves nothing about the engine, and the
/// engine could not open files that root created.
pub(crate) fn rerun_as_owner(config: &Path) -> Option<ExitCode> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    // An invalid file is reported by the check itself.
    let state =
        fs::metadata(Config::load(config).ok()?.state_dir).ok().filter(|state| state.uid() != 0)?;
    let mut check = Command::new("/proc/self/exe");
    check.arg0("hsm-engine").args(std::env::args_os().skip(1)).uid(state.uid()).gid(state.gid());
    // If root lacks the capability to switch users, it runs the check itself.
    let status = check.status().ok()?;
    Some(
        status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .map_or(ExitCode::FAILURE, ExitCode::from),
    )
}
