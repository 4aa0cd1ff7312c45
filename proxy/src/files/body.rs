//! The body of a response with a file.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::Frame;
use tracing::warn;

use crate::disk::FileReader;
use crate::http::body::BodyError;
use crate::throttle::Throttle;

static ERROR_LOG: LazyLock<Throttle> = LazyLock::new(Throttle::new);

pub(crate) enum FileBody {
    Complete(Bytes),
    Stream(Box<FileStream>),
}

/// A range of a file that is read while it is sent.
pub(crate) struct FileStream {
    reader: FileReader,
    end: u64,
    /// For the log.
    path: PathBuf,
}

impl FileStream {
    pub(super) fn new(file: Arc<File>, range: Range<u64>, path: PathBuf) -> Self {
        Self { reader: FileReader::new(file, range.start), end: range.end, path }
    }

    pub(crate) fn remaining(&self) -> u64 {
        self.end - self.reader.offset()
    }

    /// Returns the next chunk. Fails if the file has shrunk, so that the response is aborted.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        limit: usize,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let chunk = ready!(self.reader.poll_chunk(cx, self.end, limit)).map_err(|error| {
            if let Some(suppressed) = ERROR_LOG.admit() {
                warn!(path = ?self.path, %error, suppressed, "a file was truncated or became \
                    unreadable while it was sent; replace files by renaming");
            }
            BodyError::File(error)
        });
        Poll::Ready(chunk.map(|chunk| chunk.map(Frame::data)).transpose())
    }
}
