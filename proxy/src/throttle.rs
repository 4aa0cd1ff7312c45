//! Rate limiting of log lines, connections and requests.

mod bucket;
mod by_reason;
mod keyed;

pub(crate) use bucket::{Bucket, SharedBucket};
pub(crate) use by_reason::ReasonThrottle;
pub(crate) use keycore_service::Throttle;
pub(crate) use keyed::{KeyHash, Zone, Zones};
