//! Limits the interim responses to a request, and receives those that hyper's client reads.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use http::{HeaderMap, Request, StatusCode};
use tokio::sync::mpsc;

use crate::http::body::{ContinueGate, RequestBody};
use crate::http::early_hints::{self, MAX_HINTS};
use crate::http::upstream_error::UpstreamError;

/// An endless stream of them would occupy a worker, and delay the request's timeout.
const MAX_INTERIM_RESPONSES: usize = 1000;

/// Fails if a request has had too many interim responses.
pub(super) fn check_count(count: usize) -> Result<(), UpstreamError> {
    if count > MAX_INTERIM_RESPONSES {
        return Err(UpstreamError::Protocol("it sent over 1,000 interim responses"));
    }
    Ok(())
}

/// The interim responses to a request through hyper, which reports them in the connection's task.
pub(super) struct HyperInterim {
    /// `None` only wakes the receiver.
    hints: mpsc::Receiver<Option<HeaderMap>>,
    count: Arc<AtomicUsize>,
}

impl HyperInterim {
    /// Watches a request that is not sent yet. `100 Continue` opens its gate.
    pub(super) fn new(request: &mut Request<RequestBody>, gate: Option<ContinueGate>) -> Self {
        let (sender, hints) = mpsc::channel(MAX_HINTS);
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        // If the channel is full, the receiver is already woken and has enough hints.
        hyper::ext::on_informational(request, move |response| {
            if check_count(counted.fetch_add(1, Relaxed) + 1).is_err() {
                let _ = sender.try_send(None);
            } else if let Some(hint) = early_hints::select(response.status(), response.headers()) {
                let _ = sender.try_send(Some(hint));
            } else if let Some(gate) = &gate
                && response.status() == StatusCode::CONTINUE
            {
                gate.open();
            }
        });
        Self { hints, count }
    }

    /// Passes on the hints that have arrived. The task is woken for further ones.
    pub(super) fn drain(
        &mut self,
        cx: &mut Context<'_>,
        on_hint: &dyn Fn(HeaderMap),
    ) -> Result<(), UpstreamError> {
        while let Poll::Ready(Some(hint)) = self.hints.poll_recv(cx) {
            if let Some(hint) = hint {
                on_hint(hint);
            }
        }
        check_count(self.count.load(Relaxed))
    }
}
