//! Accepts connections, and routes each request to its API.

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
use crate::config::Address;
use crate::expiring::ExpiringCertificates;
use crate::message::{Request, Response, respond};
use crate::{kms, sts, transit, xks};

mod listener;
mod telemetry;

pub(crate) use listener::{ListenError, check_address};
use listener::{Listener, Stream};
use telemetry::Telemetry;

/// How long requests may keep running after a shutdown signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The time allowed for the last request of a connection, including its body. A client that doesn't
/// read the response is disconnected after it.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_mins(2);

/// Size limit of a request's headers.
const MAX_HEADER_SIZE: usize = 64 * 1024;

/// A separate connection limit for the metrics listener, which may be exposed to the network.
const MAX_METRICS_CONNECTIONS: usize = 16;

const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Server {
    listeners: Vec<Listener>,
    shared: Rc<Shared>,
}

#[derive(Clone, Copy)]
enum Purpose {
    Apis,
    Metrics,
}

struct Shared {
    gateway: Rc<Gateway>,
    telemetry: Telemetry,
    is_stopping: watch::Sender<bool>,
}

impl Server {
    pub(crate) fn bind(gateway: &Rc<Gateway>) -> Result<Self, ListenError> {
        let config = &gateway.config;
        keycore_files::raise_open_files(u64::from(config.max_connections) + 1024);
        let listeners = config.listen.iter().map(Listener::bind);
        let shared = Shared {
            gateway: Rc::clone(gateway),
            telemetry: Telemetry::new(ExpiringCertificates::watch(&config.hsm)),
            is_stopping: watch::Sender::new(false),
        };
        Ok(Self { listeners: listeners.collect::<Result<_, _>>()?, shared: Rc::new(shared) })
    }

    /// Serves until SIGTERM or SIGINT, then drains the requests in progress.
    pub(crate) async fn run(self) -> io::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let max_connections = self.shared.gateway.config.max_connections;
        let permits = Arc::new(Semaphore::new(max_connections as usize));
        let mut accept_tasks = Vec::new();
        if let Some(address) = self.shared.gateway.config.metrics_listen.clone() {
            let bound = Listener::bind(&address)
                .inspect(announce_metrics)
                .inspect_err(|error| tracing::warn!(%error, "no metrics yet; trying again"));
            let metrics = Rc::clone(&self.shared).serve_metrics(address, bound.ok());
            accept_tasks.push(spawn_local(metrics));
        }
        for listener in self.listeners {
            tracing::info!("listening on {}", listener.address());
            let apis =
                Rc::clone(&self.shared).accept(listener, Purpose::Apis, Arc::clone(&permits));
            accept_tasks.push(spawn_local(apis));
        }
        if let Err(error) = notify::send(notify::READY) {
            tracing::warn!(%error, "can't notify systemd that the gateway is ready");
        }
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        accept_tasks.iter().for_each(tokio::task::JoinHandle::abort);
        self.shared.is_stopping.send_replace(true);
        let is_drained =
            timeout(DRAIN_TIMEOUT, permits.acquire_many(max_connections)).await.is_ok();
        tracing::info!(is_drained, "stopped");
        Ok(())
    }
}

impl Shared {
    /// Serves the metrics, as soon as their address is available.
    async fn serve_metrics(self: Rc<Self>, address: Address, mut bound: Option<Listener>) {
        let listener = loop {
            if let Some(listener) = bound {
                break listener;
            }
            self.gateway.side_jobs.metrics.count();
            sleep(BIND_RETRY_DELAY).await;
            bound = Listener::bind(&address).ok().inspect(announce_metrics);
        };
        let permits = Arc::new(Semaphore::new(MAX_METRICS_CONNECTIONS));
        self.accept(listener, Purpose::Metrics, permits).await;
    }

    async fn accept(self: Rc<Self>, listener: Listener, purpose: Purpose, permits: Arc<Semaphore>) {
        loop {
            match listener.accept().await {
                Ok(stream) => {
                    let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
                    spawn_local(Rc::clone(&self).serve(stream, purpose, Rc::new(permit)));
                }
                Err(error) => {
                    tracing::warn!(%error, "can't accept a connection");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Serves one connection. Its lifetime is limited, because its buffers retain plaintext until
    /// it closes.
    async fn serve(
        self: Rc<Self>,
        stream: Box<dyn Stream>,
        purpose: Purpose,
        permit: Rc<OwnedSemaphorePermit>,
    ) {
        let opened = Instant::now();
        let lifetime = self.gateway.config.max_secret_age;
        let service = service_fn(|request| {
            let shared = Rc::clone(&self);
            let permit = Rc::clone(&permit);
            // Spawned, so that a client disconnect can't cancel a request between a change and its
            // audit record.
            spawn_local(async move {
                let mut response = shared.handle(request, purpose).await;
                if opened.elapsed() >= lifetime {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
                drop(permit);
                response
            })
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(lifetime).max_buf_size(MAX_HEADER_SIZE);
        // libmongocrypt matches `Content-Length` case-sensitively.
        http.title_case_headers(true);
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        let mut is_stopping = self.is_stopping.subscribe();
        // Connection errors are ignored: there is no client left to report them to.
        tokio::select! {
            _ = timeout(2 * lifetime + LAST_REQUEST_TIMEOUT, &mut connection) => return,
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }

    async fn handle(&self, request: http::Request<Incoming>, purpose: Purpose) -> Response {
        let gateway = &*self.gateway;
        let started_at = Instant::now();
        let (head, body) = request.into_parts();
        let request = &Request { id: Uuid::from_random(random().unwrap_or_default()), head };
        // The handlers are boxed, because this future is copied and wiped for every request.
        let (api, outcome, error_response): (_, _, fn(&_, &_) -> _) =
            match (purpose, request.head.uri.path()) {
                (_, "/healthz") => return self.health(),
                (Purpose::Metrics, "/metrics") => {
                    return text(StatusCode::OK, self.telemetry.metrics(gateway));
                }
                (Purpose::Metrics, _) => return text(StatusCode::NOT_FOUND, "see /metrics\n"),
                (_, "/") if sts::is_addressed(request) => {
                    let outcome = Box::pin(sts::handle(gateway, request, body)).await;
                    ("sts", outcome, sts::error_response)
                }
                (_, "/") => {
                    let outcome = Box::pin(kms::handle(gateway, request, body)).await;
                    ("kms", outcome, kms::error_response)
                }
                (_, path) if path.starts_with("/v1/") && !path.contains(xks::ROOT) => {
                    let outcome = Box::pin(transit::handle(gateway, request, body)).await;
                    ("transit", outcome, transit::error_response)
                }
                _ => {
                    let outcome = Box::pin(xks::handle(gateway, request, body)).await;
                    ("xks", outcome, xks::error_response)
                }
            };
        self.telemetry.observe(api, request, &outcome, started_at.elapsed());
        outcome.unwrap_or_else(|error| error_response(request, &error))
    }

    fn health(&self) -> Response {
        match self.gateway.has_usable_engine() {
            true => text(StatusCode::OK, "ok\n"),
            false => text(StatusCode::SERVICE_UNAVAILABLE, "no engine can be used\n"),
        }
    }
}

fn announce_metrics(listener: &Listener) {
    tracing::info!("metrics on {}", listener.address());
}

fn text(status: StatusCode, body: impl Into<bytes::Bytes>) -> Response {
    respond(status, "text/plain; charset=utf-8", body.into())
}
