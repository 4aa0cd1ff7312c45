//! HTTP/3 request bodies.

use std::cell::{Cell, OnceCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::Notify;

use super::error::Error;
use super::flood::SectionPermit;
use super::frames::{self, Reader};
use super::{Shared, head};
use crate::http::body::{BodyError, StreamBody};
use crate::pace::MIN_CHUNK;
use crate::peers::abuse::Abuse;
use crate::uploads::{Charge, stream_window};

/// A request body and its trailers. Fails if the body does not match `Content-Length`. It must not
/// be polled after an error.
pub(super) struct RecvBody {
    shared: Rc<Shared>,
    frames: Reader,
    left: Option<u64>,
    state: State,
    /// The encoded trailers, which are held back until the stream has ended.
    trailers: Option<Bytes>,
    trailers_permit: Option<SectionPermit>,
    upload: Option<Rc<Upload>>,
    reads_ahead: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    BetweenFrames,
    InData,
    InTrailers,
    Ended,
}

/// State that a body shares with the task that serves its stream.
#[derive(Default)]
pub(super) struct Upload {
    /// Why the body was rejected. A cancellation by the client is not recorded.
    pub(super) violation: OnceCell<Error>,
    /// Set once the stream has been charged to the client's budget of resets, or has a response.
    pub(super) is_accounted_for: Cell<bool>,
    /// Notified when the body is dropped.
    pub(super) ended: Notify,
}

impl RecvBody {
    pub(super) fn new(shared: Rc<Shared>, frames: Reader, length: Option<u64>) -> Self {
        Self {
            shared,
            frames,
            left: length,
            state: State::BetweenFrames,
            trailers: None,
            trailers_permit: None,
            upload: None,
            reads_ahead: false,
        }
    }

    /// Prepares the body for being forwarded.
    pub(super) fn begin_upload(&mut self) -> Rc<Upload> {
        self.secure_rest();
        Rc::clone(self.upload.insert(Rc::default()))
    }

    /// Reads ahead once the client can send all the rest, so that a complete body survives the
    /// reset with which a browser gives up. Earlier, that would only enlarge the window.
    fn secure_rest(&mut self) {
        let Some(left) = self.left.and_then(|left| usize::try_from(left).ok()) else { return };
        // The frame reader may already hold a chunk.
        if !self.reads_ahead && left <= stream_window() as usize + MIN_CHUNK {
            self.reads_ahead = true;
            // The margin is for frame headers and trailers.
            self.frames.stream().read_ahead(left + left / 8 + MIN_CHUNK);
        }
    }

    /// Reads up to the next data, or to the end of the stream.
    pub(super) fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Result<(), Error>> {
        loop {
            self.state = match self.state {
                State::InData if self.frames.left() > 0 => return Poll::Ready(Ok(())),
                State::Ended => return Poll::Ready(Ok(())),
                State::InTrailers => {
                    self.trailers = Some(ready!(self.frames.poll_payload(cx))?);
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
            Some(kind) if !frames::is_known(kind) => Ok(self.skip_frame()),
            Some(_) if self.trailers.is_some() => Err(frames::UNEXPECTED),
            Some(frames::DATA) if self.left.is_some_and(|left| left < self.frames.left()) => {
                Err(LENGTH_MISMATCH)
            }
            Some(frames::DATA) if self.frames.left() == 0 => Ok(self.skip_frame()),
            Some(frames::DATA) => Ok(State::InData),
            Some(frames::HEADERS) if self.left.is_some_and(|left| left > 0) => Err(LENGTH_MISMATCH),
            Some(frames::HEADERS) => {
                let length = self.frames.payload_len(self.shared.header_bytes())?;
                self.trailers_permit = Some(self.shared.field_sections.reserve(length)?);
                Ok(State::InTrailers)
            }
            Some(_) => Err(frames::UNEXPECTED),
        }
    }

    fn skip_frame(&self) -> State {
        self.shared.charge(Abuse::NoopFrames);
        State::BetweenFrames
    }

    fn fail(&mut self, error: &Error) {
        self.shared.fail(error);
        self.frames.set_stop_code(error.code());
        let Some(upload) = &self.upload else { return };
        if !upload.is_accounted_for.replace(true) {
            self.shared.charge(error.abuse());
        }
        if !matches!(error, Error::Stream(_)) {
            upload.violation.get_or_init(|| error.clone());
        }
    }

    fn poll_chunk(&mut self, cx: &Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Error>> {
        ready!(self.poll_next(cx))?;
        if self.state == State::Ended {
            self.trailers_permit = None;
            let decode = |section: Bytes| head::trailers(&section, self.shared.header_bytes());
            let trailers = self.trailers.take().map(decode).transpose()?;
            return Poll::Ready(Ok(trailers.map(Frame::trailers)));
        }
        let data = ready!(self.frames.poll_chunk(cx))?;
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(data.len() as u64);
        }
        self.secure_rest();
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
            self.fail(&error);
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

impl StreamBody for RecvBody {
    fn has_arrived(&mut self) -> bool {
        self.frames.stream().has_arrived()
    }

    fn set_charge(&mut self, charge: &Rc<Charge>) {
        self.frames.stream().set_charge(charge);
    }
}

impl Drop for RecvBody {
    fn drop(&mut self) {
        if let Some(upload) = &self.upload {
            upload.ended.notify_one();
        }
    }
}
