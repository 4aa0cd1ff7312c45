//! The control server, which the proxies poll, and the admin listener.

use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use keycore_service::Throttle;
use keycore_service::metrics::Page;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::certificates::Certificates;
use crate::fleet::{Documents, Fleet, Poll};
use crate::health::SharedHealth;

/// Connection limit of the control server. Each proxy needs one.
pub(crate) const MAX_CONNECTIONS: usize = 4096;
const MAX_ADMIN_CONNECTIONS: usize = 64;

const MAX_HEADER_SIZE: usize = 16 * 1024;
/// Size limit of a poll, which may contain a long error message.
const MAX_POLL_SIZE: usize = 256 * 1024;
const MAX_FIELD_LEN: usize = 512;

/// Time limit for a handshake, for a request's headers, and for its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The seconds after which a proxy should give up its next poll, and so leave a replica that hangs.
const ANNOUNCED_TIMEOUT: u64 = 2 * POLL_TIMEOUT.as_secs();

/// A follower ends a poll after this time. Each poll has a new connection, so a proxy soon reaches
/// the leader, which needs its report for the Gateway's status.
const FOLLOWER_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a replica waits to reach a proxy's versions before it replaces them. They may be newer
/// ones from another replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// After this time a connection closes gracefully, so its certificate is verified again.
const CONNECTION_LIFETIME: Duration = Duration::from_mins(10);
/// Time limit for a connection's last request. It ends a client that doesn't read.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// How long responses may take after a shutdown signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

type Response = http::Response<Full<Bytes>>;

pub(crate) struct Server {
    fleet: Rc<Fleet>,
    health: SharedHealth,
    certificates: Certificates,
    /// Each connection holds a receiver.
    is_stopping: watch::Sender<bool>,
    log: Throttle,
}

impl Server {
    pub(crate) fn new(fleet: Rc<Fleet>, health: SharedHealth, certificates: Certificates) -> Self {
        let is_stopping = watch::Sender::new(false);
        Self { fleet, health, certificates, is_stopping, log: Throttle::new() }
    }

    /// Serves polls on `listener` or, without `tls`, the admin pages.
    pub(crate) async fn accept(
        self: Rc<Self>,
        listener: TcpListener,
        tls: Option<watch::Receiver<Arc<ServerConfig>>>,
    ) {
        let limit = if tls.is_some() { MAX_CONNECTIONS } else { MAX_ADMIN_CONNECTIONS };
        let permits = Arc::new(Semaphore::new(limit));
        loop {
            let (stream, peer) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.refuse(&format!("can't accept a connection: {error}"));
                    sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                self.refuse(&format!("refused {peer}: the limit is {limit} connections"));
                continue;
            };
            let acceptor = tls.as_ref().map(|tls| TlsAcceptor::from(Arc::clone(&tls.borrow())));
            let server = Rc::clone(&self);
            spawn_local(async move {
                if let Err(error) = server.connect(stream, acceptor).await {
                    server.refuse(&format!("the handshake with {peer} failed: {error}"));
                }
                drop(permit);
            });
        }
    }

    /// Answers the waiting polls, and closes all connections.
    pub(crate) async fn drain(&self) {
        self.is_stopping.send_replace(true);
        let _ = timeout(DRAIN_TIMEOUT, self.is_stopping.closed()).await;
    }

    fn refuse(&self, message: &str) {
        self.health.borrow_mut().refused_connections += 1;
        if let Some(suppressed) = self.log.admit() {
            tracing::warn!(suppressed, "{message}");
        }
    }

    async fn connect(&self, stream: TcpStream, tls: Option<TlsAcceptor>) -> std::io::Result<()> {
        stream.set_nodelay(true)?;
        let is_control = tls.is_some();
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(timeout(READ_TIMEOUT, tls.accept(stream)).await??),
            None => Box::new(stream),
        };
        let service = service_fn(|request: Request<Incoming>| async move {
            if !is_control {
                return Ok(self.admin(&request));
            }
            let mut response = self.control(request).await;
            response.headers_mut().insert("poll-timeout", ANNOUNCED_TIMEOUT.into());
            Ok::<_, Infallible>(response)
        });
        let mut http = http1::Builder::new();
        // The timeout also applies between requests, while a proxy loads a configuration.
        let idle_timeout = if is_control { LAST_REQUEST_TIMEOUT } else { READ_TIMEOUT };
        http.timer(TokioTimer::new()).header_read_timeout(idle_timeout);
        http.max_buf_size(MAX_HEADER_SIZE);
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        let mut is_stopping = self.is_stopping.subscribe();
        // Connection errors are ignored: the proxies retry, and report them.
        tokio::select! {
            _ = &mut connection => return Ok(()),
            _ = timeout(CONNECTION_LIFETIME, is_stopping.wait_for(|it| *it)) => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = timeout(LAST_REQUEST_TIMEOUT, connection).await;
        Ok(())
    }

    async fn control(&self, request: Request<Incoming>) -> Response {
        if (request.method(), request.uri().path()) != (&Method::POST, "/v1/poll") {
            return text(StatusCode::NOT_FOUND, "only POST /v1/poll exists\n");
        }
        let body = Limited::new(request.into_body(), MAX_POLL_SIZE).collect();
        let body = match timeout(READ_TIMEOUT, body).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                let message = format!("the limit is {MAX_POLL_SIZE} bytes\n");
                return text(StatusCode::PAYLOAD_TOO_LARGE, message);
            }
            _ => return text(StatusCode::REQUEST_TIMEOUT, "the body is incomplete\n"),
        };
        let poll: Poll = match serde_json::from_slice(&body) {
            Ok(poll) => poll,
            Err(error) => return text(StatusCode::BAD_REQUEST, format!("{error}\n")),
        };
        let mut kept = [&poll.config, &poll.serving].into_iter().flatten().chain([&poll.proxy]);
        if kept.any(|field| field.len() > MAX_FIELD_LEN) {
            return text(StatusCode::BAD_REQUEST, "a name or version is too long\n");
        }
        if !self.health.borrow().is_configured {
            return text(StatusCode::SERVICE_UNAVAILABLE, "the controller is starting\n");
        }
        let unknown = || text(StatusCode::NOT_FOUND, "no Gateway of this controller has this id\n");
        let Some(mut documents) = self.fleet.report(&poll, Instant::now()) else {
            return unknown();
        };
        let mut is_stopping = self.is_stopping.subscribe();
        let deadline = Instant::now() + POLL_TIMEOUT;
        let is_level = |own: &Documents| {
            poll.config.as_ref().is_none_or(|version| *version == own.config.version)
                && poll.endpoints.as_ref().is_none_or(|version| *version == own.endpoints.version)
        };
        let _ = timeout(CATCH_UP_TIMEOUT, documents.wait_for(is_level)).await;
        // Stale documents are only better than none.
        while poll.serving.is_none() || !self.health.borrow().is_stale() {
            if let Some(json) = changes(&poll, &documents.borrow_and_update()) {
                return respond(StatusCode::OK, "application/json", json.into());
            }
            tokio::select! {
                result = documents.changed() => if result.is_err() {
                    return unknown();
                },
                () = sleep(FOLLOWER_POLL_TIMEOUT) => {
                    if !self.health.borrow().is_leader || Instant::now() >= deadline {
                        break;
                    }
                }
                _ = is_stopping.wait_for(|it| *it) => break,
            }
        }
        text(StatusCode::NO_CONTENT, "")
    }

    fn admin(&self, request: &Request<Incoming>) -> Response {
        let health = self.health.borrow();
        match request.uri().path() {
            "/healthz" => text(StatusCode::OK, "ok\n"),
            "/readyz" => {
                let errors = health.errors();
                let (status, mut body) = match errors.is_empty() {
                    true => (StatusCode::OK, "ok\n".to_owned()),
                    false => (StatusCode::SERVICE_UNAVAILABLE, errors.join("\n") + "\n"),
                };
                body.extend(health.warnings().flat_map(|warning| ["warning: ", warning, "\n"]));
                text(status, body)
            }
            "/metrics" => {
                let mut page = Page::default();
                health.write(&mut page);
                if health.is_leader {
                    self.fleet.write(&mut page);
                }
                self.certificates.write_metrics(&mut page);
                respond(StatusCode::OK, "text/plain; version=0.0.4", page.into_text().into())
            }
            _ => text(StatusCode::NOT_FOUND, "see /healthz, /readyz and /metrics\n"),
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// Returns a JSON object with the documents that the proxy lacks, if there are any.
fn changes(poll: &Poll, documents: &Documents) -> Option<String> {
    let mut json = String::new();
    for (name, known, document) in [
        (r#""config":"#, &poll.config, &documents.config),
        (r#""endpoints":"#, &poll.endpoints, &documents.endpoints),
    ] {
        if known.as_ref() != Some(&document.version) {
            let separator = if json.is_empty() { "{" } else { "," };
            json.extend([separator, name, document.json.as_str()]);
        }
    }
    (!json.is_empty()).then(|| json + "}")
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Response {
    respond(status, "text/plain; charset=utf-8", body.into())
}

fn respond(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
