//! Checks the other resources that `hsm-proxy run` opens: listen addresses, the access log and the
//! PID file. Modifies nothing and does not disturb a running proxy.

use std::fs::OpenOptions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Access, OFlags, access};
use rustix::process::geteuid;

use super::environment;
use crate::access::PasswordFiles;
use crate::config::Config;
use crate::generation::{SharedResources, StartError};
use crate::observe::access_log;
use crate::quic::{Port, SOCKET_BUFFER_SIZE};
use crate::signing::engine_keys::EngineKeys;
use crate::worker::listener;

/// Returns the errors that prevent the proxy from starting, and warnings about those that might.
pub(super) fn check(config: &Config, file: &Path, keys: &EngineKeys) -> (Vec<String>, Vec<String>) {
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    match SharedResources::new(Arc::new(keys.share())) {
        Ok(resources) => {
            errors.extend(resources.start_errors(config).iter().map(ToString::to_string));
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
        let is_created_later = is_created_by_systemd(path);
        let path = path.to_owned();
        let error = if is_log {
            StartError::AccessLog { path, source }
        } else {
            StartError::PidFile { path, source }
        };
        if is_created_later {
            warnings.push(format!(
                "{error}: this is fine if systemd creates the directory (LogsDirectory=, \
                 RuntimeDirectory=)"
            ));
        } else {
            errors.push(error.to_string());
        }
    }
    warnings.extend(password_warnings(config));
    addresses(config, &mut errors, &mut warnings);
    if geteuid().is_root() {
        warnings.extend(environment::root_only_files(config, file));
    }
    (errors, warnings)
}

fn password_warnings(config: &Config) -> Vec<String> {
    let files = PasswordFiles::default();
    let loader = files.loader();
    for path in config.password_files() {
        // An unreadable file is among the start errors.
        let _ = loader.load(path);
    }
    loader.warnings()
}

/// Checks that a file is writable or could be created.
fn writable(path: &Path) -> io::Result<()> {
    // Without `O_NONBLOCK`, opening a FIFO blocks until it has a reader.
    let nonblock = OFlags::NONBLOCK.bits().cast_signed();
    match OpenOptions::new().append(true).custom_flags(nonblock).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
            Ok(access(parent.unwrap_or(Path::new(".")), Access::WRITE_OK | Access::EXEC_OK)?)
        }
        opened => opened.map(drop),
    }
}

/// Whether the file's directory is missing but may be created by systemd when it starts the service
/// (`systemd.exec(5)`).
fn is_created_by_systemd(path: &Path) -> bool {
    let roots = ["/run", "/var/lib", "/var/log"].map(Path::new);
    let directory = path.parent().filter(|directory| !directory.exists());
    directory.and_then(Path::parent).is_some_and(|root| roots.contains(&root))
}

fn addresses(config: &Config, errors: &mut Vec<String>, warnings: &mut Vec<String>) {
    let listeners = config.proxy.listeners().map(|(address, _)| address);
    let all: Vec<SocketAddr> = listeners.chain(config.proxy.admin_listen).collect();
    let mut in_use = Vec::new();
    for (index, &address) in all.iter().enumerate() {
        let failed = |source| StartError::Listen { address, source }.to_string();
        if let Some(earlier) = all[..index].iter().find(|earlier| overlap(**earlier, address)) {
            errors.push(format!("can't listen on {address}: {earlier} already uses this port"));
            continue;
        }
        // Bind to port 0 first, to check that the IP address is local.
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
        in_use.extend(
            config.proxy.listen.iter().filter(is_in_use).map(|address| format!("{address} (UDP)")),
        );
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
    let max = std::fs::read_to_string("/proc/sys/net/core/rmem_max").ok()?;
    let max = max.trim().parse().ok().filter(|max: &usize| *max < SOCKET_BUFFER_SIZE)?;
    Some(format!(
        "proxy.http3: the kernel limits UDP socket buffers to {max} bytes, so packets are lost \
         under load; run: sysctl net.core.rmem_max={SOCKET_BUFFER_SIZE}"
    ))
}

/// Whether the two addresses conflict, so that only one of them can be bound.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() != 0
        && one.port() == other.port()
        && one.is_ipv4() == other.is_ipv4()
        && (one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified())
}

#[cfg(test)]
mod tests;
