//! The I/O layer between the client connection and hyper or h2, which meters, inspects and rewrites
//! bytes.

use std::io;
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tracing::debug;

use super::activity::Activity;
use super::client_stream::BoxedStream;
use super::http1::inspect::Inspector;
use super::http1::refusal::hyper_error_response_len;
use super::http2::inspect::{Http2Inspector, Received, Refused};
use super::linger::{Linger, Until};
use super::raw_target::percent_encode;
use crate::metrics::RefusedRequest;
use crate::observe::refused_requests::RefusedRequests;
use crate::pace::Pace;
use crate::peers::transport::{RecordPosition, Transport};
use crate::slices::{append, poll_write_plaintext, poll_write_slices, wipe};

/// The maximum size of the read that wakes a hibernating connection.
pub(super) const FIRST_READ_SIZE: usize = 8192;

/// An upload that has paused this long will probably do so again, so its empty buffer is released.
const SLOW_UPLOAD_PAUSE: Duration = Duration::from_millis(200);

/// The most bytes that are joined: as many as rustls accepts at once.
const MAX_JOINED: usize = 64 * 1024;

/// A client connection that records transfer times, and [lingers](Linger) when it is shut down.
pub(super) struct Metered {
    io: BoxedStream,
    activity: Arc<Activity>,
    inspection: Inspection,
    /// Bytes that were read and inspected, and must be read again.
    unread: Bytes,
    /// Why further input is refused.
    refused: Option<&'static str>,
    /// A response that may be one of hyper's built-in errors. It is withheld until that is known.
    withheld: Vec<u8>,
    /// Bytes that are sent before the next write: joined frames, or a withheld response that turned
    /// out to be genuine.
    released: Vec<u8>,
    /// Whether an HTTP/1 client has finished sending but still waits for a response.
    half_closed: bool,
    /// Whether the kernel may delay ACKs, as it does after a write.
    delays_acks: bool,
    /// Whether the last read was a successful `poll_read`. tokio-rustls may then have stored an
    /// error, which only the next one returns.
    is_bulk: bool,
    /// Whether bytes have arrived after a [`SLOW_UPLOAD_PAUSE`], and no read has waited since.
    has_paused: bool,
    closing: Closing,
    /// The speed of HTTP/1 uploads.
    pace: Pace,
}

/// The protocol-specific inspector of a connection.
pub(super) enum Inspection {
    /// Refuses HTTP/1 requests whose framing is ambiguous.
    Http1(Inspector),
    /// Closes HTTP/2 connections that flood, and rewrites requests that h2 would needlessly reject.
    Http2(Box<Http2Inspector>, RefusalReporter),
    /// The connection has become a tunnel.
    Nothing,
}

/// Reports requests that h2 refused.
pub(super) struct RefusalReporter {
    pub(super) client: IpAddr,
    pub(super) refused: Arc<RefusedRequests>,
}

enum Closing {
    No,
    /// Sending a final message. Holds its bytes and the number already sent.
    Sending(Vec<u8>, usize),
    /// Waiting before the write side is shut down, and after that.
    Pausing(Linger),
    Lingering(Linger),
}

impl Metered {
    pub(super) fn new(io: BoxedStream, activity: Arc<Activity>, inspection: Inspection) -> Self {
        activity.send_queue.set_socket(io.tcp());
        Self {
            io,
            activity,
            inspection,
            unread: Bytes::new(),
            refused: None,
            withheld: Vec::new(),
            released: Vec::new(),
            half_closed: false,
            delays_acks: true,
            is_bulk: false,
            has_paused: false,
            closing: Closing::No,
            pace: Pace::default(),
        }
    }

    pub(super) fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Pushes bytes back, so that the next read returns them.
    pub(super) fn unread(&mut self, bytes: Bytes) {
        // Even an empty slice would keep its whole buffer in memory.
        self.unread = match (bytes.is_empty(), self.unread.is_empty()) {
            (true, true) => Bytes::new(),
            (true, false) => return,
            (false, true) => bytes,
            (false, false) => [&bytes[..], &self.unread].concat().into(),
        };
    }

    /// Takes the withheld response, which may be one of hyper's built-in errors.
    pub(super) fn take_withheld(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.withheld)
    }

    /// Whether something must be sent before the connection is closed.
    pub(super) fn has_final_message(&self) -> bool {
        matches!(self.closing, Closing::Sending(..))
    }

    /// Sets the final message to send before the connection is closed.
    pub(super) fn set_final_message(&mut self, message: Vec<u8>) {
        self.activity.mark_undelivered();
        self.closing = Closing::Sending(message, 0);
    }

    /// Whether the pushed-back bytes keep a buffer alive.
    #[cfg(test)]
    pub(super) fn keeps_buffer(&self) -> bool {
        self.unread.is_unique()
    }

    /// Inspects the bytes that were read into `buffer` from `start` on.
    fn inspect(&mut self, buffer: &mut ReadBuf<'_>, start: usize) -> io::Result<()> {
        if self.activity.is_upgraded() {
            self.inspection = Inspection::Nothing;
        }
        let read = &buffer.filled()[start..];
        match &mut self.inspection {
            Inspection::Nothing => {}
            Inspection::Http2(inspection, _) => {
                inspection.guard_mut().earn_for_chunks(self.activity.take_chunks());
                match inspection.received(read, self.activity.last_transfer_millis(), || {
                    self.activity.raw_paths()
                }) {
                    Received::Unchanged => {}
                    Received::Changed(bytes) => self.replace(buffer, start, bytes),
                    Received::Flood(flood) => {
                        self.activity.record_abuse(flood.abuse);
                        self.refused = Some("too many frames of one kind");
                        // h2 now behaves as if the client had closed the connection here: it ends
                        // all streams, and then the connection.
                        buffer.set_filled(start + flood.offset);
                    }
                }
            }
            Inspection::Http1(inspector) => {
                let inspected = inspector.inspect(read);
                let to_encode = inspector.take_illegal_positions();
                let mut result = Ok(());
                match inspected {
                    Ok(()) => {
                        self.activity.count_heads(inspector.heads(), inspector.is_within_request());
                    }
                    Err(violation) => {
                        self.activity.mark_closing();
                        self.activity.record_violation(violation.reason);
                        debug!(reason = violation.reason, "request refused");
                        self.refused = Some(violation.reason);
                        let offset = start + violation.offset;
                        if violation.in_head {
                            // No head may contain a zero byte, so hyper responds with 400 and
                            // closes the connection.
                            buffer.filled_mut()[offset] = 0;
                            buffer.set_filled(offset + 1);
                        } else {
                            // The preceding bytes may hold a head and the start of its body. The
                            // body is then truncated, which also results in a 400 response.
                            buffer.set_filled(offset);
                            if offset == start {
                                result = Err(refusal(violation.reason));
                            }
                        }
                    }
                }
                if !to_encode.is_empty() {
                    let read = &buffer.filled()[start..];
                    let bytes = percent_encode(
                        read,
                        to_encode.into_iter().filter(|&offset| offset < read.len()),
                    );
                    self.replace(buffer, start, bytes);
                }
                return result;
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

    /// Returns how long to linger. A tunnel still relays what its client sends after a half-close.
    fn linger_until(&self) -> Option<Until> {
        Some(match &self.inspection {
            Inspection::Http1(inspector) if !self.activity.is_upgraded() => {
                if self.activity.may_still_send() || inspector.is_within_request() {
                    Until::Silent
                } else {
                    Until::Delivered
                }
            }
            Inspection::Http2(inspector, _) => inspector.linger_until(),
            Inspection::Http1(_) | Inspection::Nothing => return None,
        })
    }

    /// Returns the initial closing state. A flooding HTTP/2 client is sent a `GOAWAY` with the
    /// reason.
    fn close(&self) -> Closing {
        match &self.inspection {
            Inspection::Http2(inspection, _) if self.refused.is_some() => {
                inspection.guard().go_away().map_or(Closing::No, |frame| Closing::Sending(frame, 0))
            }
            Inspection::Http2(inspection, _) if inspection.linger_until() != Until::ErrorRead => {
                Closing::Pausing(Linger::new(Until::Processed))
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
        if matches!(self.inspection, Inspection::Http1(_)) {
            self.activity.mark_undelivered();
        }
        if let Poll::Ready(Ok(count @ 1..)) = written {
            self.delays_acks = true;
            self.activity.record_write();
            self.activity.mark_written();
            if let Inspection::Http2(inspection, reporter) = &mut self.inspection {
                let mut remaining = count;
                for slice in slices {
                    let len = remaining.min(slice.len());
                    inspection.sent(&slice[..len], |refused| reporter.report(refused));
                    remaining -= len;
                }
                if let Some(abuse) = inspection.guard().abuse() {
                    self.activity.record_abuse(abuse);
                }
            }
        } else if written.is_pending() {
            self.activity.mark_written();
        }
        written
    }

    /// Withholds a built-in error response of hyper, if `slices` ends with one.
    fn withhold(&mut self, slices: &[io::IoSlice<'_>]) -> Withheld {
        if !matches!(self.inspection, Inspection::Http1(_)) || !self.activity.hyper_may_respond() {
            return Withheld::Nothing;
        }
        let total_len = slices.iter().map(|slice| slice.len()).sum::<usize>();
        let error_len = hyper_error_response_len(slices);
        if error_len == 0 {
            return Withheld::Nothing;
        }
        if error_len < total_len {
            return Withheld::After(total_len - error_len);
        }
        self.withheld = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        Withheld::All(total_len)
    }
}

/// Which part of a write is withheld.
enum Withheld {
    Nothing,
    /// Everything after this many bytes.
    After(usize),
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
        self.refused.refused_unparsed(self.client, refused, &reason);
    }
}

impl Metered {
    /// Like a write, but the bytes wait for a flush, unless there are many.
    pub(super) fn poll_join(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.released.is_empty() || self.released.len() == MAX_JOINED {
            // Nothing is collected for a client that is not reading.
            ready!(Pin::new(&mut *self).poll_flush(cx))?;
        }
        let before = self.released.len();
        self.released.reserve_exact(MAX_JOINED - before);
        for slice in slices {
            let space = MAX_JOINED - self.released.len();
            append(&mut self.released, &slice[..slice.len().min(space)]);
        }
        self.record_written(Poll::Ready(Ok(self.released.len() - before)), slices)
    }

    /// Writes the bytes that must be sent before anything else.
    fn poll_write_released(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.released.is_empty() {
            let slices = [io::IoSlice::new(&self.released)];
            let written = ready!(poll_send(&mut self.io, cx, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let rest = self.released[written..].to_vec();
            wipe(std::mem::replace(&mut self.released, rest));
            self.activity.record_write();
        }
        Poll::Ready(Ok(()))
    }

    /// Reads one chunk, or all that have arrived for a tunnel or an incomplete HTTP/1 request.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = match self.inspection {
            Inspection::Nothing => Pin::new(&mut self.io).poll_read(cx, buffer),
            Inspection::Http1(_) if self.is_bulk || self.activity.is_within_request() => {
                self.pace.poll_read(&mut self.io, cx, buffer)
            }
            _ => return self.io.poll_chunk(cx, buffer),
        };
        self.is_bulk = read.is_ready();
        read
    }

    /// Fails if an HTTP/1 client has left during its request, which cancels that. A request with a
    /// body is delivered first. hyper's own check would allocate a buffer for each request. Like
    /// it, this stops at a pipelined request.
    fn check_connected(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !matches!(self.inspection, Inspection::Http1(_)) {
            return Ok(());
        }
        if !self.activity.is_client_gone()
            && self.activity.is_answering_last_request()
            && self.unread.is_empty()
            && self.refused.is_none()
        {
            match poll_first_bytes(self, cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(next)) if !next.is_empty() => self.unread(next),
                Poll::Ready(Err(error)) if !self.activity.has_pending_uploads() => {
                    return Err(error);
                }
                Poll::Ready(_) => {
                    self.activity.record_upload();
                    self.activity.record_close();
                    self.activity.mark_client_gone();
                    cx.waker().wake_by_ref();
                }
            }
        }
        if self.activity.is_client_gone() && !self.activity.has_pending_uploads() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

impl Drop for Metered {
    fn drop(&mut self) {
        self.activity.send_queue.set_socket(None);
        wipe(std::mem::take(&mut self.released));
    }
}

impl Transport for Metered {
    fn tcp(&self) -> Option<&TcpStream> {
        self.io.tcp()
    }

    fn records(&self) -> Option<RecordPosition> {
        self.io.records()
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.withheld.is_empty() {
            // hyper is still reading, so it has not rejected a request.
            self.released = self.take_withheld();
            ready!(self.poll_write_released(cx))?;
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        }
        if !self.unread.is_empty() {
            let len = buffer.remaining().min(self.unread.len());
            buffer.put_slice(&self.unread.split_to(len));
            return Poll::Ready(Ok(()));
        }
        if let Some(reason) = self.refused {
            let is_http2 = matches!(self.inspection, Inspection::Http2(..));
            return Poll::Ready(if is_http2 { Ok(()) } else { Err(refusal(reason)) });
        }
        let before = buffer.filled().len();
        loop {
            let read = self.poll_receive(cx, buffer);
            if buffer.filled().len() > before {
                let pause = self.activity.record_read();
                self.has_paused |= self.is_bulk && pause >= SLOW_UPLOAD_PAUSE;
                self.inspect(buffer, before)?;
                if buffer.filled().len() == before && self.refused.is_none() {
                    // All bytes were held back until more arrive.
                    continue;
                }
                return read;
            }
            if read.is_pending()
                && std::mem::take(&mut self.has_paused)
                && self.activity.is_within_request()
            {
                handshake_fiber::release_pages(buffer.initialize_unfilled());
            }
            if read.is_pending() && self.activity.is_within_request() && self.delays_acks {
                // With Nagle's algorithm, the client holds back the rest of its request until the
                // start is acknowledged. A delayed ACK would take 40 ms.
                self.delays_acks = false;
                self.io.acknowledge();
            }
            if let (Poll::Ready(Ok(())), Inspection::Http1(_)) = (&read, &self.inspection)
                && buffer.remaining() > 0
                && self.activity.has_pending_response()
            {
                // The client has either finished sending or disconnected.
                self.half_closed = true;
                ready!(self.io.poll_disconnect(cx));
            }
            return read;
        }
    }
}

impl AsyncWrite for Metered {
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
        if self.activity.is_client_gone() {
            // A failed write would make hyper drop the request that is being delivered.
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        if !self.released.is_empty() {
            ready!(self.poll_write_released(cx))?;
        }
        match self.withhold(slices) {
            Withheld::Nothing => {}
            Withheld::All(length) => return Poll::Ready(Ok(length)),
            Withheld::After(length) => {
                let Some(first) = slices.iter().find(|slice| !slice.is_empty()) else {
                    return Poll::Ready(Ok(0));
                };
                let first = &first[..first.len().min(length)];
                let written = Pin::new(&mut self.io).poll_write(cx, first);
                return self.record_written(written, &[io::IoSlice::new(first)]);
            }
        }
        let written = poll_send(&mut self.io, cx, slices);
        self.record_written(written, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_released(cx))?;
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        if let (Some(buffer), Inspection::Http1(_)) =
            (self.activity.send_buffer(), &self.inspection)
            && buffer.set_blocked(flushed.is_pending())
        {
            cx.waker().wake_by_ref();
        }
        if matches!(flushed, Poll::Ready(Ok(()))) {
            self.activity.mark_flushed();
            if self.half_closed && !self.activity.has_pending_response() {
                // EOF was hidden from hyper. Wake it, so that it reads again and sees it.
                self.half_closed = false;
                cx.waker().wake_by_ref();
            }
        }
        // hyper flushes whenever it is polled.
        self.check_connected(cx)?;
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity.mark_closing();
        if !self.withheld.is_empty() {
            // The owner of the connection takes the response, decides what is sent instead, and
            // closes the connection.
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_write_released(cx))?;
        let until = self.linger_until();
        if matches!(self.closing, Closing::No) {
            self.closing = self.close();
        }
        let Self { io, closing, activity, .. } = &mut *self;
        if let Closing::Sending(frame, sent) = closing {
            while *sent < frame.len() {
                match ready!(Pin::new(&mut *io).poll_write(cx, &frame[*sent..]))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    written => *sent += written,
                }
            }
        }
        if let Closing::Pausing(linger) = closing {
            ready!(linger.poll(cx, io, activity));
        }
        if let Closing::Lingering(linger) = closing {
            return linger.poll(cx, io, activity).map(Ok);
        }
        io.prepare_shutdown();
        ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
        activity.mark_flushed();
        let Some(until) = until else { return Poll::Ready(Ok(())) };
        *closing = Closing::Lingering(Linger::new(until));
        self.poll_shutdown(cx)
    }
}

fn poll_send(
    io: &mut BoxedStream,
    cx: &mut Context<'_>,
    slices: &[io::IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    if io.has_tls() {
        poll_write_plaintext(Pin::new(io), cx, slices)
    } else {
        poll_write_slices(Pin::new(io), cx, slices)
    }
}

/// Reads the first bytes into a buffer on the stack, so that a waiting connection has no buffer of
/// its own. Returns no bytes at the end of the stream.
pub(super) fn poll_first_bytes(io: &mut Metered, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
    let mut storage = [const { MaybeUninit::uninit() }; FIRST_READ_SIZE];
    let mut buffer = ReadBuf::uninit(&mut storage);
    ready!(Pin::new(io).poll_read(cx, &mut buffer))?;
    Poll::Ready(Ok(Bytes::copy_from_slice(buffer.filled())))
}

fn refusal(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
