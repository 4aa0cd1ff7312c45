//! Upstream server metrics.

use super::groups::ServerGroups;
use super::health::ServerState;
use crate::http::body::AbortReason;
use crate::metrics::{Collector, Counters, Page, RequestTimes};

/// Counts the responses that a server did not finish.
pub(super) type AbortedResponses = Counters<AbortReason, { AbortReason::ALL.len() }>;

impl Collector for ServerGroups {
    fn write(&self, page: &mut Page) {
        let mut servers: Vec<_> = self
            .servers()
            .map(|(upstream, server)| (upstream, server.url.to_string(), server))
            .collect();
        servers.sort_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
        let mut up = page.gauge(
            "hsm_proxy_upstream_up",
            "Whether the server is neither ejected nor down, and has worked since it last was.",
        );
        for (upstream, url, server) in &servers {
            let is_up = server.addresses.reported_state().is_up();
            up.series(&[("upstream", upstream), ("server", url)], u8::from(is_up));
        }
        let mut states =
            page.gauge("hsm_proxy_upstream_state", "1 for the state that the server is in.");
        let mut current: Vec<_> = self
            .states()
            .map(|(upstream, url, state)| (upstream, url.to_string(), state))
            .collect();
        current.sort_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
        for (upstream, url, current) in &current {
            for state in ServerState::ALL {
                let labels = [("upstream", *upstream), ("server", url), ("state", state.label())];
                states.series(&labels, u8::from(state == *current));
            }
        }
        let names = || servers.iter().filter(|(_, _, server)| server.addresses.name().is_some());
        let mut addresses = page.gauge(
            "hsm_proxy_upstream_address_state",
            "1 for the state of each address that a server's name has.",
        );
        for (upstream, url, server) in names() {
            for endpoint in server.addresses.all().iter() {
                let Some(address) = endpoint.address.map(|address| address.to_string()) else {
                    continue;
                };
                let state = if endpoint.is_standby() {
                    "standby"
                } else {
                    endpoint.health.reported_state().label()
                };
                let labels = [
                    ("upstream", *upstream),
                    ("server", url),
                    ("address", &address),
                    ("state", state),
                ];
                addresses.series(&labels, 1_u8);
            }
        }
        let mut lookups = page.gauge(
            "hsm_proxy_upstream_lookup_failed",
            "Whether the last DNS lookup of the server's name failed.",
        );
        let passthroughs = self.passthroughs.iter().map(|(url, addresses)| ("", url, addresses));
        let all = names().map(|(upstream, url, server)| (*upstream, url, &server.addresses));
        for (upstream, url, addresses) in all.chain(passthroughs) {
            if addresses.dns_name().is_some() {
                let has_failed = u8::from(addresses.has_lookup_failed());
                lookups.series(&[("upstream", upstream), ("server", url)], has_failed);
            }
        }
        let mut aborted = page.counter(
            "hsm_proxy_upstream_broken_responses_total",
            "Responses that a server began and did not finish.",
        );
        for (upstream, url, server) in &servers {
            // A response that was aborted because of the client's request is not counted.
            for abort_reason in [AbortReason::Closed, AbortReason::Stalled] {
                let labels =
                    [("upstream", *upstream), ("server", url), ("reason", abort_reason.label())];
                aborted.series(&labels, server.aborted.get(abort_reason));
            }
        }
        let mut response_times = page.histogram(
            "hsm_proxy_upstream_seconds",
            "Time from sending a request to a server to receiving the head of its response.",
        );
        for (upstream, url, server) in &servers {
            let sum = RequestTimes::default();
            server.response_times.iter().for_each(|times| sum.merge(times));
            if !sum.is_empty() {
                sum.write(&[("upstream", upstream), ("server", url)], &mut response_times);
            }
        }
    }
}
