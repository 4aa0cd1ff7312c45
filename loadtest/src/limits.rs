//! The load generator's own limits, which a report must not attribute to the server.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};

use crate::time::{format_count, format_duration};

/// Maximum number of clients. Linux has about 28,000 ports for connections to one address.
pub(crate) const MAX_CLIENTS: u16 = 20_000;

/// File descriptors that are kept for other uses than connections.
const RESERVED_FILES: u64 = 64;

/// A lag below this is the usual jitter of a shared machine, and is not reported.
const MIN_REPORTED_LAG: Duration = Duration::from_millis(100);

/// How far an open loop has fallen behind its schedule.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delays {
    /// The highest number of busy clients.
    pub(crate) peak_clients: usize,
    /// Handshakes that waited for a free client.
    waited: u64,
    max_wait: Duration,
    /// The longest delay of a handshake for which a client was free.
    max_lag: Duration,
    /// Handshakes that failed because the process could not open a socket.
    pub(crate) out_of_files: u64,
}

impl Delays {
    /// Records the start of a handshake, which is one of `busy` concurrent ones.
    pub(crate) fn record(&mut self, busy: usize, wait: Duration, lag: Duration) {
        let waited = u64::from(!wait.is_zero());
        let one =
            Self { peak_clients: busy, waited, max_wait: wait, max_lag: lag, out_of_files: 0 };
        self.merge(&one);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.peak_clients = self.peak_clients.max(other.peak_clients);
        self.waited += other.waited;
        self.max_wait = self.max_wait.max(other.max_wait);
        self.max_lag = self.max_lag.max(other.max_lag);
        self.out_of_files += other.out_of_files;
    }

    /// Describes each limit that a load with at most `clients` clients has reached.
    pub(crate) fn describe(&self, clients: u16) -> Vec<String> {
        let mut limits = Vec::new();
        if self.waited > 0 {
            limits.push(format!(
                "{}, so {} handshakes waited up to {} for a free one, which their latency includes",
                describe_client_limit(clients),
                format_count(self.waited),
                format_duration(self.max_wait)
            ));
        }
        if self.out_of_files > 0 {
            limits.push(format!(
                "{} handshakes failed at its limit of open files (ulimit -Hn); raise that, or \
                 lower --concurrency",
                format_count(self.out_of_files)
            ));
        }
        if self.max_lag >= MIN_REPORTED_LAG {
            limits.push(format!(
                "it lacked CPU time, so handshakes started up to {} late, which their latency \
                 includes; give it more cores or --threads",
                format_duration(self.max_lag)
            ));
        }
        limits
    }
}

/// Returns the number of clients, and raises the limit of open files for them. Only `default` is
/// lowered to fit that limit, because the reserve is a generous estimate.
pub(crate) fn reserve_clients(given: Option<u16>, default: u16) -> u16 {
    let clients = given.unwrap_or_else(|| default.min(max_clients_by_open_files()));
    keycore_files::raise_open_files(u64::from(clients) + RESERVED_FILES);
    clients
}

/// Returns whether `clients` is the number that [`reserve_clients`] lowers a default to.
pub(crate) fn is_limited_by_open_files(clients: u16) -> bool {
    clients == max_clients_by_open_files()
}

/// Names the setting that limits the load to `clients` clients.
pub(crate) fn describe_client_limit(clients: u16) -> String {
    let limit = if is_limited_by_open_files(clients) {
        "the limit of open files (ulimit -Hn)"
    } else if clients >= MAX_CLIENTS {
        "one process"
    } else {
        "--concurrency"
    };
    format!("{limit} allows only {} clients", format_count(clients.into()))
}

fn max_clients_by_open_files() -> u16 {
    let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    u16::try_from(files.saturating_sub(RESERVED_FILES)).unwrap_or(u16::MAX).max(1)
}
