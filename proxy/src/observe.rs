//! Per-request observability: the access log and traces.

pub(crate) mod access_log;
mod delayed_flush;
pub(crate) mod refused_requests;
pub(crate) mod traces;
pub(crate) mod upstream_record;
