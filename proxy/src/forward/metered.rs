//! A client's connection below the HTTP library, where bytes are counted, inspected and changed.

use std::future::Future;
use std::io;
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tracing::debug;

use super::activity::Activity;
use super::client_stream::ClientStream;
use super::http1::inspect::Inspector;
use super::http1::refusal::librarys_answer;
use super::http2::watch::{Http2Watch, Received, Refused};
use super::raw_target::encoded;
use crate::metrics::RefusedRequest;
use crate::observe::refused_requests::RefusedRequests;
use crate::slices::poll_write_slices;

/// How long a client that still sends is read from after the last byte was sent to it.
const LINGER: Duration = Duration::from_secs(2);

/// How many bytes of a flooding client are discarded during that time. This is enough for the
/// client to read the reason, but the flood can't continue.
const FLOOD_LINGER: usize = 256 * 1024;

/// How many reads are made in one go before other connections get their turn.
const READS_PER_POLL: usize = 16;

/// How many bytes of a request are read before hyper's connection is created to read the rest.
const FIRST_READ: usize = 8192;

/// A client's connection that records when bytes move, and that closes without losing the last
/// bytes. If a socket is closed while the client still sends, the connection is reset, and the
/// client loses a response such as `413 Content Too Large` (RFC 9112, section 9.6).
pub(super) struct Metered<IO> {
    io: IO,
    activity: Arc<Activity>,
    watch: Watch,
    /// Bytes that were read and inspected, and must be read again.
    unread: Bytes,
    /// Why nothing more is read.
    refused: Option<&'static str>,
    /// A response that the HTTP/1 library made by itself, or one that looks like it. It is kept
    /// until it is clear which.
    withheld: Vec<u8>,
    /// A withheld response that is sent after all, before what the library writes next.
    interjected: Vec<u8>,
    /// Whether an HTTP/1 client has finished sending but still waits for a response.
    half_closed: bool,
    closing: Closing,
}

/// What inspects the bytes.
pub(super) enum Watch {
    /// Refuses HTTP/1 requests whose framing is ambiguous.
    Http1(Inspector),
    /// Ends HTTP/2 connections that flood, and changes requests that the library would refuse
    /// although they can be served.
    Http2(Box<Http2Watch>, RefusalReporter),
    /// The connection has become a tunnel.
    Nothing,
}

/// Reports requests that the HTTP/2 library refused.
pub(super) struct RefusalReporter {
    pub(super) client: IpAddr,
    pub(super) refused: Arc<RefusedRequests>,
}

enum Closing {
    No,
    /// Sends the reason to the client. Contains the bytes, and how many of them were sent.
    Sending(Vec<u8>, usize),
    /// Nothing more is sent. Received bytes are discarded until the client closes, the time is
    /// over, or this many bytes have arrived.
    Lingering(Pin<Box<Sleep>>, usize),
}

impl<IO> Metered<IO> {
    pub(super) fn new(io: IO, activity: Arc<Activity>, watch: Watch) -> Self {
        Self {
            io,
            activity,
            watch,
            unread: Bytes::new(),
            refused: None,
            withheld: Vec::new(),
            interjected: Vec::new(),
            half_closed: false,
            closing: Closing::No,
        }
    }

    /// Takes back the bytes that were read last, for the next reader.
    pub(super) fn unread(&mut self, bytes: Bytes) {
        // Even an empty slice would keep its whole buffer in memory.
        self.unread = match (bytes.is_empty(), self.unread.is_empty()) {
            (true, true) => Bytes::new(),
            (true, false) => return,
            (false, true) => bytes,
            (false, false) => [&bytes[..], &self.unread].concat().into(),
        };
    }

    /// Takes the last response if it may be the HTTP/1 library's own. It was not sent.
    pub(super) fn take_withheld(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.withheld)
    }

    /// Whether something must be sent before the connection is closed.
    pub(super) fn has_last_bytes(&self) -> bool {
        matches!(self.closing, Closing::Sending(..))
    }

    /// Sets what the client gets before the connection is closed.
    pub(super) fn send_last(&mut self, answer: Vec<u8>) {
        self.closing = Closing::Sending(answer, 0);
    }

    /// Whether the returned bytes keep a buffer in memory.
    #[cfg(test)]
    pub(super) fn keeps_buffer(&self) -> bool {
        self.unread.is_unique()
    }

    /// Inspects the bytes that were read into `buffer` from `start` on.
    fn inspect(&mut self, buffer: &mut ReadBuf<'_>, start: usize) -> io::Result<()> {
        if self.activity.has_switched() {
            self.watch = Watch::Nothing;
        }
        let read = &buffer.filled()[start..];
        match &mut self.watch {
            Watch::Nothing => {}
            Watch::Http2(watch, _) => {
                match watch.received(read, self.activity.millis(), || self.activity.raw_paths()) {
                    Received::AsTheyAre => {}
                    Received::Changed(bytes) => self.replace(buffer, start, bytes),
                    Received::Flood(flood) => {
                        self.activity.abused(flood.abuse);
                        self.refused = Some("too many frames of one kind");
                        // The HTTP/2 library now behaves as if the client had closed the connection
                        // here: it ends all streams, and then the connection.
                        buffer.set_filled(start + flood.at);
                    }
                }
            }
            Watch::Http1(inspector) => {
                let inspected = inspector.inspect(read);
                let raw = inspector.take_raw();
                let mut ends = Ok(());
                match inspected {
                    Ok(()) => {
                        self.activity.count_heads(inspector.heads(), inspector.is_within_request());
                    }
                    Err(violation) => {
                        self.activity.closes();
                        self.activity.violated(violation.reason);
                        debug!(reason = violation.reason, "request refused");
                        self.refused = Some(violation.reason);
                        let at = start + violation.at;
                        if violation.in_head {
                            // No head may contain a zero byte, so hyper responds with 400 and
                            // closes the connection.
                            buffer.filled_mut()[at] = 0;
                            buffer.set_filled(at + 1);
                        } else {
                            // The bytes before it may be a head with the beginning of its body.
                            // Since the body breaks off, the response is 400 as well.
                            buffer.set_filled(at);
                            if at == start {
                                ends = Err(refusal(violation.reason));
                            }
                        }
                    }
                }
                if !raw.is_empty() {
                    let read = &buffer.filled()[start..];
                    let bytes = encoded(read, raw.into_iter().filter(|&at| at < read.len()));
                    self.replace(buffer, start, bytes);
                }
                return ends;
            }
        }
        Ok(())
    }

    /// Replaces what was read into `buffer` from `start` on. If the new bytes don't fit, the rest
    /// is read next.
    fn replace(&mut self, buffer: &mut ReadBuf<'_>, start: usize, bytes: Vec<u8>) {
        buffer.set_filled(start);
        let mut bytes = Bytes::from(bytes);
        buffer.put_slice(&bytes.split_to(bytes.len().min(buffer.remaining())));
        self.unread(bytes);
    }

    /// Whether the client may still be sending a request that is no longer wanted.
    fn may_still_send(&self) -> bool {
        let is_within_request =
            matches!(&self.watch, Watch::Http1(inspector) if inspector.is_within_request());
        self.activity.may_still_send() || is_within_request
    }

    /// Whether the connection is ended because the HTTP/2 client flooded.
    fn is_flood(&self) -> bool {
        matches!(&self.watch, Watch::Http2(watch, _) if watch.guard().abuse().is_some())
    }

    /// Begins to close the connection. An HTTP/2 client that flooded is told the reason.
    fn close(&self) -> Closing {
        match &self.watch {
            Watch::Http2(watch, _) if self.refused.is_some() => {
                watch.guard().go_away().map_or(Closing::No, |frame| Closing::Sending(frame, 0))
            }
            _ => Closing::No,
        }
    }

    /// Records how many of these bytes were written.
    fn record_written(
        &mut self,
        written: Poll<io::Result<usize>>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(count @ 1..)) = written {
            self.activity.bytes_moved(false);
            self.activity.written();
            if let Watch::Http2(watch, reporter) = &mut self.watch {
                let mut left = count;
                for slice in slices {
                    let taken = left.min(slice.len());
                    watch.sent(&slice[..taken], |refused| reporter.report(refused));
                    left -= taken;
                }
                if let Some(abuse) = watch.guard().abuse() {
                    self.activity.abused(abuse);
                }
            }
        } else if written.is_pending() {
            self.activity.written();
        }
        written
    }

    /// Keeps a response that the HTTP/1 library made by itself. Returns how many bytes were kept,
    /// or how many may be written before it.
    fn withhold(&mut self, slices: &[io::IoSlice<'_>]) -> Withheld {
        if !matches!(self.watch, Watch::Http1(_)) || !self.activity.library_may_answer() {
            return Withheld::Nothing;
        }
        let all = slices.iter().map(|slice| slice.len()).sum::<usize>();
        let own = librarys_answer(slices);
        if own == 0 {
            return Withheld::Nothing;
        }
        if own < all {
            return Withheld::Behind(all - own);
        }
        self.withheld = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        Withheld::All(all)
    }
}

/// Which of the bytes to write are kept back.
enum Withheld {
    Nothing,
    /// Everything after this many bytes.
    Behind(usize),
    All(usize),
}

impl RefusalReporter {
    fn report(&self, refused: Refused) {
        let (refused, reason) = match refused {
            Refused::Malformed => {
                (RefusedRequest::Reset, "the HTTP/2 request is malformed (RFC 9113, section 8.1.1)")
            }
            Refused::TooLong => (
                RefusedRequest::HeadTooLarge,
                "the header fields are longer than limits.header-bytes",
            ),
        };
        self.refused.without_head(self.client, refused, &reason);
    }
}

impl<IO: AsyncWrite + Unpin> Metered<IO> {
    /// Writes the bytes that must be sent before anything else.
    fn poll_interjected(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.interjected.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.interjected))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.interjected.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: ClientStream> AsyncRead for Metered<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.withheld.is_empty() {
            // Since the library goes on reading, it has not refused a request.
            self.interjected = self.take_withheld();
            ready!(self.poll_interjected(cx))?;
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        }
        if !self.unread.is_empty() {
            let given = buffer.remaining().min(self.unread.len());
            buffer.put_slice(&self.unread.split_to(given));
            return Poll::Ready(Ok(()));
        }
        if let Some(reason) = self.refused {
            let is_http2 = matches!(self.watch, Watch::Http2(..));
            return Poll::Ready(if is_http2 { Ok(()) } else { Err(refusal(reason)) });
        }
        let before = buffer.filled().len();
        loop {
            let read = Pin::new(&mut self.io).poll_read(cx, buffer);
            if buffer.filled().len() > before {
                self.activity.bytes_moved(true);
                self.inspect(buffer, before)?;
                if buffer.filled().len() == before && self.refused.is_none() {
                    // All bytes were held back until more arrive.
                    continue;
                }
                return read;
            }
            if let (Poll::Ready(Ok(())), Watch::Http1(_)) = (&read, &self.watch)
                && buffer.remaining() > 0
                && self.activity.owes_answer()
            {
                // The client has either finished sending or disconnected.
                self.half_closed = true;
                ready!(self.io.poll_gone(cx));
            }
            return read;
        }
    }
}

impl<IO: ClientStream> AsyncWrite for Metered<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.interjected.is_empty() {
            ready!(self.poll_interjected(cx))?;
        }
        match self.withhold(slices) {
            Withheld::Nothing => {}
            Withheld::All(length) => return Poll::Ready(Ok(length)),
            Withheld::Behind(length) => {
                let Some(first) = slices.iter().find(|slice| !slice.is_empty()) else {
                    return Poll::Ready(Ok(0));
                };
                let first = &first[..first.len().min(length)];
                let written = Pin::new(&mut self.io).poll_write(cx, first);
                return self.record_written(written, &[io::IoSlice::new(first)]);
            }
        }
        let written = poll_write_slices(Pin::new(&mut self.io), cx, slices);
        self.record_written(written, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_interjected(cx))?;
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        if matches!(flushed, Poll::Ready(Ok(()))) {
            self.activity.flushed();
            if self.half_closed && !self.activity.owes_answer() {
                // hyper was told to wait for the client. It must read again to find the end.
                self.half_closed = false;
                cx.waker().wake_by_ref();
            }
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity.closes();
        if !self.withheld.is_empty() {
            // The owner of the connection takes the response, decides what is sent instead, and
            // closes the connection.
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_interjected(cx))?;
        let is_flood = self.is_flood();
        let may_still_send = is_flood || self.may_still_send();
        if matches!(self.closing, Closing::No) {
            self.closing = self.close();
        }
        let Self { io, closing, .. } = &mut *self;
        if let Closing::Sending(frame, sent) = closing {
            while *sent < frame.len() {
                match ready!(Pin::new(&mut *io).poll_write(cx, &frame[*sent..]))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    written => *sent += written,
                }
            }
        }
        let (timer, left) = match closing {
            Closing::Lingering(timer, left) => (timer, left),
            Closing::No | Closing::Sending(..) => {
                io.is_ending();
                ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
                if !may_still_send {
                    return Poll::Ready(Ok(()));
                }
                let most = if is_flood { FLOOD_LINGER } else { usize::MAX };
                *closing = Closing::Lingering(Box::pin(sleep(LINGER)), most);
                return self.poll_shutdown(cx);
            }
        };
        if timer.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        let mut sink = [0; 8192];
        for _ in 0..READS_PER_POLL {
            let mut buffer = ReadBuf::new(&mut sink);
            match ready!(Pin::new(&mut *io).poll_read(cx, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() && *left > 0 => {
                    *left = left.saturating_sub(buffer.filled().len());
                }
                _ => return Poll::Ready(Ok(())),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Reads the first bytes into a buffer on the stack, so that a waiting connection has no buffer of
/// its own. Returns no bytes at the end of the stream.
pub(super) fn poll_first_bytes<IO: ClientStream>(
    io: &mut Metered<IO>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<Bytes>> {
    let mut space = [const { MaybeUninit::uninit() }; FIRST_READ];
    let mut buffer = ReadBuf::uninit(&mut space);
    ready!(Pin::new(io).poll_read(cx, &mut buffer))?;
    Poll::Ready(Ok(Bytes::copy_from_slice(buffer.filled())))
}

fn refusal(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
