//! Rate limiting of log lines, connections and requests.

mod bucket;

pub(crate) use bucket::{Bucket, SharedBucket};
pub(crate) use keycore_service::Throttle;
