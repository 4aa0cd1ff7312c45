//! `hsm-proxy dev`: a complete installation in one directory, for demos and tests.
//!
//! The first run creates a cluster, its users, a CA and a key for `localhost`, all inside the
//! engines. Later runs reuse them. The engines are child processes and exit when this process does,
//! even if it is killed.

mod banner;
mod engines;
mod error;
mod page;
mod provision;
mod state;

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keycore_client::EngineAddress;

use crate::config::{
    Config, Destination, HostPattern, HsmSettings, ProxySettings, SiteSettings, Timeouts,
    TlsSettings, UpstreamName, UpstreamSettings, UpstreamUrl,
};
use crate::process::proxy::Proxy;
use crate::signing::engine_keys::EngineKeys;
use engines::Engines;
pub(crate) use error::DevError;
use state::StateDir;

/// How long open connections may delay exit after Ctrl-C.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Enough for any load from one machine, and within the usual limit of open files.
const MAX_CONNECTIONS: usize = 2_000;

/// Idle timeout for connections to the built-in page.
const PAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of `hsm-proxy dev`.
#[derive(Debug, Clone)]
pub(crate) struct DevOptions {
    /// The upstream, or `None` to serve the built-in page.
    pub(crate) to: Option<UpstreamUrl>,
    /// The listen address. Port 0 selects a free port.
    pub(crate) listen: SocketAddr,
    pub(crate) state_dir: PathBuf,
    /// The number of engines.
    pub(crate) replicas: u16,
    /// The upstream's `keep-header-case` setting.
    pub(crate) keep_header_case: bool,
}

/// Starts the engines and the proxy, and serves until SIGTERM or SIGINT.
///
/// # Errors
///
/// Returns a [`DevError`] if start-up or serving fails. The engines are stopped in any case.
pub(crate) fn run(options: &DevOptions) -> Result<(), DevError> {
    let state = StateDir::open(&options.state_dir)?;
    check_bindable(options.listen)?;
    let engines = Engines::start(&state, options.replicas)?;
    let certificate = provision::provision(&state, &engines)?;

    let config = configuration(options, &state, &engines)?;
    let keys =
        EngineKeys::from_settings(&config.hsm, config.timeouts.sign).map_err(DevError::proxy)?;
    let mut builder = Proxy::builder(config, Arc::new(keys));
    if options.to.is_none() {
        builder = builder.handler("localhost", page::handler(options.replicas, state.run_dir()));
    }
    let proxy = builder.bind().map_err(DevError::proxy)?;

    let address = proxy.local_addresses().first().copied().unwrap_or(options.listen);
    let banner = banner::Banner {
        address,
        admin: proxy.admin_address(),
        options,
        state: &state,
        engines: &engines,
        certificate: &certificate,
    };
    let result = proxy.run(|| {
        engines.drain_on_exit();
        banner.print();
    });
    result.map_err(DevError::proxy).and(engines.stop())
}

/// Checks that the address can be bound, before any engine is started or cluster created. This
/// socket doesn't set `SO_REUSEPORT`, so it also detects another proxy on the port.
fn check_bindable(address: SocketAddr) -> Result<(), DevError> {
    TcpListener::bind(address).map(drop).map_err(|source| DevError::Listen { address, source })
}

fn configuration(
    options: &DevOptions,
    state: &StateDir,
    engines: &Engines,
) -> Result<Config, DevError> {
    let mut upstreams = Vec::new();
    let to = match &options.to {
        Some(to) if options.keep_header_case => {
            let name: UpstreamName = "dev".parse().map_err(DevError::proxy)?;
            let plain = UpstreamSettings::new(name.clone(), vec![to.clone()]);
            upstreams.push(UpstreamSettings { keep_header_case: true, ..plain });
            Destination::Upstream(name)
        }
        Some(to) => Destination::Server(to.clone()),
        // Requests go to the built-in page, and there is no upstream of this name.
        None => Destination::Upstream("built-in".parse().map_err(DevError::proxy)?),
    };
    let host: HostPattern = "localhost".parse().map_err(DevError::proxy)?;
    let mut timeouts = Timeouts { drain: DRAIN_TIMEOUT, ..Timeouts::default() };
    if options.to.is_none() {
        // The page describes the handshake, so a reload should use a new connection.
        timeouts.idle = PAGE_IDLE_TIMEOUT;
    }
    let mut config = Config {
        proxy: ProxySettings {
            listen: vec![options.listen],
            pid_file: Some(state.run_dir().join("proxy.pid")),
            admin_listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            ..ProxySettings::default()
        },
        hsm: HsmSettings {
            engines: engines.sockets().iter().cloned().map(EngineAddress::Unix).collect(),
            user: provision::WEB_USER.parse().map_err(DevError::proxy)?,
            password_file: Some(state.password_file(provision::WEB_USER)),
            ..HsmSettings::default()
        },
        sites: vec![SiteSettings::new(vec![host.clone()], vec![state.certificate()], to)],
        upstreams,
        // The certificate also covers the loopback addresses, for which clients send no SNI.
        tls: TlsSettings { default_site: Some(host), ..TlsSettings::default() },
        timeouts,
        ..Config::default()
    };
    config.fit_limits("", keycore_files::Resources::current());
    config.limits.connections = MAX_CONNECTIONS;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_proxys_port_is_not_shared() {
        let other =
            crate::worker::listener::bind(SocketAddr::from(([127, 0, 0, 1], 0)), 1).unwrap();
        let bound = other[0].local_addr().unwrap();
        assert!(matches!(
            check_bindable(bound),
            Err(DevError::Listen { address, .. }) if address == bound
        ));
        drop(other);
        check_bindable(bound).unwrap();
    }
}
