//! Selects the site of a client that connects by IP address, and so sends no SNI (RFC 6066, section
//! 3).

use std::net::IpAddr;
use std::sync::Arc;

use super::{Site, Sites};
use crate::config::HostPattern;

/// A host that is an IP address, and its site or stream.
#[derive(Clone)]
pub(super) struct AddressHost {
    pub(super) host: HostPattern,
    pub(super) site: Arc<Site>,
}

impl Sites {
    /// Returns the host that a handshake is for in a listener's table: `sni`, or else an IP address
    /// host. `server` is the address that the client connected to.
    #[inline]
    pub(crate) fn handshake_host<'a>(
        &'a self,
        sni: Option<&'a str>,
        server: IpAddr,
    ) -> Option<&'a str> {
        sni.or_else(|| Some(self.address_host(server)?.host.as_str()))
    }

    fn address_host(&self, server: IpAddr) -> Option<&AddressHost> {
        let streams = self.stream_table();
        let tables = || std::iter::once(self).chain(streams);
        let default = streams.and_then(Self::default_site).or_else(|| self.default_with_tls());
        if let Some(found) = tables().find_map(|it| it.addresses.get(&server.to_canonical())) {
            // As the default site, it also answers for unknown hosts.
            return default.is_none_or(|site| !Arc::ptr_eq(site, &found.site)).then_some(found);
        }
        // Behind NAT, the proxy does not see the address that the client used.
        let mut all = tables().flat_map(|table| table.addresses.values());
        let first = all.next().filter(|_| default.is_none())?;
        all.all(|other| Arc::ptr_eq(&other.site, &first.site)).then_some(first)
    }
}
