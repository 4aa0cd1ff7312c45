//! An HTTP/1.1 connection to an upstream.
//!
//! Most requests are direct: the connection's task writes them and reads the head of the response
//! ([`exchange`]), and the request's task reads the body ([`direct`]). So a busy worker makes its
//! writes in a row, and a local peer is woken once for all of them. Reading the head in the
//! request's task would save instructions, but take more time.
//!
//! hyper's client needs three channels and its own buffers. For chunked uploads, `100 Continue`,
//! upgrades and original header case, the stream is lent to it until the next direct request.

mod decode;
mod direct;
mod exchange;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
mod head;
#[cfg(test)]
mod tests;
mod upload;

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::BytesMut;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::client::conn::http1::{self, Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) use direct::DirectBody;
use exchange::Exchange;
use head::{Head, HeadReader};

use super::body::UpstreamBody;
use super::head::diagnose;
use super::lease::UnknownLength;
use super::no_response::NoResponse;
use super::stream::{ExchangeTracker, Resettable, Stream};
use crate::boxed;
use crate::http::body::RequestBody;
use crate::http::headers::{ForwardedHeaders, content_length, loops};
use crate::http::upstream_error::UpstreamError;

/// The most requests that wait for their connections' tasks. The state of more would leave the
/// processor's cache meanwhile, so their own tasks do the I/O.
const MAX_BATCH: usize = 32;

thread_local! {
    /// Each request that waits for its connection's task holds a clone.
    static BATCH: Rc<()> = Rc::new(());
    /// Each request that waits for its response holds a clone. A lone one needs no batch.
    static WAITING: Rc<()> = Rc::new(());
}

/// The handle for sending requests. Dropping it aborts a direct exchange.
pub(super) struct Http1 {
    shared: Rc<RefCell<Shared>>,
    /// Set while the stream is lent to hyper.
    hyper: Option<Box<SendRequest<RequestBody>>>,
    keeps_header_case: bool,
}

/// State shared by the handle, the connection's task and the body of a direct response.
struct Shared {
    state: State,
    exchange: Exchange,
    batch: Option<Rc<()>>,
    /// The result of `exchange`, until the request's task takes it.
    response: Option<Result<(Head, BytesMut), Box<NoResponse>>>,
    /// Set from the end of a direct response until the next request is written.
    ending: Option<Ending>,
    /// The task that waits for the response or its body.
    reader: Waker,
    tracker: ExchangeTracker,
    task: Waker,
    builder: Rc<Builder>,
}

/// The state that a connection enters once its upload is complete too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    KeepAlive,
    Close,
}

enum State {
    Direct(Resettable),
    Lent(Box<http1::Connection<TokioIo<Resettable>, RequestBody>>),
    /// Lent to hyper for an upgrade. hyper does not give such a stream back.
    Upgradable(Pin<Box<dyn Future<Output = hyper::Result<()>>>>),
    Closed,
}

impl Http1 {
    /// Returns the handle, and the future that must run in a task until the connection is closed.
    pub(super) fn new(
        stream: Stream,
        builder: Rc<Builder>,
        keeps_header_case: bool,
    ) -> (Self, impl Future<Output = hyper::Result<()>>) {
        let tracker = ExchangeTracker::default();
        let shared = Rc::new(RefCell::new(Shared {
            state: State::Direct(Resettable::new(stream, tracker.clone())),
            exchange: Exchange::default(),
            batch: None,
            response: None,
            ending: None,
            reader: Waker::noop().clone(),
            tracker,
            task: Waker::noop().clone(),
            builder,
        }));
        let handle = Self { shared: Rc::clone(&shared), hyper: None, keeps_header_case };
        (handle, poll_fn(move |cx| shared.borrow_mut().poll_task(cx)))
    }

    pub(super) fn is_closed(&self) -> bool {
        match &self.hyper {
            Some(sender) => sender.is_closed(),
            None => matches!(self.shared.borrow().state, State::Closed),
        }
    }

    /// Whether the previous exchange is complete.
    pub(super) fn is_ready(&self) -> bool {
        match &self.hyper {
            Some(sender) => sender.is_ready(),
            None => {
                let shared = self.shared.borrow();
                shared.ending.is_some()
                    && !shared.exchange.is_uploading()
                    && !shared.exchange.is_queued()
            }
        }
    }

    /// Whether this request would be sent without hyper.
    pub(super) fn sends_directly(&self, request: &Request<RequestBody>) -> bool {
        let headers = request.headers();
        let body = request.body();
        let is_announced = |len| content_length(headers) == Some(len);
        let needs_hyper = |name| name == UPGRADE || (name == TRANSFER_ENCODING && !body.is_empty());
        (body.is_empty() || body.ungated_len().is_some_and(is_announced))
            && !self.keeps_header_case
            && request.method() != Method::CONNECT
            && !headers.keys().any(needs_hyper)
            && !matches!(self.shared.borrow().state, State::Upgradable(_))
    }

    /// Sends a request on a connection that is new or [ready](Self::is_ready). The connection is
    /// reset if it is dropped before [`Self::request_done`] was called. `on_hint` gets the Early
    /// Hints of a direct request.
    pub(super) async fn send(
        &mut self,
        request: Box<Request<RequestBody>>,
        forwarded: Option<Rc<ForwardedHeaders>>,
        on_hint: &dyn Fn(HeaderMap),
    ) -> Result<Box<Response<UpstreamBody>>, NoResponse> {
        request.body().set_send_queue(self.shared.borrow().tracker.send_queue());
        if forwarded.is_none() && !self.sends_directly(&request) {
            return Box::pin(self.send_with_hyper(request)).await.map(Box::new);
        }
        self.reclaim();
        let mut is_delegated = self.shared.borrow_mut().queue(request, forwarded);
        let _waiting = WAITING.with(Rc::clone);
        poll_fn(|cx| {
            let mut shared = self.shared.borrow_mut();
            if !is_delegated {
                shared.reader = Waker::noop().clone();
                shared.drive(cx);
                // An upload may outlast its response.
                is_delegated = shared.exchange.is_uploading();
                if is_delegated {
                    shared.task.wake_by_ref();
                }
            }
            if !shared.exchange.hints.is_empty() {
                mem::take(&mut shared.exchange.hints).into_iter().for_each(on_hint);
            }
            let Some(result) = shared.response.take() else {
                shared.reader.clone_from(cx.waker());
                return Poll::Pending;
            };
            let allows_reuse = shared.exchange.allows_reuse();
            drop(shared);
            let (Head { response, decoder, is_keep_alive }, buffer) =
                result.map_err(|error| *error)?;
            let body = DirectBody::new(
                Rc::clone(&self.shared),
                decoder,
                buffer,
                is_keep_alive && allows_reuse,
            );
            Poll::Ready(Ok(boxed::new_with(|| response.map(|()| UpstreamBody::Direct(body)))))
        })
        .await
    }

    /// Records that the response was read completely.
    pub(super) fn request_done(&self) {
        self.shared.borrow().tracker.end();
    }

    /// Closes the connection without a reset, although no response has arrived.
    pub(super) fn close(&mut self) {
        self.request_done();
        self.reclaim();
        self.shared.borrow_mut().close();
    }

    async fn send_with_hyper(
        &mut self,
        mut request: Box<Request<RequestBody>>,
    ) -> Result<Response<UpstreamBody>, NoResponse> {
        if !self.shared.borrow_mut().begin() {
            return Err(NoResponse::unsent(UpstreamError::Closed, request));
        }
        loops::add_first_pass(request.headers_mut());
        if let Err(error) = self.lend(request.headers().contains_key(UPGRADE)).await {
            return Err(NoResponse::unsent(error.into(), request));
        }
        let Some(sender) = &mut self.hyper else {
            return Err(NoResponse::unsent(UpstreamError::Closed, request));
        };
        let tracker = self.shared.borrow().tracker.clone();
        tracker.start_capture();
        let sent = sender.try_send_request(*request).await;
        let received = tracker.end_capture();
        match sent {
            Ok(mut response) => {
                if response.headers().contains_key(TRANSFER_ENCODING) {
                    restore_content_length(&mut response, &received);
                }
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    tracker.end();
                }
                Ok(response.map(UpstreamBody::Hyper))
            }
            Err(error) if error.error().is_parse_too_large() => {
                Err(UpstreamError::Protocol(head::TOO_LARGE).into())
            }
            Err(error) => {
                // hyper's errors lack details, so parse the response again.
                let mut reader = HeadReader::new(&Method::GET);
                let parsed = reader.push(&received, &mut None, &mut Vec::new());
                if error.error().is_parse() {
                    let unknown = || UpstreamError::Protocol(diagnose(&received));
                    return Err(parsed.err().unwrap_or_else(unknown).into());
                }
                Err(NoResponse { has_partial_head: reader.has_begun(), ..error.into() })
            }
        }
    }

    /// Lends the stream to hyper, unless hyper already has it.
    async fn lend(&mut self, may_upgrade: bool) -> hyper::Result<()> {
        let builder = Rc::clone(&self.shared.borrow().builder);
        let state = mem::replace(&mut self.shared.borrow_mut().state, State::Closed);
        let state = match state {
            // An HTTP/1 handshake does no I/O, so no other task sees the state in between.
            State::Direct(stream) => {
                let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
                self.hyper = Some(Box::new(sender));
                self.shared.borrow().task.wake_by_ref();
                State::Lent(Box::new(connection))
            }
            state => state,
        };
        self.shared.borrow_mut().state = match state {
            State::Lent(lent) if may_upgrade => State::Upgradable(Box::pin(lent.with_upgrades())),
            state => state,
        };
        Ok(())
    }

    /// Takes the stream back from hyper, if it was lent.
    fn reclaim(&mut self) {
        if self.hyper.take().is_none() {
            return;
        }
        let mut shared = self.shared.borrow_mut();
        if let State::Lent(connection) = mem::replace(&mut shared.state, State::Closed) {
            let parts = connection.into_parts();
            if parts.read_buf.is_empty() {
                shared.state = State::Direct(parts.io.into_inner());
                shared.ending = Some(Ending::KeepAlive);
            }
        }
    }
}

impl Drop for Http1 {
    fn drop(&mut self) {
        // A response body may outlive the handle, and must not keep the socket open.
        if self.hyper.is_none() {
            let mut shared = self.shared.borrow_mut();
            shared.state = State::Closed;
            shared.exchange = Exchange::default();
        }
    }
}

impl Shared {
    /// Drives the current exchange, or closes an idle stream when the server does.
    fn poll_task(&mut self, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.task.clone_from(cx.waker());
        self.batch = None;
        self.drive(cx);
        let result = match &mut self.state {
            State::Direct(_) => return Poll::Pending,
            State::Lent(connection) => ready!(Pin::new(&mut **connection).poll(cx)),
            State::Upgradable(connection) => ready!(connection.as_mut().poll(cx)),
            State::Closed => Ok(()),
        };
        self.close();
        Poll::Ready(result)
    }

    /// Accepts a direct request. Returns whether the connection's task will drive it.
    fn queue(
        &mut self,
        request: Box<Request<RequestBody>>,
        forwarded: Option<Rc<ForwardedHeaders>>,
    ) -> bool {
        self.response = None;
        self.exchange.queue(request, forwarded);
        if matches!(self.state, State::Closed) {
            self.abort(UpstreamError::Closed);
            return false;
        }
        if WAITING.with(Rc::strong_count) == 1 {
            return false;
        }
        self.batch = Some(BATCH.with(Rc::clone)).filter(|it| Rc::strong_count(it) <= 1 + MAX_BATCH);
        self.batch.as_ref().inspect(|_| self.task.wake_by_ref()).is_some()
    }

    /// Does the I/O of a direct exchange, up to the head of the response and the end of the upload.
    fn drive(&mut self, cx: &mut Context<'_>) {
        if self.exchange.is_queued() {
            self.begin();
        }
        let State::Direct(stream) = &mut self.state else { return };
        match self.exchange.poll(cx, stream) {
            Poll::Ready(Ok(head)) => self.deliver(Ok(head)),
            Poll::Ready(Err(error)) => self.abort(error),
            Poll::Pending if !self.exchange.hints.is_empty() => self.reader.wake_by_ref(),
            Poll::Pending => self.settle(),
        }
    }

    /// Passes a result to the request's task, unless that has yet to take an earlier one.
    fn deliver(&mut self, result: Result<(Head, BytesMut), Box<NoResponse>>) {
        self.response.get_or_insert(result);
        mem::replace(&mut self.reader, Waker::noop().clone()).wake();
    }

    /// Begins an exchange. Returns `false` if the server has closed the connection.
    fn begin(&mut self) -> bool {
        if self.ending.take().is_some() && !self.is_quiet() {
            self.close();
        }
        self.tracker.begin();
        !matches!(self.state, State::Closed)
    }

    /// Records that a direct response is complete.
    fn finish(&mut self, is_reusable: bool) {
        self.ending = Some(if is_reusable { Ending::KeepAlive } else { Ending::Close });
        self.reader = Waker::noop().clone();
        self.settle();
    }

    /// Closes the connection after a complete response, unless it is still of use.
    fn settle(&mut self) {
        let Some(ending) = self.ending else { return };
        let is_reusable = ending == Ending::KeepAlive && self.exchange.allows_reuse();
        if !((is_reusable || self.exchange.is_uploading()) && self.is_quiet()) {
            self.close();
        }
    }

    /// Whether the server has neither closed the stream nor sent anything. Unrequested bytes would
    /// be taken for the next response. The connection's task is woken when that changes.
    fn is_quiet(&mut self) -> bool {
        let State::Direct(stream) = &mut self.state else { return false };
        let mut byte = [0];
        let read =
            poll_fn(|cx| Pin::new(stream.inner()).poll_read(cx, &mut ReadBuf::new(&mut byte)));
        // A task that has used up its budget would see any stream as quiet.
        let read = std::pin::pin!(tokio::task::coop::unconstrained(read));
        read.poll(&mut Context::from_waker(&self.task)).is_pending()
    }

    /// Closes the connection gracefully, as far as that is possible without waiting.
    fn close(&mut self) {
        if let State::Direct(stream) = &mut self.state {
            let _ = Pin::new(stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
        self.abort(UpstreamError::Closed);
    }

    /// Drops the stream, and fails any direct exchange.
    fn abort(&mut self, error: UpstreamError) {
        self.state = State::Closed;
        self.ending = None;
        let failure = Box::new(self.exchange.abort(error));
        self.deliver(Err(failure));
    }

    /// Returns the stream of a direct exchange.
    fn stream(&mut self) -> Result<&mut Stream, UpstreamError> {
        match &mut self.state {
            State::Direct(stream) => Ok(stream.inner()),
            _ => Err(UpstreamError::Closed),
        }
    }
}

/// Restores the `Content-Length` that hyper removes beside `Transfer-Encoding`, from the first
/// bytes of the response. With both, its end is uncertain, so its connection must not be reused.
fn restore_content_length<B>(response: &mut Response<B>, received: &[u8]) {
    // With HEAD, the reader does not judge the framing.
    let parsed = HeadReader::new(&Method::HEAD).push(received, &mut None, &mut Vec::new());
    let Ok(Some((head, _))) = parsed else {
        response.extensions_mut().insert(UnknownLength);
        return;
    };
    for length in head.response.headers().get_all(CONTENT_LENGTH) {
        response.headers_mut().append(CONTENT_LENGTH, length.clone());
    }
}
