//! Metrics in the Prometheus text format, version 0.0.4.

mod histogram;
mod page;

pub use histogram::{Buckets, Histogram};
pub use page::{Family, Page, quoted};
