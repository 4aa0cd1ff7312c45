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
const LINGER: Duration = Duration::from_secs(2);

/// A request's body as it comes from the client, by any version of HTTP.
///
/// Dropping the body of a stream before its end resets the stream. The reset would follow directly
/// after an early response, such as `413 Content Too Large`, and some clients then report the reset
/// instead of the response (curl 7.88: error 92). So the rest of the body is read and discarded for
/// a while. This gives the client time to read the response and to stop sending. For HTTP/1, the
/// whole connection is closed in a similar way.
#[derive(Default)]
pub(crate) struct ClientBody(Source);

#[derive(Default)]
enum Source {
    #[default]
    Empty,
    Http1(Incoming),
    Stream {
        body: Pin<Box<dyn Body<Data = Bytes, Error = BodyError>>>,
        wanted: Option<oneshot::Sender<()>>,
    },
}

impl ClientBody {
    /// The body of an HTTP/1 request. hyper sends `100 Continue` when it is first read.
    pub(crate) fn of_http1(incoming: Incoming) -> Self {
        Self(Source::Http1(incoming))
    }

    /// The body of a stream. `wanted` is told when it is first read. It must be dropped inside a
    /// `LocalSet`.
    pub(crate) fn of_stream(
        body: impl Body<Data = Bytes, Error = BodyError> + 'static,
        wanted: Option<oneshot::Sender<()>>,
    ) -> Self {
        Self(Source::Stream { body: Box::pin(body), wanted })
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
            Source::Stream { body, wanted } => {
                if let Some(wanted) = wanted.take() {
                    // The response may have begun meanwhile.
                    let _ = wanted.send(());
                }
                body.as_mut().poll_frame(cx)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Source::Empty => true,
            Source::Http1(incoming) => incoming.is_end_stream(),
            Source::Stream { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Source::Empty => SizeHint::with_exact(0),
            Source::Http1(incoming) => incoming.size_hint(),
            Source::Stream { body, .. } => body.size_hint(),
        }
    }
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        if let Source::Stream { mut body, .. } = std::mem::take(&mut self.0)
            && !body.is_end_stream()
        {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            // The timer is made in the task: when a worker ends, bodies outlive its runtime.
            spawn_local(async { timeout(LINGER, discard).await });
        }
    }
}
