//! Binding or inheriting the listening sockets at start-up.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::StartError;
use crate::config::{Config, ListenerKind};
use crate::process::notify::{has_descriptor_store, release_stored_listeners};
use crate::process::reload::{Listening, udp_addresses};
use crate::process::upgrade::Inherited;
use crate::quic::Port;
use crate::worker::listener;

/// How long the service manager may take to close the sockets that it has stored.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// All sockets that a proxy listens on.
pub(super) struct Sockets {
    pub(super) listening: Vec<Listening>,
    /// The listeners with their worker indexes, at least one per worker and address.
    pub(super) listeners: Vec<(usize, TcpListener, ListenerKind)>,
    pub(super) admin: Option<TcpListener>,
    pub(super) ports: Vec<Arc<Port>>,
}

impl Sockets {
    /// Uses inherited sockets for the configured addresses, binds the missing ones, and closes
    /// unused ones.
    pub(super) fn open(
        config: &Config,
        workers: usize,
        inherited: &mut Inherited,
    ) -> Result<Self, StartError> {
        let settings = &config.proxy;
        let admin_address = settings.admin_socket_address();
        let addresses = config.listeners().map(|(address, _)| address);
        let addresses: Vec<_> = addresses.chain(admin_address).collect();
        let has_closed = inherited.close_unused_listeners(&addresses);
        let mut deadline = Instant::now();
        if has_descriptor_store() && inherited.predecessor.is_none() {
            // Otherwise a port would stay open after a reload has removed it.
            release_stored_listeners();
            if has_closed {
                // A new address may overlap one of them, such as 0.0.0.0:443 and 127.0.0.1:443.
                deadline += RELEASE_TIMEOUT;
            }
        }
        let mut open = |address: SocketAddr, count: usize| {
            let bind = || match settings.is_admin_dual_stack && Some(address) == admin_address {
                true => listener::bind_dual_stack(address).map(|listener| vec![listener]),
                false => listener::bind(address, count),
            };
            let opened = match inherited.take(address, count) {
                Ok(sockets) if sockets.is_empty() => retry_while_in_use(bind, deadline),
                result => result,
            };
            opened.map_err(|source| StartError::Listen { address, source })
        };
        let mut listening = Vec::new();
        let mut listeners = Vec::new();
        for (configured, kind) in config.listeners() {
            let opened = open(configured, workers)?;
            let actual = opened.first().and_then(|listener| listener.local_addr().ok());
            listening.push(Listening { configured, actual: actual.unwrap_or(configured), kind });
            let opened = opened.into_iter().enumerate();
            listeners.extend(opened.map(|(index, listener)| (index % workers, listener, kind)));
        }
        let admin = match admin_address {
            Some(address) => open(address, 1)?.pop(),
            None => None,
        };
        let ports = udp_addresses(settings, &listening).into_iter().map(|address| {
            let port = inherited.take_port(address).unwrap_or_else(|| Port::bind(address, workers));
            port.map(Arc::new).map_err(|source| StartError::ListenUdp { address, source })
        });
        let ports = ports.collect::<Result<_, _>>()?;
        Ok(Self { listening, listeners, admin, ports })
    }
}

/// Binds an address, and retries until `deadline` while it is in use.
fn retry_while_in_use(
    bind: impl Fn() -> io::Result<Vec<TcpListener>>,
    deadline: Instant,
) -> io::Result<Vec<TcpListener>> {
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(10));
            }
            bound => return bound,
        }
    }
}
