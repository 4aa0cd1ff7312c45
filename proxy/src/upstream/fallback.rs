//! Keeps a response with one of `retry-statuses` while other servers are tried.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;

use super::pool::{InFlight, Pool};
use super::{Lease, UpstreamBody, UpstreamResponse};
use crate::http::respond::ForwardError;
use crate::observe::upstream_record::UpstreamRecord;

/// The size of the largest body that is kept.
const MAX_BODY_SIZE: usize = 64 * 1024;

/// How long a body may delay the retry.
const BODY_TIMEOUT: Duration = Duration::from_millis(250);

/// A retried response, which the client gets if no other server answers.
///
/// It holds no connection. Otherwise requests from two full servers would wait for each other.
pub(super) struct Fallback {
    pub(super) pool: Rc<Pool>,
    pub(super) status: StatusCode,
    /// `None` if the body was too large, too slow or incomplete.
    response: Option<Response<UpstreamBody>>,
}

impl Fallback {
    /// Reads a response of `pool`, and releases its connection.
    pub(super) async fn read(pool: &Rc<Pool>, (response, lease): UpstreamResponse) -> Self {
        let (mut head, body) = response.into_parts();
        let status = head.status;
        if head.headers.contains_key(TRANSFER_ENCODING) {
            head.headers.remove(CONTENT_LENGTH);
        }
        let body = timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_SIZE).collect()).await;
        let response = body.ok().and_then(Result::ok).map(|body| {
            // The retry takes over an unfinished upload, so this one would never end.
            if !lease.is_uploading() {
                lease.finish();
            }
            // The original may keep a buffer or a window of the connection in use.
            let copy = Bytes::copy_from_slice(&body.to_bytes());
            Response::from_parts(head, UpstreamBody::Stored(copy.into()))
        });
        Self { pool: Rc::clone(pool), status, response }
    }

    /// Returns the response, or an error with its status.
    pub(super) fn deliver(
        self,
        record: Option<&UpstreamRecord>,
    ) -> Result<UpstreamResponse, ForwardError> {
        if let Some(record) = record {
            record.begin(&self.pool.url);
            record.answered(self.status);
        }
        let response = self.response.ok_or(ForwardError::UpstreamStatus(self.status))?;
        Ok((Box::new(response), Lease::new(InFlight::begin(&self.pool), None, None)))
    }
}
