//! The thread that sends spans to the collector (OTLP specification, "OTLP/HTTP").

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::Full;
use rustls::ClientConfig;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::encode;
use super::span::Span;
use crate::config::{CollectorUrl, TraceSettings};
use crate::metrics::{SpanResult, Spans};
use crate::outgoing::http_client::{self, exchange, retry_after};
use crate::throttle::Throttle;

/// A request that has this many spans takes no further batch.
pub(super) const LARGEST: usize = 512;

/// How long one request may take, from resolving the name to the end of the response.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before a batch is sent again. It doubles each time, up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// See [`FIRST_PAUSE`].
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// How long the proxy tries to send a batch.
const LONGEST_TRY: Duration = Duration::from_secs(60);

/// Longest response that is read: it says how many spans were refused, and why.
const LONGEST_RESPONSE: usize = 64 * 1024;

/// What the sending thread needs.
pub(super) struct Sender {
    settings: TraceSettings,
    headers: HeaderMap,
    tls: Option<Arc<ClientConfig>>,
    counts: Arc<Spans>,
    /// Whether the collector answers at the path that the endpoint has, not at `/v1/traces` below
    /// it.
    as_written: Cell<bool>,
    /// Whether the collector took none of the last request, and the log says so.
    refused: Cell<bool>,
    log_throttle: Throttle,
    /// Becomes true when the process ends.
    stopped: watch::Receiver<bool>,
}

/// Why a batch was not taken.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("it can't be asked: {0}")]
    Unreachable(io::Error),
    #[error("it did not answer within {REQUEST_TIMEOUT:?}")]
    Silent,
    #[error("it answered {status}")]
    Status { status: StatusCode, retry_after: Option<Duration> },
}

impl Refusal {
    /// Returns how long to wait before the batch is sent again: `own`, or longer if the collector
    /// says so. `None` if sending it again is of no use (OTLP specification, "Failures").
    fn pause(&self, own: Duration) -> Option<Duration> {
        match *self {
            Self::Unreachable(_) | Self::Silent => Some(own),
            Self::Status { status, retry_after } => {
                let passes = matches!(
                    status,
                    StatusCode::TOO_MANY_REQUESTS
                        | StatusCode::BAD_GATEWAY
                        | StatusCode::SERVICE_UNAVAILABLE
                        | StatusCode::GATEWAY_TIMEOUT
                );
                // At least `own`: a collector whose clock is behind asks for no pause.
                passes.then(|| retry_after.map_or(own, |asked| asked.max(own)))
            }
        }
    }
}

impl Sender {
    pub(super) fn new(
        settings: &TraceSettings,
        headers: &HeaderMap,
        tls: Option<Arc<ClientConfig>>,
        counts: &Arc<Spans>,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        Self {
            settings: settings.clone(),
            headers: headers.clone(),
            tls,
            counts: Arc::clone(counts),
            as_written: Cell::new(false),
            refused: Cell::new(false),
            log_throttle: Throttle::bursts(2, Duration::from_secs(60)),
            stopped,
        }
    }

    /// Starts the thread. The receiver that it returns is disconnected when the thread ends.
    pub(super) fn start(
        self,
        spans: mpsc::Receiver<Vec<Span>>,
    ) -> io::Result<std::sync::mpsc::Receiver<Infallible>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (alive, ended) = std::sync::mpsc::channel();
        thread::Builder::new().name("traces".to_owned()).spawn(move || {
            let _alive = alive;
            runtime.block_on(self.run(spans));
        })?;
        Ok(ended)
    }

    /// Sends spans until the queue is closed and empty.
    async fn run(self, mut queue: mpsc::Receiver<Vec<Span>>) {
        loop {
            let next = tokio::select! {
                biased;
                () = self.is_stopped(), if !queue.is_closed() => {
                    queue.close();
                    continue;
                }
                next = queue.recv() => next,
            };
            let Some(mut spans) = next else { return };
            // Batches that wait already are sent in the same request.
            while spans.len() < LARGEST {
                let Ok(more) = queue.try_recv() else { break };
                spans.extend(more);
            }
            self.deliver(&spans, &queue).await;
        }
    }

    async fn is_stopped(&self) {
        // An error means that the sender is gone, which is the process's end, too.
        let _ = self.stopped.clone().wait_for(|stopped| *stopped).await;
    }

    /// Sends the spans, again and again, until the collector takes them or [`LONGEST_TRY`] is over.
    async fn deliver(&self, spans: &[Span], queue: &mpsc::Receiver<Vec<Span>>) {
        let body = Bytes::from(encode::request(&self.settings.service_name, spans));
        let (count, began) = (spans.len() as u64, Instant::now());
        let mut own = FIRST_PAUSE;
        let collector = self.settings.endpoint.as_ref().map_or("", CollectorUrl::authority);
        loop {
            let refusal = match self.send(body.clone()).await {
                Ok(rejected) => {
                    let rejected = rejected.min(count);
                    self.counts.add(SpanResult::Exported, count - rejected);
                    self.counts.add(SpanResult::Failed, rejected);
                    if self.refused.take() {
                        tracing::info!(collector, "the trace collector accepts spans again");
                    }
                    return;
                }
                Err(refusal) => refusal,
            };
            // One line in the log until the collector takes spans again.
            if !self.refused.get()
                && let Some(held_back) = self.log_throttle.pass()
            {
                self.refused.set(true);
                tracing::warn!(
                    collector, reason = %refusal, held_back,
                    "the trace collector is not accepting spans"
                );
            }
            // The exporter was replaced, or the process ends: this attempt was the last.
            let is_late = queue.is_closed() || *self.stopped.borrow();
            let pause = refusal.pause(own).filter(|_| !is_late);
            let gives_up = pause.is_none_or(|pause| began.elapsed() + pause > LONGEST_TRY);
            if gives_up {
                self.counts.add(SpanResult::Failed, count);
            }
            let Some(pause) = pause else { return };
            if gives_up {
                // The next spans wait as long as the collector asks for, up to a limit.
                return self.sleep(pause.min(LONGEST_TRY)).await;
            }
            self.sleep(pause).await;
            own = (own * 2).min(LONGEST_PAUSE);
        }
    }

    /// Waits for this time, or until the process ends.
    async fn sleep(&self, pause: Duration) {
        tokio::select! {
            () = sleep(pause) => {}
            () = self.is_stopped() => {}
        }
    }

    /// Sends one request. Returns how many of its spans the collector rejects for good.
    async fn send(&self, body: Bytes) -> Result<u64, Refusal> {
        let Some(endpoint) = &self.settings.endpoint else { return Ok(0) };
        let (path, written) = (endpoint.path(), endpoint.configured_path());
        if !self.as_written.get() {
            let answer = self.send_to(endpoint, &path, body.clone()).await;
            let is_elsewhere = matches!(
                &answer,
                Err(Refusal::Status {
                    status: StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED,
                    ..
                })
            );
            // The configured path may already be the whole one, of a collector that does not use
            // `/v1/traces`.
            if !is_elsewhere || written == "/" || path == written {
                return answer;
            }
        }
        let answer = self.send_to(endpoint, written, body).await;
        self.as_written.set(answer.is_ok());
        answer
    }

    async fn send_to(
        &self,
        endpoint: &CollectorUrl,
        path: &str,
        body: Bytes,
    ) -> Result<u64, Refusal> {
        let invalid = |error: http::Error| Refusal::Unreachable(io::Error::other(error));
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(path)
            .header(HOST, endpoint.authority())
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(USER_AGENT, http_client::AGENT)
            .body(Full::new(body))
            .map_err(invalid)?;
        request.headers_mut().extend(self.headers.clone());
        let answer = exchange(
            self.tls.as_ref(),
            endpoint.host(),
            endpoint.port(),
            request,
            LONGEST_RESPONSE,
        );
        let response = timeout(REQUEST_TIMEOUT, answer).await.map_err(|_| Refusal::Silent)?;
        let response = response.map_err(Refusal::Unreachable)?;
        if response.status().is_success() {
            return Ok(encode::rejected(response.body()).unwrap_or_default());
        }
        let pause =
            response.headers().get(RETRY_AFTER).and_then(|value| retry_after(value.to_str().ok()?));
        Err(Refusal::Status { status: response.status(), retry_after: pause })
    }
}
