//! Compresses a response's body while it is streamed.

use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::Frame;

use super::Source;
use crate::http::body::{BodyError, StallTimer};
use crate::http::compression::{CompressorSlot, Encoder};

/// How many compressed bytes are collected before they are sent, while the upstream keeps sending.
const CHUNK_SIZE: usize = 16 * 1024;

/// How many compressed bytes may wait for a slow client. They need far less memory than an encoder,
/// so most scripts and stylesheets release theirs at once.
pub(super) const READ_AHEAD: usize = 64 * 1024;

/// How many bytes are compressed before yielding to other connections.
const MAX_INPUT_PER_POLL: usize = 256 * 1024;

/// A body that is compressed while it is streamed. When the upstream pauses, everything before the
/// pause is sent to the client. So server-sent events arrive without delay.
pub(crate) struct Compressed {
    pub(super) inner: Source,
    /// `None` after the end of the body was written.
    encoder: Option<(Encoder, CompressorSlot)>,
    /// Whether something was written since the last flush.
    unflushed: bool,
    trailers: Option<HeaderMap>,
}

type Polled = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

impl Compressed {
    pub(super) fn new(inner: Source, encoder: Encoder, slot: CompressorSlot) -> Self {
        Self { inner, encoder: Some((encoder, slot)), unflushed: false, trailers: None }
    }

    pub(super) fn is_end(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }

    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        stall: &mut StallTimer,
        limit: usize,
    ) -> Polled {
        let mut consumed = 0;
        loop {
            let Some((encoder, _)) = &mut self.encoder else {
                return Poll::Ready(
                    self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))),
                );
            };
            if encoder.output_len() >= CHUNK_SIZE
                || (consumed >= MAX_INPUT_PER_POLL && encoder.output_len() > 0)
            {
                return Poll::Ready(Some(Ok(Frame::data(encoder.take()))));
            }
            if consumed >= MAX_INPUT_PER_POLL {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match self.inner.poll(cx, stall, limit) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => {
                        consumed += data.len();
                        self.unflushed = true;
                        encoder.write(&data).map_err(BodyError::Compression)?;
                    }
                    Err(frame) => {
                        self.trailers = frame.into_trailers().ok();
                        if let Some(last) = self.finish()? {
                            return Poll::Ready(Some(Ok(last)));
                        }
                    }
                },
                Poll::Ready(None) => {
                    if let Some(last) = self.finish()? {
                        return Poll::Ready(Some(Ok(last)));
                    }
                }
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Pending => {
                    if std::mem::take(&mut self.unflushed) {
                        encoder.flush().map_err(BodyError::Compression)?;
                    }
                    if encoder.output_len() == 0 {
                        return Poll::Pending;
                    }
                    return Poll::Ready(Some(Ok(Frame::data(encoder.take()))));
                }
            }
        }
    }

    fn finish(&mut self) -> Result<Option<Frame<Bytes>>, BodyError> {
        let Some((encoder, _slot)) = self.encoder.take() else { return Ok(None) };
        let last = encoder.finish().map_err(BodyError::Compression)?;
        Ok((!last.is_empty()).then(|| Frame::data(last)))
    }
}
