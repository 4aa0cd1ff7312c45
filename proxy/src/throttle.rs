//! Limits how often something may happen: lines in the log, and clients' connections and requests.

mod bucket;

pub(crate) use bucket::{Bucket, SharedBucket};
pub(crate) use keycore_service::Throttle;
