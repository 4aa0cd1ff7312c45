//! Certificate lookup counters.

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The outcome of a certificate lookup.
    pub(crate) enum Lookup {
        /// The result was cached.
        Cached = "cached",
        /// The file was read, or has not changed.
        Read = "read",
        /// There is no such file.
        Absent = "absent",
        /// The file can't be used.
        Unusable = "unusable",
        /// The rate limit for lookups was exceeded.
        Busy = "busy",
    }
}

/// Lookups of certificates in directories.
pub(crate) type Lookups = Counters<Lookup, { Lookup::ALL.len() }>;

impl Collector for Lookups {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_certificate_lookups_total",
            "Certificate lookups in directories, by result.",
        );
        self.write_series("result", family);
    }
}
