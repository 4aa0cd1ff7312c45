//! The directory of `allow-clients`. It lists the clients of a cluster with a trust anchor of its
//! own, and the web machines of a key machine of 0.7.0 until they are imported into the store.

use std::path::{Path, PathBuf};

use hsm_certs::{Certificate, DnsName};
use keycore_files::printable;
use keycore_wire::ClientName;

use super::anchor::Anchor;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::ENGINE_CONFIGURATION;
use crate::setup::host::program::{self, RETRY_ADVICE, command, run};
use crate::setup::host::trust::{Kind, Owners};
use crate::setup::steps::certificates::pem::read_chain;
use crate::setup::steps::engines::settings::Settings;

const ADMITTED: &str = "pem";
/// It is from a saved configuration, which may be older than the machine's removal.
const RESTORED: &str = "restored";
const REMOVED: &str = "removed";

/// Returns the machines that the directory admits, except those that the store has revoked.
pub(crate) fn admitted(
    directory: &Path,
    anchor: &Anchor<'_>,
) -> Result<Vec<(ClientName, Certificate)>, CliError> {
    Owners::operators().check(directory, Kind::Directory)?;
    let mut admitted = Vec::new();
    for path in [files_in(directory, ADMITTED)?, files_in(directory, RESTORED)?].concat() {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
        let name: ClientName = stem.parse().map_err(|error| {
            let problem = format!("can't import {}: {error}", printable(&path.to_string_lossy()));
            let advice = "rename the file, and run this command again";
            CliError::setup(CliError::REFUSED, problem, advice)
        })?;
        match read_chain(&path) {
            Ok(certificate) if anchor.has_revoked(&certificate)? => {
                anchor.context.note(format_args!("{name} was removed, and stays out"));
            }
            Ok(certificate) => admitted.push((name, certificate)),
            // The engines have not admitted it either.
            Err(error @ CliError::Content { .. }) => {
                anchor.context.warn(format_args!("{name} is not admitted: {error}"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(admitted)
}

/// Keeps the engines from admitting the machines of a saved directory before its import.
pub(crate) fn suspend(directory: &Path) -> Result<(), CliError> {
    for path in files_in(directory, ADMITTED)? {
        files::rename(&path, &path.with_extension(RESTORED))?;
    }
    Ok(())
}

/// Locks a client out of this machine's engines, which restart one at a time.
pub(crate) fn remove(
    directory: &Path,
    name: &DnsName,
    settings: &Settings,
    context: &Context,
) -> Result<Output, CliError> {
    let remaining = rename_files(directory, name, context)?;
    let not_yet = |reason: String, advice: &str| {
        let problem = format!("{name} is NOT locked out yet: {reason}");
        CliError::setup(CliError::TEMPORARY, problem, advice)
    };
    if settings.has_custodians() {
        let advice = "restart and unseal the replicas one at a time, as under \"Unsealing by \
                      custodians\" in docs/cluster.md. That completes this command";
        return Err(not_yet("each engine must restart, and would be sealed".to_owned(), advice));
    }
    let mut reload = command(program::find("hsm-engine")?);
    run(reload.args(["reload", "--config", ENGINE_CONFIGURATION]), "")
        .map_err(|error| not_yet(error.to_string(), RETRY_ADVICE))?;
    let mut text = format!("{name} is locked out of this machine");
    if settings.has_cluster_table() {
        text += ". Run this command on each of the cluster's other machines too";
    }
    Ok(context.finish_with(text, None).with("proxies", remaining.into()))
}

/// Like [`remove`], while the engines can't say whether they use the directory.
pub(crate) fn remove_offline(
    directory: &Path,
    name: &DnsName,
    cause: &CliError,
    context: &Context,
) -> Result<Output, CliError> {
    // The store may admit a machine that has no file.
    let state = match rename_files(directory, name, context) {
        Ok(_) => "its file is renamed".to_owned(),
        Err(error) => format!("in {}: {error}", directory.display()),
    };
    Err(CliError::setup(
        CliError::TEMPORARY,
        format!("{name} is NOT locked out yet ({state}): {cause}"),
        "restart the engines, so that they read the directory. Then unseal them if necessary, and \
         run this command again",
    ))
}

/// Marks the files with a client's certificate as removed, and returns the names of the others.
fn rename_files(
    directory: &Path,
    name: &DnsName,
    context: &Context,
) -> Result<Vec<String>, CliError> {
    Owners::operators().check(directory, Kind::Directory)?;
    let [file, removed] = [ADMITTED, REMOVED].map(|it| directory.join(format!("{name}.{it}")));
    if files::exists(&file) {
        files::rename(&file, &removed)?;
    }
    if !files::exists(&removed) {
        let problem = format!("there is no client {name}");
        let advice = format!("see the files in {}", directory.display());
        return Err(CliError::setup(CliError::REFUSED, problem, advice));
    }
    // The engines compare certificates, so a copy under another name would still admit it.
    let certificate = read_chain(&removed);
    let mut remaining = Vec::new();
    for other in files_in(directory, ADMITTED)? {
        if let (Ok(copy), Ok(own)) = (read_chain(&other), &certificate)
            && copy.der() == own.der()
        {
            files::rename(&other, &other.with_extension(REMOVED))?;
            context.warn(format_args!("{} had the same certificate", other.display()));
        } else {
            remaining.push(other.file_stem().unwrap_or_default().to_string_lossy().into_owned());
        }
    }
    Ok(remaining)
}

fn files_in(directory: &Path, extension: &str) -> Result<Vec<PathBuf>, CliError> {
    let unreadable = |source| CliError::Read { path: directory.to_owned(), source };
    let mut paths = Vec::new();
    for entry in directory.read_dir().map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if path.extension().is_some_and(|it| it == extension) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}
