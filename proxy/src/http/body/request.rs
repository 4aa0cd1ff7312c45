//! Streams a request body to the upstream, and enforces its time and size limits.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::stall::StallTimer;
use super::{BodyError, ClientBody, ContinueGate};
use crate::http::headers;
use crate::http::respond::ForwardError;

/// How long a client waits for `100 Continue`. After that it may send its body, since an upstream
/// may never send `100 Continue` (RFC 9110, section 10.1.1).
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client's request body on its way to an upstream.
pub(crate) struct RequestBody(Option<Box<Stream>>);

struct Stream {
    incoming: ClientBody,
    stall: StallTimer,
    /// How many more bytes are allowed.
    remaining: u64,
    progress: Rc<Progress>,
    gate: Option<(ContinueGate, Pin<Box<Sleep>>)>,
}

/// The upload progress of a request body, shared with the code that waits for the response.
pub(crate) struct Progress {
    last_progress: Cell<Instant>,
    /// Whether the upstream is ready for more data than the client has sent.
    awaits_client: Cell<bool>,
    failed: Cell<Option<UploadError>>,
}

#[derive(Clone, Copy)]
enum UploadError {
    Stalled,
    TooLarge,
    Broken,
}

impl RequestBody {
    /// A request without a body.
    pub(crate) fn empty() -> Self {
        Self(None)
    }

    /// A body that fails if the client sends nothing for `stall`, or more than `max` bytes in
    /// total.
    pub(crate) fn streaming(
        incoming: ClientBody,
        stall: Duration,
        max: u64,
        gate: Option<ContinueGate>,
    ) -> (Self, Rc<Progress>) {
        let progress = Rc::new(Progress {
            last_progress: Cell::new(Instant::now()),
            awaits_client: Cell::new(false),
            failed: Cell::new(None),
        });
        let gate = gate.map(|gate| (gate, Box::pin(sleep(CONTINUE_TIMEOUT))));
        let stall = StallTimer::new(stall);
        let stream =
            Stream { incoming, stall, remaining: max, progress: Rc::clone(&progress), gate };
        (Self(Some(Box::new(stream))), progress)
    }

    /// Whether the request has no body.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl Progress {
    /// When the last chunk was sent. `None` while waiting for the client, which has its own
    /// timeout.
    pub(crate) fn last_progress(&self) -> Option<Instant> {
        (!self.awaits_client.get()).then(|| self.last_progress.get())
    }

    /// Why the body failed, if the client caused it.
    pub(crate) fn failure(&self) -> Option<ForwardError> {
        self.failed.get().map(|error| match error {
            UploadError::Stalled => ForwardError::BodyTimeout,
            UploadError::TooLarge => ForwardError::BodyTooLarge,
            UploadError::Broken => ForwardError::ClientGone,
        })
    }
}

impl Stream {
    fn poll_gate(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        let Some((gate, timer)) = &mut self.gate else { return Poll::Ready(Ok(())) };
        if gate.is_waiting() && timer.as_mut().poll(cx).is_ready() {
            gate.open();
        }
        let open = ready!(gate.poll_open(cx));
        self.gate = None;
        Poll::Ready(if open { Ok(()) } else { Err(BodyError::Unwanted) })
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(stream) = &mut self.get_mut().0 else { return Poll::Ready(None) };
        ready!(stream.poll_gate(cx))?;
        let progress = &stream.progress;
        match Pin::new(&mut stream.incoming).poll_frame(cx) {
            Poll::Ready(frame) => {
                stream.stall.reset();
                progress.last_progress.set(Instant::now());
                progress.awaits_client.set(false);
                Poll::Ready(frame.map(|frame| match frame {
                    Ok(mut frame) => {
                        let length = frame.data_ref().map_or(0, |data| data.len() as u64);
                        let Some(remaining) = stream.remaining.checked_sub(length) else {
                            progress.failed.set(Some(UploadError::TooLarge));
                            return Err(BodyError::TooLarge);
                        };
                        stream.remaining = remaining;
                        frame.trailers_mut().map(headers::prepare_trailers);
                        Ok(frame)
                    }
                    Err(error) => {
                        progress.failed.set(Some(UploadError::Broken));
                        Err(error)
                    }
                }))
            }
            Poll::Pending => {
                progress.awaits_client.set(true);
                ready!(stream.stall.poll_stalled(cx));
                progress.failed.set(Some(UploadError::Stalled));
                Poll::Ready(Some(Err(BodyError::Stalled)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|stream| stream.incoming.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), |stream| stream.incoming.size_hint())
    }
}
