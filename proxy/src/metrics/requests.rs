//! Per-site request metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use super::by_site::BySite;
use super::histogram::RequestTimes;
use super::{Collector, Counters, Page};
use crate::labels::labels;
use crate::per_worker::PerWorker;

/// The `site` label for requests that match no site.
const NO_SITE: &str = "";

/// Requests, by site and status.
#[derive(Default)]
pub(crate) struct Requests {
    by_site: BySite<SiteRequests>,
    /// The requests of removed sites. They are not exported, but keep the totals from falling.
    removed: RequestCounts,
    pub(crate) no_site: Arc<SiteRequests>,
}

/// Requests of one site.
#[derive(Default)]
pub(crate) struct SiteRequests {
    counts: PerWorker<RequestCounts>,
    /// Unset for the requests that match no site.
    name: OnceLock<Box<str>>,
}

/// One worker's handle to its counters for a site.
pub(crate) struct WorkerRequests {
    pub(crate) counts: Arc<RequestCounts>,
    /// Keeps the site's series from being pruned.
    site: Arc<SiteRequests>,
}

/// The counters of one worker, or their sums.
#[derive(Default)]
pub(crate) struct RequestCounts {
    by_class: [AtomicU64; CLASSES.len()],
    /// Response body bytes.
    bytes: AtomicU64,
    /// Handshakes refused because the site's signature queue was full.
    refused_handshakes: AtomicU64,
    /// Responses that an upstream did not finish. They are exported by server instead.
    broken: AtomicU64,
    pub(crate) errors: Counters<ServerError, { ServerError::ALL.len() }>,
    /// Durations from the request head to the end of the response.
    pub(crate) times: RequestTimes,
}

labels! {
    /// The cause of a 5xx response.
    pub(crate) enum ServerError {
        Failure = "failure",
        /// A fixed response, or the refusal of a method or an HTTP version.
        Deliberate = "deliberate",
        /// A server that passes its probes dropped the request, as with nginx's `return 444`.
        Dropped = "dropped",
    }
}

impl ServerError {
    #[inline]
    pub(crate) fn from_status(status: u16) -> Option<Self> {
        match status {
            ..=499 => None,
            501 | 505 => Some(Self::Deliberate),
            _ => Some(Self::Failure),
        }
    }
}

const CLASSES: [&str; 6] = ["1xx", "2xx", "3xx", "4xx", "5xx", "client-gone"];

impl Requests {
    /// Returns a site's counters, which persist across reloads.
    pub(crate) fn for_site(&self, site: &str) -> Arc<SiteRequests> {
        let requests = self.by_site.get(site);
        requests.name.get_or_init(|| site.into());
        requests
    }

    /// Visits each site that has had failures, with its numbers of responses and of failed ones.
    /// Client errors don't count, and of the 5xx only [`ServerError::Failure`].
    pub(crate) fn each_with_failures(&self, mut visit: impl FnMut(&str, u64, u64)) {
        for (name, site) in self.by_site.lock().iter() {
            let errors: u64 =
                site.counts.iter().map(|it| it.errors.get(ServerError::Failure)).sum();
            let failed = errors + site.counts.iter().map(|it| it.broken.load(Relaxed)).sum::<u64>();
            if failed > 0 {
                visit(
                    name,
                    errors + (1..=3).map(|class| site.in_class(class)).sum::<u64>(),
                    failed,
                );
            }
        }
    }

    pub(super) fn prune(&self) {
        self.by_site.prune(|site| self.removed.merge(&site.sum()));
    }

    /// Returns the total number of requests and of 5xx responses, including requests that match no
    /// site.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let by_site = self.by_site.lock();
        let sites = by_site
            .values()
            .map(Arc::as_ref)
            .chain([&*self.no_site])
            .map(|counts| (counts.all(), counts.in_class(5)));
        let removed = (self.removed.all(), self.removed.in_class(5));
        sites.fold(removed, |(all, errors), (more, more_errors)| (all + more, errors + more_errors))
    }
}

impl Collector for Requests {
    fn write(&self, page: &mut Page) {
        self.prune();
        let by_site = self.by_site.lock();
        let sites: Vec<_> = by_site
            .iter()
            .map(|(site, counts)| (&**site, counts.sum()))
            .chain([(NO_SITE, self.no_site.sum())])
            .collect();
        let mut requests =
            page.counter("hsm_proxy_requests_total", "Requests by site and class of the status.");
        for (site, counts) in &sites {
            for (class, count) in CLASSES.iter().zip(&counts.by_class) {
                let count = count.load(Relaxed);
                if count > 0 {
                    requests.series(&[("site", site), ("status", class)], count);
                }
            }
        }
        let mut errors = page.counter("hsm_proxy_server_errors_total", "5xx responses by cause.");
        for (site, counts) in sites.iter().filter(|(_, counts)| counts.in_class(5) > 0) {
            for cause in ServerError::ALL {
                errors
                    .series(&[("site", site), ("cause", cause.label())], counts.errors.get(cause));
            }
        }
        let mut by_site = |name, help, value: fn(&RequestCounts) -> &AtomicU64| {
            let mut family = page.counter(name, help);
            for (site, counts) in &sites {
                let count = value(counts).load(Relaxed);
                if count > 0 {
                    family.series(&[("site", site)], count);
                }
            }
        };
        by_site(
            "hsm_proxy_response_bytes_total",
            "Bytes of the bodies sent to clients.",
            |counts| &counts.bytes,
        );
        by_site(
            "hsm_proxy_refused_handshakes_total",
            "Handshakes refused because too many waited for signatures.",
            |counts| &counts.refused_handshakes,
        );
        let mut times = page.histogram(
            "hsm_proxy_request_seconds",
            "Time from a request's head to the last byte of its response.",
        );
        for (site, counts) in sites.iter().filter(|(_, counts)| !counts.times.is_empty()) {
            counts.times.write(&[("site", site)], &mut times);
        }
    }
}

impl SiteRequests {
    /// Returns the calling worker's counters.
    pub(crate) fn local(&self) -> &Arc<RequestCounts> {
        self.counts.local(&RequestCounts::default)
    }

    /// Returns the number of all requests.
    pub(crate) fn all(&self) -> u64 {
        self.counts.iter().map(|counts| counts.all()).sum()
    }

    /// Returns the number of requests with a status of this class, 1 to 5.
    pub(crate) fn in_class(&self, class: usize) -> u64 {
        self.counts.iter().map(|counts| counts.in_class(class)).sum()
    }

    /// Counts a handshake refused because the signature queue was full.
    pub(crate) fn handshake_refused(&self) {
        self.local().refused_handshakes.fetch_add(1, Relaxed);
    }

    /// Like [`RequestCounts::count`], for a caller without a handle.
    pub(crate) fn count(&self, status: Option<u16>, bytes: u64) {
        self.local().count(status, bytes);
    }

    fn sum(&self) -> RequestCounts {
        let sum = RequestCounts::default();
        self.counts.iter().for_each(|counts| sum.merge(counts));
        sum
    }
}

impl WorkerRequests {
    pub(crate) fn site_name(&self) -> Option<&str> {
        self.site.name.get().map(Box::as_ref)
    }

    pub(crate) fn new(site: &Arc<SiteRequests>) -> Self {
        Self { counts: Arc::clone(site.local()), site: Arc::clone(site) }
    }
}

impl RequestCounts {
    #[cold]
    pub(crate) fn count_broken(&self) {
        self.broken.fetch_add(1, Relaxed);
    }

    fn all(&self) -> u64 {
        self.by_class.iter().map(|count| count.load(Relaxed)).sum()
    }

    fn in_class(&self, class: usize) -> u64 {
        self.by_class[class - 1].load(Relaxed)
    }

    fn merge(&self, other: &Self) {
        for (total, count) in self.by_class.iter().zip(&other.by_class) {
            total.fetch_add(count.load(Relaxed), Relaxed);
        }
        self.bytes.fetch_add(other.bytes.load(Relaxed), Relaxed);
        self.refused_handshakes.fetch_add(other.refused_handshakes.load(Relaxed), Relaxed);
        for cause in ServerError::ALL {
            self.errors.add(cause, other.errors.get(cause));
        }
        self.times.merge(&other.times);
    }

    /// Counts a finished request. `status` is `None` if the client disconnected before the
    /// response.
    pub(crate) fn count(&self, status: Option<u16>, bytes: u64) {
        let class = match status {
            Some(status) => usize::from(status / 100).clamp(1, 5) - 1,
            None => CLASSES.len() - 1,
        };
        self.by_class[class].fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::by_site::MAX_SITES;

    fn text(requests: &Requests) -> String {
        let mut page = Page::default();
        requests.write(&mut page);
        page.into_text()
    }

    #[test]
    fn removed_sites_lose_their_series_but_stay_in_the_totals() {
        let requests = Requests::default();
        let mut sites: Vec<_> = (0..MAX_SITES).map(|n| requests.for_site(&n.to_string())).collect();
        sites.iter().for_each(|site| site.count(Some(502), 0));
        sites.truncate(1);
        assert_eq!(text(&requests).matches("hsm_proxy_requests_total{").count(), 1);
        let new = requests.for_site("new");
        new.count(Some(200), 0);
        assert!(text(&requests).contains("{site=\"new\",status=\"2xx\"} 1\n"));
        assert_eq!(requests.totals(), (1001, 1000));
    }

    #[test]
    fn sites_have_separate_series_up_to_the_limit() {
        let requests = Requests::default();
        let mut sites = vec![requests.for_site("a.example")];
        requests.for_site("a.example").count(Some(204), 10);
        requests.for_site("a.example").count(Some(599), 0);
        requests.for_site("a.example").count(None, 0);
        requests.for_site("a.example").local().times.observe(Duration::from_millis(1_203));
        requests.no_site.count(Some(421), 5);
        for site in 0..2 * MAX_SITES {
            sites.push(requests.for_site(&format!("{site}.example")));
            sites[site + 1].count(Some(200), 0);
        }
        let text = text(&requests);
        for line in [
            "hsm_proxy_requests_total{site=\"a.example\",status=\"2xx\"} 1\n",
            "hsm_proxy_requests_total{site=\"a.example\",status=\"5xx\"} 1\n",
            "hsm_proxy_requests_total{site=\"a.example\",status=\"client-gone\"} 1\n",
            "hsm_proxy_requests_total{site=\"\",status=\"4xx\"} 1\n",
            "hsm_proxy_requests_total{site=\"(others)\",status=\"2xx\"} 1001\n",
            "hsm_proxy_response_bytes_total{site=\"a.example\"} 10\n",
            "hsm_proxy_request_seconds_bucket{site=\"a.example\",le=\"1\"} 0\n",
            "hsm_proxy_request_seconds_bucket{site=\"a.example\",le=\"2.5\"} 1\n",
            "hsm_proxy_request_seconds_sum{site=\"a.example\"} 1.203\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
    }
}
