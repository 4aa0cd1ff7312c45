//! HTTP/3 request bodies.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};

use super::error::Error;
use super::frames::{self, Reader};
use super::{Shared, head};
use crate::http::body::BodyError;

/// A request body and its trailers. Fails if the body does not match `Content-Length`.
pub(super) struct RecvBody {
    shared: Rc<Shared>,
    frames: Reader,
    left: Option<u64>,
    state: State,
    /// Held back until the stream has ended.
    trailers: Option<HeaderMap>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    BetweenFrames,
    InData,
    InTrailers,
    Ended,
}

impl RecvBody {
    pub(super) fn new(shared: Rc<Shared>, frames: Reader, length: Option<u64>) -> Self {
        Self { shared, frames, left: length, state: State::BetweenFrames, trailers: None }
    }

    /// Reads up to the next data, or to the end of the stream.
    pub(super) fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Result<(), Error>> {
        loop {
            self.state = match self.state {
                State::InData if self.frames.left() > 0 => return Poll::Ready(Ok(())),
                State::Ended => return Poll::Ready(Ok(())),
                State::InTrailers => {
                    let max = self.shared.header_bytes();
                    let section = ready!(self.frames.poll_payload(cx, max))?;
                    self.trailers = Some(head::trailers(&section, max)?);
                    State::BetweenFrames
                }
                State::BetweenFrames | State::InData => {
                    // Update the state first, so that the rest of an unknown frame is not mistaken
                    // for data.
                    self.state = State::BetweenFrames;
                    let kind = ready!(self.frames.poll_frame(cx))?;
                    self.begin(kind)?
                }
            };
        }
    }

    fn begin(&mut self, kind: Option<u64>) -> Result<State, Error> {
        const LENGTH_MISMATCH: Error =
            Error::Malformed("its body does not match its Content-Length");
        match kind {
            None if self.left.is_some_and(|left| left > 0) => Err(LENGTH_MISMATCH),
            None => Ok(State::Ended),
            Some(kind) if !frames::is_known(kind) => Ok(State::BetweenFrames),
            Some(_) if self.trailers.is_some() => Err(frames::UNEXPECTED),
            Some(frames::DATA) if self.left.is_some_and(|left| left < self.frames.left()) => {
                Err(LENGTH_MISMATCH)
            }
            Some(frames::DATA) => Ok(State::InData),
            Some(frames::HEADERS) => Ok(State::InTrailers),
            Some(_) => Err(frames::UNEXPECTED),
        }
    }

    fn poll_chunk(&mut self, cx: &Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Error>> {
        ready!(self.poll_next(cx))?;
        if self.state == State::Ended {
            return Poll::Ready(Ok(self.trailers.take().map(Frame::trailers)));
        }
        let data = ready!(self.frames.poll_chunk(cx))?;
        self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
        Poll::Ready(Ok(Some(Frame::data(data))))
    }
}

impl Body for RecvBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let part = ready!(self.poll_chunk(cx)).map_err(|error| {
            self.shared.fail(&error);
            self.shared.charge(error.abuse());
            BodyError::Stream(error.into())
        });
        Poll::Ready(part.transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.state == State::Ended && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
