//! Binding or inheriting the listening sockets at start-up.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use super::StartError;
use crate::config::{ListenerKind, ProxySettings};
use crate::process::reload::{Listening, udp_addresses};
use crate::process::upgrade::Inherited;
use crate::quic::Port;
use crate::worker::listener;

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
        settings: &ProxySettings,
        workers: usize,
        inherited: &mut Inherited,
    ) -> Result<Self, StartError> {
        let mut open = |address: SocketAddr, count: usize| {
            let opened = match inherited.take(address, count) {
                Ok(sockets) if sockets.is_empty() => listener::bind(address, count),
                result => result,
            };
            opened.map_err(|source| StartError::Listen { address, source })
        };
        let mut listening = Vec::new();
        let mut listeners = Vec::new();
        for (configured, kind) in settings.listeners() {
            let opened = open(configured, workers)?;
            let actual = opened.first().and_then(|listener| listener.local_addr().ok());
            listening.push(Listening { configured, actual: actual.unwrap_or(configured), kind });
            let opened = opened.into_iter().enumerate();
            listeners.extend(opened.map(|(index, listener)| (index % workers, listener, kind)));
        }
        let admin = match settings.admin_listen {
            Some(address) => open(address, 1)?.pop(),
            None => None,
        };
        let ports = udp_addresses(settings, &listening).into_iter().map(|address| {
            let port = inherited.take_port(address).unwrap_or_else(|| Port::bind(address, workers));
            port.map(Arc::new).map_err(|source| StartError::ListenUdp { address, source })
        });
        let ports = ports.collect::<Result<_, _>>()?;
        inherited.close_unused();
        Ok(Self { listening, listeners, admin, ports })
    }
}
