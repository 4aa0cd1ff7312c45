//! Decides which requests of a site are served without TLS.

use std::net::SocketAddr;

use crate::config::{Config, SiteSettings};
use crate::peers::connection::ClientConnection;

/// The `plain` settings of a site and its routes. By default, no request is served.
#[derive(Default)]
pub(crate) struct PlainPolicy {
    /// The setting for requests that match no route.
    pub(super) site_serves: bool,
    /// Whether some route has another setting.
    pub(super) has_exceptions: bool,
    /// Replaces `proxy.redirect-port`.
    pub(crate) redirect_port: Option<u16>,
}

impl PlainPolicy {
    /// Whether the site itself has `plain = "serve"`.
    pub(crate) fn site_serves(&self) -> bool {
        self.site_serves
    }

    /// Whether the site or any route has `plain = "serve"`.
    pub(crate) fn serves_any(&self) -> bool {
        self.site_serves || self.has_exceptions
    }

    /// Whether `plain` decides on the requests of a connection without TLS.
    ///
    /// A load balancer's HTTPS counts only for a site that serves plain HTTP itself. Other sites
    /// must not be reachable without TLS even for the load balancer.
    pub(crate) fn applies_to(&self, connection: &ClientConnection) -> bool {
        !(self.site_serves && connection.is_https())
    }
}

/// Returns the port of a site's first TLS listener, if `redirect-port` is a listener that does not
/// serve its hosts. If no listener has that port, it may be forwarded to any of them.
pub(super) fn own_redirect_port(config: &Config, site: &SiteSettings) -> Option<u16> {
    let proxy = &config.proxy;
    let own = site.listen.iter().find(|address| proxy.listen.contains(address))?;
    let is_redirected = site.listen.iter().any(|address| !proxy.listen.contains(address));
    let is_target = |address: &SocketAddr| address.port() == proxy.redirect_port;
    if !is_redirected || site.listen.iter().any(is_target) || !proxy.listen.iter().any(is_target) {
        return None;
    }
    let is_served_there = config.sites.iter().any(|other| {
        other.listen.iter().any(is_target) && other.host.iter().any(|it| site.host.contains(it))
    });
    (!is_served_there).then_some(own.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_leads_to_a_port_that_serves_the_host() {
        let both = "'[::]:443', '[::]:8443'";
        for (listeners, own, other_host, expected) in [
            (both, "'[::]:80', '[::]:8443'", "b", Some(8443)),
            (both, "'[::]:80', '[::]:8443'", "a", None),
            (both, "'[::]:80', '[::]:8443', '[::]:443'", "b", None),
            ("'[::]:444', '[::]:8443'", "'[::]:80', '[::]:8443'", "b", None),
        ] {
            let first = listeners.split(',').next().unwrap();
            let config = Config::parse(&format!(
                "proxy = {{ listen = [{listeners}], plain-listen = ['[::]:80'] }}
                site = [
                    {{ host = 'a', listen = [{own}], cert = '/c', to = 'http://b' }},
                    {{ host = '{other_host}', listen = [{first}], cert = '/c', to = 'http://b' }},
                ]"
            ));
            let config = config.unwrap();
            assert_eq!(own_redirect_port(&config, &config.sites[0]), expected, "{own}");
        }
    }
}
