//! Checks what `hsm-proxy run` opens besides the files that sites name: addresses, the access log,
//! the file with its process id. Changes nothing, and takes nothing from a proxy that runs.

use std::fs::OpenOptions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Access, OFlags, access};
use rustix::process::geteuid;

use super::surroundings;
use crate::config::Config;
use crate::generation::{SharedResources, StartError};
use crate::observe::access_log;
use crate::quic::{Port, SOCKET_BUFFER_SIZE};
use crate::signing::engine_keys::EngineKeys;
use crate::worker::listener;

/// Returns errors that keep the proxy from starting, and warnings about what may keep it.
pub(super) fn check(config: &Config, file: &Path, keys: &EngineKeys) -> (Vec<String>, Vec<String>) {
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    match SharedResources::new(Arc::new(keys.share())) {
        Ok(resources) => {
            errors.extend(resources.obstacles(config).iter().map(ToString::to_string));
        }
        Err(error) => errors.push(error.to_string()),
    }
    if let (Some(path), Err(source)) = (&config.log.access, access_log::zone(&config.log)) {
        errors.push(StartError::AccessLog { path: path.clone(), source }.to_string());
    }
    let log = config.log.access.as_deref().filter(|path| !access_log::is_stream(path));
    let pid_file = config.proxy.pid_file.as_deref();
    for (path, is_log) in
        log.map(|path| (path, true)).into_iter().chain(pid_file.map(|path| (path, false)))
    {
        let Err(source) = writable(path) else { continue };
        let (path, is_made) = (path.to_owned(), is_made_by_systemd(path));
        let error = if is_log {
            StartError::AccessLog { path, source }
        } else {
            StartError::PidFile { path, source }
        };
        if is_made {
            warnings.push(format!(
                "{error}: this is fine if systemd creates the directory (LogsDirectory=, \
                 RuntimeDirectory=)"
            ));
        } else {
            errors.push(error.to_string());
        }
    }
    addresses(config, &mut errors, &mut warnings);
    if geteuid().is_root() {
        warnings.extend(surroundings::files_for_root(config, file));
    }
    (errors, warnings)
}

/// Checks that a file could be written, or made.
fn writable(path: &Path) -> io::Result<()> {
    // Opening a pipe would block until somebody reads from it.
    let nonblock = OFlags::NONBLOCK.bits().cast_signed();
    match OpenOptions::new().append(true).custom_flags(nonblock).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
            Ok(access(parent.unwrap_or(Path::new(".")), Access::WRITE_OK | Access::EXEC_OK)?)
        }
        opened => opened.map(drop),
    }
}

/// Whether the file's directory is missing, but is one that systemd may make when it starts the
/// service (`systemd.exec(5)`).
fn is_made_by_systemd(path: &Path) -> bool {
    let places = ["/run", "/var/lib", "/var/log"].map(Path::new);
    let directory = path.parent().filter(|directory| !directory.exists());
    directory.and_then(Path::parent).is_some_and(|place| places.contains(&place))
}

fn addresses(config: &Config, errors: &mut Vec<String>, warnings: &mut Vec<String>) {
    let entrances = config.proxy.entrances().map(|(address, _)| address);
    let all: Vec<SocketAddr> = entrances.chain(config.proxy.admin_listen).collect();
    let mut in_use = Vec::new();
    for (at, &address) in all.iter().enumerate() {
        let failed = |source| StartError::Listen { address, source }.to_string();
        if let Some(before) = all[..at].iter().find(|before| overlap(**before, address)) {
            errors.push(format!("can't listen on {address}: {before} already uses this port"));
            continue;
        }
        // Tries any port, to see whether the machine has this address.
        if let Err(error) = listener::probe(SocketAddr::new(address.ip(), 0)) {
            errors.push(failed(error));
            continue;
        }
        match listener::probe(address) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                in_use.push(address.to_string());
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                warnings.push(failed(error));
            }
            Err(error) => errors.push(failed(error)),
        }
    }
    if config.proxy.http3 {
        let is_in_use = |address: &&SocketAddr| {
            Port::probe(**address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        in_use.extend(config.proxy.listen.iter().filter(is_in_use).map(|at| format!("{at} (UDP)")));
        warnings.extend(small_udp_buffer());
    }
    if !in_use.is_empty() {
        warnings.push(format!(
            "in use now: {}. That is expected if this proxy is already running; any other program \
             must release the port before the proxy starts",
            in_use.join(", ")
        ));
    }
}

fn small_udp_buffer() -> Option<String> {
    let most = std::fs::read_to_string("/proc/sys/net/core/rmem_max").ok()?;
    let most = most.trim().parse().ok().filter(|most: &usize| *most < SOCKET_BUFFER_SIZE)?;
    Some(format!(
        "proxy.http3: the kernel limits UDP socket buffers to {most} bytes, so packets are lost \
         under load; run: sysctl net.core.rmem_max={SOCKET_BUFFER_SIZE}"
    ))
}

/// Whether the kernel refuses to listen on both addresses.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() != 0
        && one.port() == other.port()
        && one.is_ipv4() == other.is_ipv4()
        && (one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified())
}

#[cfg(test)]
mod tests;
