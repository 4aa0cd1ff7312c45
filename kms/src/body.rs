//! Reads and parses the bodies of requests, and limits the memory that they take together.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::{Kind, Result};

/// Longest body of a request to the KMS and XKS APIs. It is read before its signature is checked.
pub(crate) const MAX_SIGNED: usize = 256 * 1024;

/// So much memory any request may take, so that large requests don't hold up the usual ones.
const SMALL: usize = MAX_SIGNED;

/// Most memory of one parsed body.
const MAX_PARSED: usize = 64 << 20;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Large bodies that are being read.
static READING: Semaphore = Semaphore::const_new(32);

/// Bytes of memory for large bodies that are parsed.
static PARSED: Semaphore = Semaphore::const_new(4 * MAX_PARSED);

pub(crate) async fn read(body: Incoming, limit: usize) -> Result<Bytes> {
    let is_large = limit > SMALL && body.size_hint().upper().is_none_or(|it| it > SMALL as u64);
    let reading = async {
        let _place = if is_large { Some(READING.acquire().await) } else { None };
        gather(Limited::new(body, limit)).await
    };
    match tokio::time::timeout(TIMEOUT, reading).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(Kind::TooLarge.because(format!("The request body must be at most {limit} bytes.")))
        }
        _ => Err(Kind::Invalid.because("The request body is incomplete.")),
    }
}

/// Copies each piece as it comes. A piece keeps a whole read buffer of hyper alive, so a body that
/// is sent byte by byte would take thousands of times its length.
async fn gather<B: Body<Data = Bytes> + Unpin>(
    mut body: B,
) -> core::result::Result<Bytes, B::Error> {
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        whole.extend_from_slice(frame?.data_ref().map_or(&[], |piece| piece));
    }
    Ok(whole.into())
}

pub(crate) struct Parsed {
    pub(crate) fields: Map<String, Value>,
    _room: Option<SemaphorePermit<'static>>,
}

/// An empty body has no fields.
pub(crate) fn parse(body: &[u8]) -> Result<Parsed> {
    let room = room_for(body)?;
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    match serde_json::from_slice(if body.is_empty() { b"null" } else { body }) {
        Ok(Value::Object(fields)) => Ok(Parsed { fields, _room: room }),
        Ok(Value::Null) => Ok(Parsed { fields: Map::new(), _room: room }),
        Ok(_) => Err(Kind::NotJson.because("The body must be a JSON object.")),
        Err(error) => {
            Err(Kind::NotJson.because(format!("The body is not valid UTF-8 JSON: {error}.")))
        }
    }
}

/// Parsed, `{"a":0}` takes a hundred times its length. The estimate also counts marks in strings.
fn room_for(body: &[u8]) -> Result<Option<SemaphorePermit<'static>>> {
    let cost = |byte: &u8| match byte {
        b'{' => 700,
        b'[' | b',' => 150,
        _ => 3,
    };
    let busy = |_| Kind::Throttled.because("Too many large requests are in progress; try again.");
    match body.iter().map(cost).sum() {
        ..=SMALL => Ok(None),
        bytes if bytes <= MAX_PARSED => {
            PARSED.try_acquire_many(bytes as u32).map(Some).map_err(busy)
        }
        _ => Err(Kind::TooLarge.because("The body has too many JSON values; send fewer at once.")),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::Frame;

    use super::*;

    /// Hands out its buffer byte by byte, and checks that nobody has kept an earlier byte.
    struct Trickle {
        buffer: Bytes,
        sent: usize,
    }

    impl Body for Trickle {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _context: &mut Context<'_>,
        ) -> Poll<Option<core::result::Result<Frame<Bytes>, Infallible>>> {
            assert!(self.buffer.is_unique(), "a piece keeps the read buffer alive");
            self.sent += 1;
            let piece = (self.sent <= self.buffer.len()).then(|| self.sent - 1..self.sent);
            Poll::Ready(piece.map(|piece| Ok(Frame::data(self.buffer.slice(piece)))))
        }
    }

    #[tokio::test]
    async fn a_body_in_pieces_keeps_no_read_buffer() {
        let body = Trickle { buffer: b"{ }".to_vec().into(), sent: 0 };
        assert_eq!(gather(body).await.unwrap(), "{ }");
    }
}
