//! The bytes that the HTTP/2 library reads and writes.

use std::cell::{RefCell, RefMut};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::agreed::Agreed;
use crate::forward::client_stream::ClientStream;
use crate::forward::metered::Metered;

/// A client's connection, which outlives the library's. Clones are handles on the same one.
pub(super) struct Wire<IO>(Rc<RefCell<Inner<IO>>>);

struct Inner<IO> {
    io: Metered<IO>,
    agreed: Agreed,
    /// Whether the library has read all that has arrived.
    is_drained: bool,
    /// Whether anything was read since [`Wire::take_heard`].
    heard: bool,
    /// During a rehearsal: what the library reads. What it writes is discarded.
    script: Option<Bytes>,
}

impl<IO> Wire<IO> {
    pub(super) fn new(io: Metered<IO>) -> Self {
        let agreed = Agreed::new();
        Self(Rc::new(RefCell::new(Inner {
            io,
            agreed,
            is_drained: false,
            heard: false,
            script: None,
        })))
    }

    /// The connection itself, for the time without a library.
    pub(super) fn io(&self) -> RefMut<'_, Metered<IO>> {
        RefMut::map(self.0.borrow_mut(), |inner| &mut inner.io)
    }

    pub(super) fn agreed(&self) -> RefMut<'_, Agreed> {
        RefMut::map(self.0.borrow_mut(), |inner| &mut inner.agreed)
    }

    /// Whether another connection of the library could go on from here. If so, frees what that one
    /// won't need.
    pub(super) fn settle(&self) -> bool {
        let mut inner = self.0.borrow_mut();
        inner.is_drained && inner.agreed.settle()
    }

    /// Whether the client has sent anything since the last call.
    pub(super) fn take_heard(&self) -> bool {
        std::mem::take(&mut self.0.borrow_mut().heard)
    }

    /// Cuts the library off from the client, and lets it read these bytes instead.
    pub(super) fn rehearse(&self, script: Vec<u8>) {
        self.0.borrow_mut().script = Some(script.into());
    }

    /// Connects the library with the client again. Returns whether it has read all of the script.
    pub(super) fn end_rehearsal(&self) -> bool {
        self.0.borrow_mut().script.take().is_some_and(|left| left.is_empty())
    }
}

impl<IO> Clone for Wire<IO> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<IO: ClientStream> AsyncRead for Wire<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.borrow_mut();
        if let Some(script) = &mut inner.script {
            if script.is_empty() {
                return Poll::Pending;
            }
            buffer.put_slice(&script.split_to(script.len().min(buffer.remaining())));
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut inner.io).poll_read(cx, buffer);
        inner.is_drained = read.is_pending();
        inner.heard |= read.is_ready();
        inner.agreed.received(&buffer.filled()[before..]);
        read
    }
}

impl<IO: ClientStream> AsyncWrite for Wire<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let inner = &mut *self.0.borrow_mut();
        if inner.script.is_some() {
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        let written = ready!(Pin::new(&mut inner.io).poll_write_vectored(cx, slices))?;
        let mut left = written;
        for slice in slices {
            let taken = left.min(slice.len());
            inner.agreed.sent(&slice[..taken]);
            left -= taken;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.borrow().io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self.0.borrow_mut() {
            Inner { script: Some(_), .. } => Poll::Ready(Ok(())),
            Inner { io, .. } => Pin::new(io).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self.0.borrow_mut() {
            Inner { script: Some(_), .. } => Poll::Ready(Ok(())),
            Inner { io, .. } => Pin::new(io).poll_shutdown(cx),
        }
    }
}
