//! A server with a container's CPU limit, and clients at the other end of a link.

use std::path::Path;
use std::time::Duration;

use hsm_hosts::{CpuQuota, Host, LinkShape, Network, PacketLink};

use crate::bench::cores::{Cores, descendants};
use crate::bench::peers::{Peer, Settings};
use xtask::error::Error;

const QUOTA_PERCENT: u32 = 10;
const ROUND_TRIP: Duration = Duration::from_millis(80);

/// A link that limits nothing.
const SHAPE: LinkShape = LinkShape {
    kbit_per_second: 10_000_000,
    round_trip: Duration::ZERO,
    queue: Duration::from_secs(1),
    loss: 0.0,
};

pub(super) struct Container {
    quota: CpuQuota,
    link: PacketLink,
    clients: Host,
    server: Host,
    _network: Network,
}

impl Container {
    /// Creates the hosts, at first without a delay between them.
    pub(super) fn create(directory: &Path, cores: &Cores) -> Result<Self, Error> {
        let network = Network::create();
        let [clients, server] = [1, 2].map(|number| Host::boot(&network, number, directory));
        let connect = || Ok(PacketLink::new([&clients, &server], SHAPE));
        let link = cores.pinned_to_client_core(connect)?;
        let quota = CpuQuota::create();
        quota.set_percent(QUOTA_PERCENT);
        Ok(Self { quota, link, clients, server, _network: network })
    }

    /// Starts a server on its host.
    ///
    /// The calling thread stays in the clients' network, and so do the programs that it starts.
    pub(super) fn start(
        &self,
        settings: Settings<'_>,
        start: impl FnOnce(Settings<'_>) -> Result<Peer, Error>,
    ) -> Result<Peer, Error> {
        self.server.enter_network();
        let peer = start(Settings { ip: self.link.addresses()[1], ..settings })?;
        self.clients.enter_network();
        Ok(peer)
    }

    /// Applies the quota to the processes that terminate TLS, which must all be running.
    pub(super) fn limit(&self, peer: &Peer) -> Result<(), Error> {
        let listener = peer.pid()?;
        self.quota.add(listener);
        descendants(listener)?.into_iter().for_each(|worker| self.quota.add(worker));
        Ok(())
    }

    pub(super) fn add_round_trip(&self) {
        self.link.set_shape(LinkShape { round_trip: ROUND_TRIP, ..SHAPE });
    }
}
