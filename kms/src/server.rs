//! Accepts connections, and hands each request to its API.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hsm_kms_records::Uuid;
use http::{HeaderValue, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use keycore_service::notify;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Gateway, random};
use crate::message::{Request, Response, respond};
use crate::{kms, transit, xks};

mod listener;
mod observer;

pub(crate) use listener::ListenError;
use listener::{Listener, Stream};
use observer::Observer;

/// How long requests may go on after a signal.
const DRAIN: Duration = Duration::from_secs(10);

/// Longer than any request takes with its body. A client that reads no response is dropped then.
const LAST_REQUEST: Duration = Duration::from_mins(2);

/// Longest head of a request.
const MAX_HEAD: usize = 64 * 1024;

/// Connections for metrics, apart from the others: their address may be open to the network.
const METRICS_CONNECTIONS: usize = 16;

pub(crate) struct Server {
    listeners: Vec<(Listener, Purpose)>,
    shared: Rc<Shared>,
}

#[derive(Clone, Copy)]
enum Purpose {
    Apis,
    Metrics,
}

struct Shared {
    gateway: Rc<Gateway>,
    observer: Observer,
    is_stopping: watch::Sender<bool>,
}

impl Server {
    pub(crate) fn bind(gateway: &Rc<Gateway>) -> Result<Self, ListenError> {
        let config = &gateway.config;
        keycore_files::raise_open_files(u64::from(config.max_connections) + 1024);
        let metrics = config.metrics_listen.iter().map(|address| (address, Purpose::Metrics));
        let all = metrics.chain(config.listen.iter().map(|address| (address, Purpose::Apis)));
        let listeners = all.map(|(address, purpose)| Ok((Listener::bind(address)?, purpose)));
        let shared = Shared {
            gateway: Rc::clone(gateway),
            observer: Observer::default(),
            is_stopping: watch::Sender::new(false),
        };
        Ok(Self { listeners: listeners.collect::<Result<_, _>>()?, shared: Rc::new(shared) })
    }

    /// Serves until a signal comes, and then finishes the requests that have begun.
    pub(crate) async fn run(self) -> io::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let most = self.shared.gateway.config.max_connections;
        let places = Arc::new(Semaphore::new(most as usize));
        let mut accepting = Vec::new();
        for (listener, purpose) in self.listeners {
            let (what, places) = match purpose {
                Purpose::Apis => ("listening", Arc::clone(&places)),
                Purpose::Metrics => ("metrics", Arc::new(Semaphore::new(METRICS_CONNECTIONS))),
            };
            tracing::info!("{what} on {}", listener.address());
            accepting.push(spawn_local(Rc::clone(&self.shared).accept(listener, purpose, places)));
        }
        if let Err(error) = notify::send(notify::READY) {
            tracing::warn!(%error, "can't notify systemd that the gateway is ready");
        }
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        accepting.iter().for_each(tokio::task::JoinHandle::abort);
        self.shared.is_stopping.send_replace(true);
        let is_drained = timeout(DRAIN, places.acquire_many(most)).await.is_ok();
        tracing::info!(is_drained, "stopped");
        Ok(())
    }
}

impl Shared {
    async fn accept(self: Rc<Self>, listener: Listener, purpose: Purpose, places: Arc<Semaphore>) {
        loop {
            match listener.accept().await {
                Ok(stream) => {
                    let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
                    spawn_local(Rc::clone(&self).serve(stream, purpose, Rc::new(place)));
                }
                Err(error) => {
                    tracing::warn!(%error, "can't accept a connection");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// The buffers of a connection keep plaintext until it ends, so it must not last.
    async fn serve(
        self: Rc<Self>,
        stream: Box<dyn Stream>,
        purpose: Purpose,
        place: Rc<OwnedSemaphorePermit>,
    ) {
        let (opened, lifetime) = (Instant::now(), self.gateway.config.forget_after);
        let service = service_fn(|request| {
            let (shared, place) = (Rc::clone(&self), Rc::clone(&place));
            // A task of its own: a client that hangs up must not cut a change off from its record.
            spawn_local(async move {
                let mut response = shared.answer(request, purpose).await;
                if opened.elapsed() >= lifetime {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
                drop(place);
                response
            })
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(lifetime).max_buf_size(MAX_HEAD);
        // libmongocrypt finds `Content-Length` only in these letters.
        http.title_case_headers(true);
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        let mut is_stopping = self.is_stopping.subscribe();
        // However a connection ends, there is nobody to tell.
        tokio::select! {
            _ = timeout(2 * lifetime + LAST_REQUEST, &mut connection) => return,
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }

    async fn answer(&self, request: http::Request<Incoming>, purpose: Purpose) -> Response {
        let (gateway, began) = (&*self.gateway, Instant::now());
        let (head, body) = request.into_parts();
        let request = &Request { id: Uuid::from_random(random().unwrap_or_default()), head };
        let (api, outcome, refusal): (_, _, fn(&_, &_) -> _) =
            match (purpose, request.head.uri.path()) {
                (_, "/healthz") => return self.health(),
                (Purpose::Metrics, "/metrics") => {
                    return text(StatusCode::OK, self.observer.metrics(&gateway.pool));
                }
                (Purpose::Metrics, _) => return text(StatusCode::NOT_FOUND, "see /metrics\n"),
                (_, "/") => ("kms", kms::answer(gateway, request, body).await, kms::refusal),
                (_, path) if path.starts_with("/v1/") && !path.contains(xks::ROOT) => {
                    ("transit", transit::answer(gateway, request, body).await, transit::refusal)
                }
                _ => ("xks", xks::answer(gateway, request, body).await, xks::refusal),
            };
        self.observer.observe(api, request, &outcome, began.elapsed());
        outcome.unwrap_or_else(|error| refusal(request, &error))
    }

    fn health(&self) -> Response {
        match self.gateway.pool.status().iter().any(|engine| engine.state.is_usable()) {
            true => text(StatusCode::OK, "ok\n"),
            false => text(StatusCode::SERVICE_UNAVAILABLE, "no engine can be used\n"),
        }
    }
}

fn text(status: StatusCode, body: impl Into<bytes::Bytes>) -> Response {
    respond(status, "text/plain; charset=utf-8", body.into())
}
