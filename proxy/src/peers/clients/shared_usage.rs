//! Usage reports that proxies exchange (`limits.share-with`), so that client limits apply across
//! all of them.

use std::time::Duration;

use super::{Client, Clients, SHARDS, State, state_of};
use crate::config::Limits;

/// How long another proxy's connection count stays valid without a refresh.
const COUNT_TTL: Duration = Duration::from_secs(5);

/// How many other processes' counts are kept for one client.
const MAX_PROXIES: usize = 64;

/// The length of a [`Report`] on the wire.
pub(crate) const REPORT_LEN: usize = 21;

/// A client's usage at one proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Report {
    client: Client,
    /// Counted since the last report.
    requests: u32,
    new_connections: u32,
    /// The number of currently open connections.
    connections: u32,
}

/// The part of a client's state that is about other proxies.
#[derive(Default)]
pub(super) struct SharedUsage {
    /// Usage that has not been reported yet.
    pub(super) requests: u32,
    pub(super) new_connections: u32,
    reported_connections: u32,
    /// Per remote process: its id, its connection count for this client, and when that count
    /// expires.
    remote_counts: Vec<(u64, u32, Duration)>,
}

impl SharedUsage {
    pub(super) fn remote_connections(&self, now: Duration) -> usize {
        let current = self.remote_counts.iter().filter(|(.., until)| now < *until);
        current.map(|(_, count, _)| *count as usize).sum()
    }
}

impl Clients {
    /// Returns encoded reports of the usage since the last call. Each `round` also refreshes the
    /// connection counts of one shard.
    pub(crate) fn reports(&self, round: usize) -> Vec<u8> {
        let mut reports = Vec::new();
        for shard in 0..SHARDS {
            for (client, State { connections, shared_usage, .. }) in self.shard_at(shard).iter_mut()
            {
                let connections = u32::try_from(*connections).unwrap_or(u32::MAX);
                let report = Report {
                    client: *client,
                    requests: std::mem::take(&mut shared_usage.requests),
                    new_connections: std::mem::take(&mut shared_usage.new_connections),
                    connections,
                };
                if std::mem::replace(&mut shared_usage.reported_connections, connections)
                    != connections
                    || (report.requests, report.new_connections) != (0, 0)
                    || (connections > 0 && shard == round % SHARDS)
                {
                    report.write(&mut reports);
                }
            }
        }
        reports
    }

    /// Applies the reports of the process `proxy` to the local limits.
    pub(crate) fn apply_reports(&self, proxy: u64, reports: &[u8], limits: &Limits) {
        let now = self.start.elapsed();
        for report in reports.as_chunks().0.iter().filter_map(Report::read) {
            let mut shard = self.shard(report.client);
            let state = state_of(&mut shard, report.client);
            if let Some(rate) = limits.requests_per_ip {
                state.requests.charge(rate, now, report.requests);
            }
            if let Some(rate) = limits.new_connections_per_ip {
                state.new_connections.charge(rate, now, report.new_connections);
            }
            let remote_counts = &mut state.shared_usage.remote_counts;
            remote_counts.retain(|(id, _, until)| *id != proxy && now < *until);
            if report.connections > 0 && remote_counts.len() < MAX_PROXIES {
                remote_counts.push((proxy, report.connections, now + COUNT_TTL));
            }
        }
    }
}

impl Report {
    fn write(self, out: &mut Vec<u8>) {
        let (version, address) = match self.client {
            Client::V4(bits) => (4, bits.into()),
            Client::V6(bits) => (6, bits),
        };
        out.push(version);
        out.extend(u64::to_be_bytes(address));
        out.extend(
            [self.requests, self.new_connections, self.connections].map(u32::to_be_bytes).concat(),
        );
    }

    fn read([version, rest @ ..]: &[u8; REPORT_LEN]) -> Option<Self> {
        let (address, counts) = rest.split_first_chunk()?;
        let client = match (version, u64::from_be_bytes(*address)) {
            (4, bits) => Client::V4(bits.try_into().ok()?),
            (6, bits) => Client::V6(bits),
            _ => return None,
        };
        let counts: [[u8; 4]; 3] = counts.as_chunks().0.try_into().ok()?;
        let [requests, new_connections, connections] = counts.map(u32::from_be_bytes);
        Some(Self { client, requests, new_connections, connections })
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use super::*;
    use crate::metrics::RefusedConnection;

    #[test]
    fn usage_at_one_proxy_counts_at_the_other() {
        let limits = Limits {
            connections_per_ip: 3,
            new_connections_per_ip: Some("5/h".parse().unwrap()),
            requests_per_ip: Some("10/h".parse().unwrap()),
            ..Limits::default()
        };
        for address in ["192.0.2.1", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap()) {
            let [one, other] = [(); 2].map(|()| Arc::new(Clients::default()));
            let send_reports = || other.apply_reports(1, &one.reports(0), &limits);
            let held = [(); 2].map(|()| one.connect(address, &limits).unwrap());
            (0..6).for_each(|_| one.request(address, &limits).unwrap());
            send_reports();
            send_reports();
            assert_eq!((0..9).filter(|_| other.request(address, &limits).is_ok()).count(), 4);
            let _third = other.connect(address, &limits).unwrap();
            assert_eq!(
                other.connect(address, &limits).err(),
                Some(RefusedConnection::ConnectionLimit)
            );
            drop(held);
            send_reports();
            (0..2).for_each(|_| drop(other.connect(address, &limits).unwrap()));
            assert_eq!(other.connect(address, &limits).err(), Some(RefusedConnection::RateLimit));
            assert!((0..SHARDS).all(|round| one.reports(round).is_empty()));
        }
    }

    #[test]
    fn connection_counts_are_refreshed_and_expire() {
        let limits = Limits { connections_per_ip: 1, ..Limits::default() };
        let address = [192, 0, 2, 1].into();
        let [one, other] = [(); 2].map(|()| Arc::new(Clients::default()));
        let _held = one.connect(address, &limits).unwrap();
        one.reports(0);
        let repeated: Vec<_> = (0..SHARDS).flat_map(|round| one.reports(round)).collect();
        assert_eq!(repeated.len(), REPORT_LEN);
        other.apply_reports(1, &repeated, &limits);
        let client = Client::from_ip(address);
        let now = other.start.elapsed();
        let shard = other.shard(client);
        let counted = |time| shard.peek(&client).unwrap().shared_usage.remote_connections(time);
        assert_eq!((counted(now), counted(now + COUNT_TTL)), (1, 0));
    }
}
