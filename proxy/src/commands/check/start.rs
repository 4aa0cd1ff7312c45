//! Checks the other resources that `hsm-proxy run` opens: listen addresses, the access log and the
//! PID file. Modifies nothing and does not disturb a running proxy.

use std::fs::OpenOptions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use keycore_files::Resources;
use keycore_service::proxy_output::ADDRESS_IN_USE;
use rustix::fs::{Access, OFlags, access};
use rustix::process::geteuid;

use super::ports::{self, Holder, Transport};
use super::{CONFIGURATION, Rule, Section, environment};
use crate::access::PasswordFiles;
use crate::config::Config;
use crate::file_io;
use crate::file_loader::FileLoader;
use crate::finding::Kind;
use crate::generation::{SharedResources, StartError, StartErrors};
use crate::observe::access_log;
use crate::quic::{Port, SOCKET_BUFFER_SIZE};
use crate::signing::engine_keys::EngineKeys;
use crate::worker::listener;

/// When the proxy would bind its addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// After a running proxy has exited.
    Start,
    /// While it still has its sockets. Only for the proxy's own user.
    Reload,
}

/// Loads the configuration's files as the proxy would, and returns the errors.
pub(super) fn load_errors(config: &Config, keys: &EngineKeys) -> StartErrors {
    match SharedResources::new(Arc::new(keys.share())) {
        Ok(resources) => resources.start_errors(config),
        Err(error) => StartErrors { fatal: vec![error], ..StartErrors::default() },
    }
}

/// Returns the other errors that prevent the proxy from starting, and warnings.
pub(super) fn check(config: &Config, file: &Path) -> Section {
    let mut report = Section::new(CONFIGURATION);
    let logs = config.access_logs();
    if let (Some(&path), Err(source)) = (logs.first(), access_log::zone(&config.log)) {
        report.fail(Rule::CantStart, StartError::AccessLog { path: path.to_owned(), source });
    }
    let logs = logs.into_iter().filter(|path| !access_log::is_stream(path));
    let pid_file = config.proxy.pid_file.as_deref();
    for (path, is_log) in logs.map(|path| (path, true)).chain(pid_file.map(|path| (path, false))) {
        let Err(source) = file_io::call(path, writable) else { continue };
        let is_created_later =
            source.kind() == io::ErrorKind::NotFound && is_created_by_systemd(path);
        let path = path.to_owned();
        let error = if is_log {
            StartError::AccessLog { path, source }
        } else {
            StartError::PidFile { path, source }
        };
        if is_created_later {
            report.warn(
                Rule::Advice,
                format!(
                    "{error}: this is fine if systemd creates the directory (LogsDirectory=, \
                 RuntimeDirectory=)"
                ),
            );
        } else if is_log {
            report.warn(Kind::UnusableFile, error.to_string());
        } else {
            report.fail(Rule::CantStart, error);
        }
    }
    let resources = Resources::current();
    for shortage in config.shortages(resources) {
        report.fail(Rule::CantStart, shortage);
    }
    if config.limits.connections > resources.descriptors {
        report.warn(
            Rule::Advice,
            format!(
                "limits.connections = {} can't be reached with the {} file descriptors that are \
             allowed here: lower it, or raise RLIMIT_NOFILE (systemd: LimitNOFILE)",
                config.limits.connections, resources.descriptors
            ),
        );
    }
    for warning in password_warnings(config) {
        report.warn(Rule::Advice, warning);
    }
    addresses(config, Occasion::Start, &mut report);
    if geteuid().is_root()
        && let Some(warning) = environment::root_only_files(config, file)
    {
        report.warn(Rule::Advice, warning);
    }
    report
}

fn password_warnings(config: &Config) -> Vec<String> {
    let files = PasswordFiles::default();
    let loader = files.loader();
    let files = FileLoader::default();
    for path in config.password_files() {
        // An unreadable file is among the start errors.
        let _ = loader.load(path, &files);
    }
    loader.warnings().into_iter().chain(crate::access::address_warnings(config, &files)).collect()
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

pub(super) fn addresses(config: &Config, occasion: Occasion, report: &mut Section) {
    let listeners = config.listeners().map(|(address, _)| address);
    let all: Vec<SocketAddr> = listeners.chain(config.proxy.admin_listen).collect();
    let mut failures = Vec::new();
    for (index, &address) in all.iter().enumerate() {
        if let Some(earlier) = all[..index].iter().find(|earlier| overlap(**earlier, address)) {
            report.fail(
                Rule::CantStart,
                format!("can't listen on {address}: {earlier} already uses this port"),
            );
            continue;
        }
        // Bind to port 0 first, to check that the IP address is local.
        if let Err(source) = listener::probe(SocketAddr::new(address.ip(), 0)) {
            report.fail(Rule::CantStart, StartError::Listen { address, source });
            continue;
        }
        failures
            .extend(listener::probe(address).err().map(|error| (Transport::Tcp, address, error)));
    }
    if config.proxy.http3 {
        for &address in &config.proxy.listen {
            // Any other error is the same as for TCP.
            let in_use =
                Port::probe(address).err().filter(|error| error.kind() == io::ErrorKind::AddrInUse);
            failures.extend(in_use.map(|error| (Transport::Udp, address, error)));
        }
        if let Some(warning) = small_udp_buffer() {
            report.warn(Rule::Advice, warning);
        }
    }
    for (transport, address, source) in failures {
        let kind = source.kind();
        let error = match transport {
            Transport::Tcp => StartError::Listen { address, source },
            Transport::Udp => StartError::ListenUdp { address, source },
        };
        match (holder(transport, address, occasion), kind) {
            (Some(Holder::Proxy), _) => {}
            (None | Some(Holder::Unknown), io::ErrorKind::AddrInUse) => {
                let warning = format!(
                    "{ADDRESS_IN_USE}: {address}. That is expected if this proxy is already \
                     running; any other program must release the port before the proxy starts"
                );
                report.warn(Rule::AddressInUse, warning);
            }
            // The service may have a capability that this process lacks.
            (_, io::ErrorKind::PermissionDenied) if occasion == Occasion::Start => {
                report.warn(Rule::Advice, error.to_string());
            }
            _ => report.fail(Rule::CantStart, error),
        }
    }
}

/// Whether the address is this machine's, and has a listener that may be a proxy.
pub(in crate::commands) fn may_have_proxy(address: SocketAddr) -> bool {
    listener::probe(SocketAddr::new(address.ip(), 0)).is_ok()
        && holder(Transport::Tcp, address, Occasion::Start).is_some_and(|it| it != Holder::Other)
}

/// Returns who is in the way of binding an address, if anybody.
fn holder(transport: Transport, address: SocketAddr, occasion: Occasion) -> Option<Holder> {
    let holders = ports::holders(transport, |bound| overlap(bound, address)).into_iter();
    let holders = holders.map(|(bound, holder)| match (occasion, holder) {
        (Occasion::Start, _) => holder,
        // A reload binds the new addresses before it closes the old ones.
        (Occasion::Reload, _) if (bound.ip(), bound.port()) != (address.ip(), address.port()) => {
            Holder::Other
        }
        // The unit's sandbox hides the proxy's process.
        (Occasion::Reload, Holder::Unknown) => Holder::Proxy,
        (Occasion::Reload, _) => holder,
    });
    holders.max()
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
