//! The body of an upstream's response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::http1::DirectBody;
use crate::http::http2::RecvBody;
use crate::http::upstream_error::UpstreamError;
use crate::pace::SMALL_CHUNK;

/// The body of an upstream's response.
pub(crate) enum UpstreamBody {
    /// Read from the socket by the task that polls it.
    Direct(DirectBody),
    /// Read by the task of hyper's connection.
    Hyper(Incoming),
    Http2(RecvBody),
    /// Read completely, before a retry.
    Stored(Full<Bytes>),
}

impl UpstreamBody {
    /// Whether the response's header values refer to the connection's read buffer.
    pub(crate) fn headers_share_buffer(&self) -> bool {
        !matches!(self, Self::Direct(_))
    }

    /// Returns the next frame. A read from the socket takes at most `limit` bytes.
    pub(crate) fn poll_limited(
        &mut self,
        cx: &mut Context<'_>,
        limit: usize,
    ) -> Poll<Option<Result<Frame<Bytes>, UpstreamError>>> {
        match self {
            Self::Direct(body) => body.poll_frame(cx, limit).map(Result::transpose),
            Self::Stored(body) => Pin::new(body).poll_frame(cx).map_err(|never| match never {}),
            Self::Hyper(body) => Pin::new(body).poll_frame(cx).map_err(UpstreamError::from),
            Self::Http2(body) => Pin::new(body).poll_frame(cx).map_err(UpstreamError::from),
        }
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = UpstreamError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UpstreamError>>> {
        self.get_mut().poll_limited(cx, SMALL_CHUNK)
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        match self {
            Self::Direct(body) => body.is_complete(),
            Self::Stored(body) => body.is_end_stream(),
            Self::Hyper(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Direct(body) => {
                body.remaining().map_or_else(SizeHint::default, SizeHint::with_exact)
            }
            Self::Stored(body) => body.size_hint(),
            Self::Hyper(body) => body.size_hint(),
            Self::Http2(body) => body.size_hint(),
        }
    }
}
