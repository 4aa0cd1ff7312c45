use super::{Area, Counters, Page};
use crate::labels::labels;

labels! {
    /// How a lookup of a certificate ended.
    pub(crate) enum Lookup {
        /// Its answer was remembered.
        Cached = "cached",
        /// The file was read, or has not changed.
        Read = "read",
        /// There is no such file.
        Absent = "absent",
        /// The file can't be used.
        Unusable = "unusable",
        /// Too many lookups were under way.
        Busy = "busy",
    }
}

/// Lookups of certificates in directories.
pub(crate) type Lookups = Counters<Lookup, { Lookup::ALL.len() }>;

impl Area for Lookups {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_certificate_lookups_total",
            "Certificate lookups in directories, by result.",
        );
        self.write_series("result", family);
    }
}
