//! The body of a response to a client.

mod compressed;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::timeout;

use super::activity::InFlight;
use super::recorder::RequestRecord;
use crate::http::body::{BodyError, Breach, StallTimer};
use crate::http::compression::{CompressorSlot, Encoder};
use crate::upstream::{Broken, Lease};
use compressed::Compressed;

/// How long the head of an error response may wait for the first part of its body.
const FIRST_PIECE: Duration = Duration::from_millis(500);

/// The body of a response to a client. The request counts as in flight until this is dropped.
pub(crate) struct ResponseBody {
    source: Source,
    /// The first part or error, if it was read already.
    first: Option<Box<Result<Frame<Bytes>, BodyError>>>,
    stall: StallTimer,
    _in_flight: InFlight,
    record: RequestRecord,
}

/// Where a response's body comes from.
pub(crate) enum Source {
    /// A complete body that the proxy made.
    Own(Option<Bytes>),
    /// A body that is streamed from an upstream.
    Upstream {
        incoming: Incoming,
        /// Returned to the pool at the end of the body. If it is dropped earlier, the upstream
        /// connection is closed. This happens when the client has disconnected or the upstream has
        /// failed.
        lease: Option<Lease>,
        /// How many bytes are missing, if the HTTP library does not know it.
        left: Option<u64>,
    },
    /// Another source that is compressed.
    Compressed(Box<Compressed>),
}

impl Source {
    /// A complete body.
    pub(crate) fn own(bytes: Bytes) -> Self {
        Self::Own(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }

    /// Whether the body is empty or has been sent.
    pub(crate) fn is_end(&self) -> bool {
        matches!(self, Self::Own(None))
    }

    /// A body that comes over the leased connection.
    pub(crate) fn upstream(incoming: Incoming, lease: Lease) -> Self {
        if incoming.is_end_stream() {
            lease.finish();
            return Self::Own(None);
        }
        Self::Upstream { incoming, lease: Some(lease), left: None }
    }

    /// Sets the length of a body if the HTTP library does not know it. The library would wait until
    /// the upstream closes.
    pub(crate) fn ending_after(self, length: Option<u64>) -> Self {
        match (self, length) {
            (Self::Upstream { .. }, Some(0)) => Self::Own(None),
            (Self::Upstream { incoming, lease, .. }, Some(_)) => {
                Self::Upstream { incoming, lease, left: length }
            }
            (other, _) => other,
        }
    }

    /// Compresses the body, unless it is empty.
    pub(crate) fn compressed(self, encoder: Encoder, slot: CompressorSlot) -> Self {
        match self {
            Self::Own(None) => self,
            inner => Self::Compressed(Box::new(Compressed::new(inner, encoder, slot))),
        }
    }

    /// The length of the body, if it is known.
    pub(crate) fn length(&self) -> Option<u64> {
        self.size_hint().exact()
    }

    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        stall: &mut StallTimer,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let (incoming, lease, left) = match self {
            Self::Own(bytes) => {
                return Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes))));
            }
            Self::Compressed(compressed) => return compressed.poll(cx, stall),
            Self::Upstream { incoming, lease, left } => (incoming, lease, left),
        };
        match Pin::new(&mut *incoming).poll_frame(cx) {
            Poll::Ready(frame) => {
                stall.moved();
                if let Some(left) = left
                    && let Some(data) =
                        frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref())
                {
                    let length = usize::try_from(*left).unwrap_or(usize::MAX).min(data.len());
                    *left -= length as u64;
                    if *left == 0 {
                        let last = data.slice(..length);
                        *self = Self::Own(None);
                        return Poll::Ready(Some(Ok(Frame::data(last))));
                    }
                }
                match &frame {
                    Some(Err(_)) => {
                        return Poll::Ready(self.broken(frame.and_then(Result::err), stall));
                    }
                    Some(Ok(frame)) if !frame.is_trailers() && !incoming.is_end_stream() => {}
                    // The body is complete: this was its last part, its trailers, or the end mark
                    // of a chunked body.
                    Some(Ok(_)) | None => {
                        if let Some(lease) = lease.take() {
                            lease.finish();
                        }
                    }
                }
                Poll::Ready(frame.map(|frame| frame.map_err(BodyError::from)))
            }
            Poll::Pending => {
                ready!(stall.poll_stalled(cx));
                Poll::Ready(self.broken(None, stall))
            }
        }
    }

    /// The upstream's connection has failed, or was silent for too long. Returns what the client
    /// gets instead of the rest.
    fn broken(
        &mut self,
        error: Option<hyper::Error>,
        stall: &StallTimer,
    ) -> Option<Result<Frame<Bytes>, BodyError>> {
        let Self::Upstream { incoming, lease, left } = self else { return None };
        let lease = lease.take()?;
        let how = error.as_ref().map_or(Broken::Silent(stall.limit()), Broken::Closed);
        let missing = left.or(incoming.size_hint().exact());
        let is_grpc = lease.is_grpc();
        let Some(breach) = lease.break_off(how, missing) else {
            *self = Self::Own(None);
            return None;
        };
        Some(Err(BodyError::Broken { breach, is_grpc, source: error }))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(bytes) => bytes.is_none(),
            Self::Upstream { incoming, .. } => incoming.is_end_stream(),
            Self::Compressed(compressed) => compressed.is_end(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Self::Upstream { left: Some(left), .. } => SizeHint::with_exact(*left),
            Self::Upstream { incoming, .. } => incoming.size_hint(),
            Self::Compressed(_) => SizeHint::default(),
        }
    }
}

/// The trailers that end a gRPC call which the client may retry (status 14).
fn unavailable(breach: Breach) -> HeaderMap {
    let reason = match breach {
        Breach::Closed => "the upstream closed the connection early",
        Breach::Stalled => "the upstream timed out",
        Breach::Request => "the request was aborted",
    };
    HeaderMap::from_iter([
        (HeaderName::from_static("grpc-status"), HeaderValue::from_static("14")),
        (HeaderName::from_static("grpc-message"), HeaderValue::from_static(reason)),
    ])
}

impl ResponseBody {
    /// A body that fails if no part of it arrives for `stall`.
    pub(crate) fn new(
        source: Source,
        stall: Duration,
        in_flight: InFlight,
        record: RequestRecord,
    ) -> Self {
        Self { source, first: None, stall: StallTimer::new(stall), _in_flight: in_flight, record }
    }

    /// Waits for the first part of the body, so that it is sent together with the head.
    pub(crate) async fn with_first_part(mut self) -> Self {
        if !self.is_end_stream() {
            let first = poll_fn(|cx| Pin::new(&mut self).poll_frame(cx));
            if let Ok(first) = timeout(FIRST_PIECE, first).await {
                self.first = first.map(Box::new);
            }
        }
        self
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { source, first, stall, record, .. } = self.get_mut();
        if let Some(first) = first.take() {
            return Poll::Ready(Some(*first));
        }
        let frame = ready!(source.poll(cx, stall));
        if let Some(Err(BodyError::Broken { breach, is_grpc, .. })) = &frame {
            record.broke_off(*breach);
            if *is_grpc {
                // If the stream were reset, gRPC clients would only learn that there was an
                // internal error.
                *source = Source::Own(None);
                return Poll::Ready(Some(Ok(Frame::trailers(unavailable(*breach)))));
            }
        }
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            record.sent(data.len());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.source.size_hint();
        let first = self.first.as_ref().and_then(|first| (**first).as_ref().ok()?.data_ref());
        if let Some(length) = first.map(|first| first.len() as u64) {
            if let Some(most) = hint.upper() {
                hint.set_upper(most + length);
            }
            hint.set_lower(hint.lower() + length);
        }
        hint
    }
}
