//! Serves HTTP/1 connections, and hibernates them while they are idle. hyper's connection and its
//! buffers exist only from the first byte of a request until shortly after the response.

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
pub(super) mod inspect;
pub(super) mod refusal;

use std::convert::Infallible;
use std::future::Future;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper::body::Incoming;
use hyper::server::conn::http1::{Builder, UpgradeableConnection};
use hyper::service::HttpService;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWrite;

use super::activity::Activity;
use super::drive::ServeError;
use super::metered::{Metered, poll_first_bytes};
use super::response_body::ResponseBody;

use refusal::Refusal;

/// An HTTP/1 connection. Poll it to completion.
pub(super) struct Http1<'a, S: HttpService<Incoming>> {
    builder: &'a Builder,
    activity: Arc<Activity>,
    state: State<S>,
    closing: bool,
    /// Called for each request that hyper refuses.
    refused: &'a dyn Fn(&Refusal),
}

enum State<S: HttpService<Incoming>> {
    /// No byte of a request has arrived.
    Hibernating(Box<Metered>, S),
    Serving(Box<UpgradeableConnection<TokioIo<Metered>, S>>),
    /// A tunnel has taken over the connection, or it has ended.
    Detached,
}

impl<'a, S> Http1<'a, S>
where
    S: HttpService<Incoming, ResBody = ResponseBody, Error = Infallible> + Unpin,
{
    /// Creates a connection from which nothing has been read yet. `activity` must belong to `io`.
    pub(super) fn new(
        builder: &'a Builder,
        io: Metered,
        service: S,
        activity: &Arc<Activity>,
    ) -> Self {
        Self {
            builder,
            activity: Arc::clone(activity),
            state: State::Hibernating(Box::new(io), service),
            closing: false,
            refused: &|_| {},
        }
    }

    /// Sets a function that is called for each request that hyper refuses without calling the
    /// service.
    pub(super) fn on_refusal(self, refused: &'a dyn Fn(&Refusal)) -> Self {
        Self { refused, ..self }
    }

    /// Starts a graceful shutdown.
    pub(super) fn close(mut self: Pin<&mut Self>) {
        self.closing = true;
        if let State::Serving(connection) = &mut self.state {
            Pin::new(&mut **connection).graceful_shutdown();
        }
    }

    /// Drops hyper's connection unless a request is in progress. The connection must be polled
    /// afterwards.
    pub(super) fn hibernate(mut self: Pin<&mut Self>) {
        if self.closing
            || !matches!(self.state, State::Serving(_))
            || !self.activity.is_between_requests()
        {
            return;
        }
        let State::Serving(connection) = mem::replace(&mut self.state, State::Detached) else {
            return;
        };
        if let Some(parts) = connection.into_parts() {
            let mut io = parts.io.into_inner();
            // There may be blank lines before a request. Other bytes belong to the unread body of a
            // request that was answered. They must not be read as another request, so the
            // connection is closed.
            self.closing = parts.read_buf.iter().any(|byte| !matches!(byte, b'\r' | b'\n'));
            if !self.closing {
                io.unread(parts.read_buf);
            }
            self.state = State::Hibernating(Box::new(io), parts.service);
        }
    }
}

impl<S> Future for Http1<'_, S>
where
    S: HttpService<Incoming, ResBody = ResponseBody, Error = Infallible> + Unpin,
{
    type Output = Result<(), ServeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            match &mut this.state {
                State::Serving(connection) => {
                    let result = ready!(Pin::new(&mut **connection).poll(cx));
                    if let Err(error) = this.reclaim(result) {
                        return Poll::Ready(Err(error.into()));
                    }
                }
                State::Hibernating(io, _) if this.closing => {
                    return Pin::new(&mut **io).poll_shutdown(cx).map_err(ServeError::from);
                }
                State::Hibernating(io, _) => {
                    let first = ready!(poll_first_bytes(io, cx))?;
                    if first.is_empty() {
                        this.closing = true;
                    } else {
                        io.unread(first);
                        this.serve();
                    }
                }
                State::Detached => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl<S> Http1<'_, S>
where
    S: HttpService<Incoming, ResBody = ResponseBody, Error = Infallible> + Unpin,
{
    /// Takes the connection back when hyper is done with it. If hyper has refused a request, the
    /// client gets a response with the reason.
    fn reclaim(&mut self, result: hyper::Result<()>) -> hyper::Result<()> {
        let State::Serving(connection) = mem::replace(&mut self.state, State::Detached) else {
            return result;
        };
        let Some(parts) = connection.into_parts() else { return result };
        let mut io = parts.io.into_inner();
        let response = io.take_withheld();
        let refused = matches!(&result, Err(error) if error.is_parse());
        if refused {
            let response = Some(&*response).filter(|response| !response.is_empty());
            let refusal = Refusal::new(&parts.read_buf, self.activity.violation(), response);
            (self.refused)(&refusal);
            if response.is_some() {
                io.set_final_message(refusal.answer().0);
            }
        } else if !response.is_empty() {
            io.set_final_message(response);
        }
        if !io.has_final_message() {
            return result;
        }
        self.closing = true;
        self.state = State::Hibernating(Box::new(io), parts.service);
        Ok(())
    }

    fn serve(&mut self) {
        let state = mem::replace(&mut self.state, State::Detached);
        self.state = match state {
            State::Hibernating(io, service) => {
                let connection =
                    self.builder.serve_connection(TokioIo::new(*io), service).with_upgrades();
                State::Serving(Box::new(connection))
            }
            other => other,
        };
    }
}

#[cfg(test)]
mod tests;
