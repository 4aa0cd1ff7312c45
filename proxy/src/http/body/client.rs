//! A request's body as the client sends it.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::BodyError;

/// How long the rest of a body that is no longer needed is read and discarded.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// A request body from a client, for any HTTP version.
///
/// Dropping the body of an HTTP/2 or HTTP/3 stream before its end resets the stream. The reset
/// would directly follow an early response such as `413 Content Too Large`, and some clients then
/// report the reset instead of the response (curl 7.88: error 92). So the rest of the body is read
/// and discarded for a while, which gives the client time to read the response and stop sending.
/// HTTP/1 connections use a lingering close for the same purpose.
#[derive(Default)]
pub(crate) struct ClientBody(Source);

#[derive(Default)]
enum Source {
    #[default]
    Empty,
    Http1(Incoming),
    Buffered(Pin<Box<dyn Body<Data = Bytes, Error = BodyError>>>),
    Stream {
        body: Pin<Box<dyn Body<Data = Bytes, Error = BodyError>>>,
        on_first_poll: Option<oneshot::Sender<()>>,
    },
}

impl ClientBody {
    /// The body of an HTTP/1 request. hyper sends `100 Continue` when it is first read.
    pub(crate) fn from_http1(incoming: Incoming) -> Self {
        Self(Source::Http1(incoming))
    }

    /// A body that the proxy has already received in full.
    pub(crate) fn from_buffer(body: impl Body<Data = Bytes, Error = BodyError> + 'static) -> Self {
        Self(Source::Buffered(Box::pin(body)))
    }

    /// The body of an HTTP/2 or HTTP/3 stream. `on_first_poll` is notified when it is first polled.
    /// It must be dropped inside a `LocalSet`.
    pub(crate) fn from_stream(
        body: impl Body<Data = Bytes, Error = BodyError> + 'static,
        on_first_poll: Option<oneshot::Sender<()>>,
    ) -> Self {
        Self(Source::Stream { body: Box::pin(body), on_first_poll })
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.0 {
            Source::Empty => Poll::Ready(None),
            Source::Http1(incoming) => Pin::new(incoming).poll_frame(cx).map_err(BodyError::from),
            Source::Buffered(body) => body.as_mut().poll_frame(cx),
            Source::Stream { body, on_first_poll } => {
                if let Some(on_first_poll) = on_first_poll.take() {
                    // The response may have begun meanwhile.
                    let _ = on_first_poll.send(());
                }
                body.as_mut().poll_frame(cx)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Source::Empty => true,
            Source::Http1(incoming) => incoming.is_end_stream(),
            Source::Buffered(body) | Source::Stream { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Source::Empty => SizeHint::with_exact(0),
            Source::Http1(incoming) => incoming.size_hint(),
            Source::Buffered(body) | Source::Stream { body, .. } => body.size_hint(),
        }
    }
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        if let Source::Stream { mut body, .. } = std::mem::take(&mut self.0)
            && !body.is_end_stream()
        {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            // Create the timer inside the task, because bodies outlive the runtime when a worker
            // exits.
            spawn_local(async { timeout(LINGER_TIMEOUT, discard).await });
        }
    }
}
