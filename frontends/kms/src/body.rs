//! Reads and parses request bodies, and limits their total memory.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::{Kind, Result};

/// Size limit of a KMS or XKS request body, which is read before the signature is verified.
pub(crate) const MAX_SIGNED_BODY_LEN: usize = 256 * 1024;

/// Memory that a request may use without a permit, so that large requests don't delay small ones.
const MAX_UNRESERVED_SIZE: usize = MAX_SIGNED_BODY_LEN;

/// Memory limit of one parsed body.
const MAX_PARSED_SIZE: usize = 64 << 20;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the number of large bodies that are read concurrently.
static LARGE_READS: Semaphore = Semaphore::const_new(32);

/// Limits the total memory of large parsed bodies. One permit is one byte.
static PARSE_MEMORY: Semaphore = Semaphore::const_new(4 * MAX_PARSED_SIZE);

pub(crate) async fn read(body: Incoming, limit: usize) -> Result<Bytes> {
    let is_large = limit > MAX_UNRESERVED_SIZE
        && body.size_hint().upper().is_none_or(|upper| upper > MAX_UNRESERVED_SIZE as u64);
    let reading = async {
        let _permit = if is_large { Some(LARGE_READS.acquire().await) } else { None };
        collect_chunks(Limited::new(body, limit)).await
    };
    match tokio::time::timeout(READ_TIMEOUT, reading).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(Kind::TooLarge.error(format!("The request body must be at most {limit} bytes.")))
        }
        _ => Err(Kind::Invalid.error("The request body is incomplete.")),
    }
}

/// Collects a body, copying each chunk as it arrives. A chunk keeps hyper's whole read buffer
/// alive, so retaining the chunks of a body sent byte by byte would use thousands of times its
/// length.
async fn collect_chunks<B: Body<Data = Bytes> + Unpin>(
    mut body: B,
) -> core::result::Result<Bytes, B::Error> {
    let mut collected = Vec::new();
    while let Some(frame) = body.frame().await {
        collected.extend_from_slice(frame?.data_ref().map_or(&[], |chunk| chunk));
    }
    Ok(collected.into())
}

pub(crate) struct ParsedBody {
    pub(crate) fields: Map<String, Value>,
    _permit: Option<SemaphorePermit<'static>>,
}

/// Parses a JSON object. An empty body counts as an empty object.
pub(crate) fn parse(body: &[u8]) -> Result<ParsedBody> {
    let permit = reserve_memory(body)?;
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    match serde_json::from_slice(if body.is_empty() { b"null" } else { body }) {
        Ok(Value::Object(fields)) => Ok(ParsedBody { fields, _permit: permit }),
        Ok(Value::Null) => Ok(ParsedBody { fields: Map::new(), _permit: permit }),
        Ok(_) => Err(Kind::InvalidJson.error("The body must be a JSON object.")),
        Err(error) => {
            Err(Kind::InvalidJson.error(format!("The body is not valid UTF-8 JSON: {error}.")))
        }
    }
}

/// Reserves memory for parsing `body`. A parsed `{"a":0}` uses a hundred times its length. The
/// estimate is conservative: it also counts brackets and commas inside strings.
fn reserve_memory(body: &[u8]) -> Result<Option<SemaphorePermit<'static>>> {
    let cost = |byte: &u8| match byte {
        b'{' => 700,
        b'[' | b',' => 150,
        _ => 3,
    };
    let busy = |_| Kind::Throttled.error("Too many large requests are in progress; try again.");
    match body.iter().map(cost).sum() {
        ..=MAX_UNRESERVED_SIZE => Ok(None),
        bytes if bytes <= MAX_PARSED_SIZE => {
            PARSE_MEMORY.try_acquire_many(bytes as u32).map(Some).map_err(busy)
        }
        _ => Err(Kind::TooLarge.error("The body has too many JSON values; send fewer at once.")),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::Frame;

    use super::*;

    /// Yields its buffer byte by byte, and checks that no earlier chunk is still alive.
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
            assert!(self.buffer.is_unique(), "a chunk keeps the read buffer alive");
            self.sent += 1;
            let chunk = (self.sent <= self.buffer.len()).then(|| self.sent - 1..self.sent);
            Poll::Ready(chunk.map(|chunk| Ok(Frame::data(self.buffer.slice(chunk)))))
        }
    }

    #[tokio::test]
    async fn chunked_body_retains_no_read_buffer() {
        let body = Trickle { buffer: b"{ }".to_vec().into(), sent: 0 };
        assert_eq!(collect_chunks(body).await.unwrap(), "{ }");
    }
}
