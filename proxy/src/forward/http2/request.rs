//! Serves one HTTP/2 stream, from the request head to the end of the response.

use std::error::Error;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::Method;
use http::request::Parts;
use hyper::body::{Body, Frame, SizeHint};

use super::pacer::Start;
use crate::forward::activity::InFlight;
use crate::forward::response_body::ResponseBody;
use crate::forward::stream::{Continue, content_length, split};
use crate::forward::{Client, exchange};
use crate::http::body::{BodyError, ClientBody, StallTimer};
use crate::http::headers;

/// A stream that h2 has accepted.
pub(in crate::forward) struct NewStream {
    pub(super) client: Rc<Client>,
    pub(super) request: (Box<Parts>, RecvStream),
    pub(super) reply: SendResponse<Bytes>,
}

impl Start for NewStream {
    fn run(self) -> impl Future<Output = Result<(), h2::Error>> {
        serve(self.client, self.request, self.reply)
    }
}

async fn serve(
    client: Rc<Client>,
    (mut head, data): (Box<Parts>, RecvStream),
    mut reply: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    // A request and its reset often arrive together, and a closing connection still yields the
    // requests that it has read. Don't forward those.
    if let Poll::Ready(reset) = poll_fn(|cx| Poll::Ready(reply.poll_reset(cx))).await {
        exchange::cancelled(client, &mut head);
        return Err(reset?.into());
    }
    let mut stall = StallTimer::new(client.forwarder.stream_stall);
    let is_head = head.method == Method::HEAD;
    headers::trim_values(&mut head.headers);
    let (body, mut send_continue) = if data.is_end_stream() {
        (ClientBody::default(), Continue::default())
    } else {
        let body = RecvBody {
            data,
            remaining: content_length(&head.headers),
            _in_flight: InFlight::begin(&client.activity, true),
        };
        Continue::wrap(body, &head.headers, client.forwarder.limits.headers)
    };
    let response = {
        let mut exchange = pin!(exchange::exchange(client, (head, body)));
        let mut is_first = true;
        poll_fn(|cx| {
            if let Poll::Ready(Ok(response)) = exchange.as_mut().poll(cx) {
                return Poll::Ready(Ok(response));
            }
            if let Poll::Ready(interim) = send_continue.poll_due(cx) {
                reply.send_informational(interim)?;
            }
            if std::mem::take(&mut is_first) {
                // The check above has already registered the waker for a reset.
                return Poll::Pending;
            }
            Poll::Ready(Err(h2::Error::from(ready!(reply.poll_reset(cx))?)))
        })
        .await?
    };
    let (head, body) = split(response, is_head);
    let stream = reply
        .send_response(head, body.is_none())
        .inspect_err(|_| reply.send_reset(Reason::INTERNAL_ERROR))?;
    let Some(body) = body else { return Ok(()) };
    stall.extend_limit(body.stall_timeout());
    let mut writer = BodyWriter { body, stream, next: None, stall };
    poll_fn(|cx| writer.poll(cx)).await
}

/// Writes a response body to a stream.
struct BodyWriter {
    body: ResponseBody,
    stream: SendStream<Bytes>,
    /// A chunk that is waiting for flow control capacity.
    next: Option<Bytes>,
    /// Without this timer, a client could open streams and never open their windows. Each would
    /// hold a response and an upstream connection, while pings keep the client's connection alive.
    stall: StallTimer,
}

impl BodyWriter {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        loop {
            if let Some(data) =
                self.next.take_if(|data| data.is_empty() || self.stream.capacity() > 0)
            {
                let is_last = self.body.is_end_stream();
                self.stall.reset();
                self.stream.send_data(data, is_last)?;
                if is_last {
                    return Poll::Ready(Ok(()));
                }
            }
            let progress = match self.next {
                Some(_) => self.poll_window(cx)?.map(|()| false),
                None => self.poll_body(cx)?,
            };
            match progress {
                Poll::Ready(true) => return Poll::Ready(Ok(())),
                Poll::Ready(false) => {}
                Poll::Pending => {
                    return Poll::Ready(Err(ready!(self.stream.poll_reset(cx))?.into()));
                }
            }
        }
    }

    fn poll_window(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        match self.stream.poll_capacity(cx) {
            Poll::Ready(Some(capacity)) => Poll::Ready(capacity.map(drop)),
            Poll::Ready(None) => Poll::Ready(Err(Reason::CANCEL.into())),
            Poll::Pending => {
                ready!(self.stall.poll_stalled(cx));
                Poll::Ready(Err(self.reset(Reason::CANCEL)))
            }
        }
    }

    /// Polls the next frame of the body. Returns whether the response is complete.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, h2::Error>> {
        Poll::Ready(match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            None => self.stream.send_data(Bytes::new(), true).map(|()| true),
            Some(Err(error)) => Err(self.reset(reason_of(&error))),
            Some(Ok(frame)) => match frame.into_data().map_err(Frame::into_trailers) {
                Ok(data) => {
                    // Reserve capacity only for data that is available. A reservation for data that
                    // never arrives could starve all other streams.
                    self.stream.reserve_capacity(1);
                    self.next = Some(data);
                    Ok(false)
                }
                Err(Ok(mut trailers)) => {
                    headers::prepare_trailers(&mut trailers);
                    let sent = if trailers.is_empty() {
                        self.stream.send_data(Bytes::new(), true)
                    } else {
                        self.stream.send_trailers(trailers)
                    };
                    sent.map(|()| true)
                }
                Err(Err(_unknown)) => Ok(false),
            },
        })
    }

    fn reset(&mut self, reason: Reason) -> h2::Error {
        self.stream.send_reset(reason);
        reason.into()
    }
}

/// Returns the reason with which an HTTP/2 upstream reset its stream, to pass it on to the client.
fn reason_of(error: &BodyError) -> Reason {
    std::iter::successors(error.source(), |cause| (*cause).source())
        .find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason())
        .unwrap_or(Reason::INTERNAL_ERROR)
}

/// A request body. h2 verifies that it matches `Content-Length`.
struct RecvBody {
    data: RecvStream,
    remaining: Option<u64>,
    /// Keeps the connection from being idle while the upload continues after its response.
    _in_flight: InFlight,
}

impl Body for RecvBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = match ready!(self.data.poll_data(cx)) {
            Some(data) => Some(data.map(|data| {
                // This fails only if more is released than was received.
                let _ = self.data.flow_control().release_capacity(data.len());
                self.remaining =
                    self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
                Frame::data(data)
            })),
            None => ready!(self.data.poll_trailers(cx))
                .map(|trailers| trailers.map(Frame::trailers))
                .transpose(),
        };
        Poll::Ready(frame.map(|frame| frame.map_err(|error| BodyError::Stream(error.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
