//! The admin listener, which serves liveness and readiness probes, metrics and the status page over
//! plain HTTP/1.1, without authentication.

pub(crate) mod engine_status;
mod findings;
mod readiness;
pub(crate) mod status;

use std::convert::Infallible;
use std::net::IpAddr;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use http::uri::Authority;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::admin::engine_status::{EngineStatus, StatusCollector};
use crate::admin::findings::Findings;
use crate::admin::status::{PAGE, Status, page, routes};
use crate::boxed::spawn_local;
use crate::certs;
use crate::certs::health::{Health, SiteProblem};
use crate::config::HostPattern;
use crate::generation::Generation;
use crate::http::headers::loops;
use crate::metrics::{Collector, Metrics, Page, quoted};
use crate::shutdown::Shutdown;
use crate::signing::keys::KeySource;

/// Maximum concurrent connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 64;

/// Maximum lifetime of a connection. A probe or a scrape takes only milliseconds.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of site problems that `/readyz` lists.
const MAX_PROBLEMS: usize = 20;

/// Timeout for receiving a request head.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that the admin listener reports on.
pub(crate) struct Sources {
    pub(crate) generation: watch::Receiver<Arc<Generation>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) engine_status: Arc<StatusCollector>,
    pub(crate) keys: Arc<dyn KeySource>,
}

/// The admin listener.
pub(crate) struct Admin {
    listener: TcpListener,
    sources: Arc<Sources>,
    status: Rc<Status>,
}

/// The task that takes the status page's samples and makes readiness probes, aborted on drop.
struct SamplerTask(JoinHandle<()>);

impl Drop for SamplerTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Admin {
    pub(crate) fn new(listener: TcpListener, sources: Arc<Sources>) -> Self {
        let status = Rc::new(Status::new(Arc::clone(&sources)));
        Self { listener, sources, status }
    }

    /// Serves requests until the worker exits. While the proxy drains, `/readyz` returns 503.
    pub(crate) async fn serve(self, shutdown: Shutdown) {
        let status = Rc::clone(&self.status);
        let drain = shutdown.clone();
        let _sampler = SamplerTask(spawn_local(async move {
            tokio::join!(status.run_sampler(&drain), status.readiness.run_probes());
        }));
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            let Ok((stream, _)) = self.listener.accept().await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let sources = Arc::clone(&self.sources);
            let status = Rc::clone(&self.status);
            let shutdown = shutdown.clone();
            spawn_local(async move {
                // On timeout the connection is simply closed.
                let _ = timeout(CONNECTION_TIMEOUT, connection(stream, sources, status, shutdown))
                    .await;
                drop(permit);
            });
        }
    }
}

async fn connection(
    stream: TcpStream,
    sources: Arc<Sources>,
    status: Rc<Status>,
    shutdown: Shutdown,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let sources = Arc::clone(&sources);
        let status = Rc::clone(&status);
        let shutdown = shutdown.clone();
        async move {
            let response = handle_request(&request, &sources, &status, &shutdown).await;
            Ok::<_, Infallible>(response)
        }
    });
    let result = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(16 * 1024)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = result {
        tracing::debug!(%error, "admin connection");
    }
}

async fn handle_request(
    request: &Request<Incoming>,
    sources: &Sources,
    status: &Status,
    shutdown: &Shutdown,
) -> Response<Full<Bytes>> {
    const TEXT: &str = "text/plain; charset=utf-8";
    let method = request.method();
    if method != Method::GET && method != Method::HEAD {
        let mut response =
            respond(StatusCode::METHOD_NOT_ALLOWED, TEXT, "GET or HEAD only\n".to_owned());
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return response;
    }
    let path = request.uri().path();
    let is_probe = matches!(path, "/healthz" | "/readyz");
    // A controller's route can lead here through any address, also from another replica.
    let may_be_routed = sources.generation.borrow().has_document.is_some()
        && loops::has_controlled_pass(request.headers());
    if !is_probe && may_be_routed {
        let text = "this port can't be used through a controller's site; connect directly\n";
        return respond(StatusCode::FORBIDDEN, TEXT, text.to_owned());
    }
    if !is_probe && !is_trusted_host(request, &sources.generation.borrow().admin_hosts) {
        let text = "this name is not in proxy.admin-hosts; use an IP address or localhost\n";
        return respond(StatusCode::MISDIRECTED_REQUEST, TEXT, text.to_owned());
    }
    match path {
        "/healthz" => respond(StatusCode::OK, TEXT, "ok\n".to_owned()),
        "/readyz" => {
            let engine_status = sources.engine_status.all().await;
            let draining = shutdown.is_requested();
            let verdict = status.readiness.verdict(&engine_status, draining).await;
            let generation = Arc::clone(&sources.generation.borrow());
            let findings = status.findings(verdict.as_ref().err(), &engine_status, &generation);
            let status =
                if verdict.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            // `/readyz` accepts any `Host`, because probes send arbitrary ones. That exposes it to
            // DNS rebinding, so untrusted hosts get only the number of problems.
            let is_trusted = !may_be_routed && is_trusted_host(request, &generation.admin_hosts);
            let max_problems = if is_trusted { MAX_PROBLEMS } else { 0 };
            let text = readiness(
                verdict.err().as_deref(),
                draining,
                &engine_status,
                &generation.health(),
                &findings,
                max_problems,
            );
            respond(status, "application/json", text)
        }
        "/metrics" => {
            let engine_status = sources.engine_status.all().await;
            let verdict = status.readiness.verdict(&engine_status, shutdown.is_requested()).await;
            let generation = Arc::clone(&sources.generation.borrow());
            let mut page = Page::default();
            page.gauge("hsm_proxy_ready", "Whether a new handshake works on at least one site.")
                .value(u8::from(verdict.is_ok()));
            status.findings(verdict.as_ref().err(), &engine_status, &generation).write(&mut page);
            sources.metrics.write(&mut page);
            page.gauge("hsm_proxy_connection_limit", "The value of limits.connections.")
                .value(generation.limits.connections);
            engine_status.write(&mut page);
            generation.health().write(&mut page);
            generation.earliest_expiries(certs::metrics::MAX_LISTED).write(&mut page);
            generation.staples.write(&mut page);
            generation.upstreams.write(&mut page);
            respond(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", page.into_text())
        }
        "/" | "/status" => page(),
        "/status.json" => {
            // The time of the last sample that the page already has.
            let since = parameter(request.uri(), "since").unwrap_or(0);
            respond(StatusCode::OK, "application/json", status.json(shutdown, since).await)
        }
        "/routes.json" => {
            let search: String = parameter(request.uri(), "search").unwrap_or_default();
            let offset = parameter(request.uri(), "offset").unwrap_or(0);
            let generation = Arc::clone(&sources.generation.borrow());
            respond(StatusCode::OK, "application/json", routes::json(&generation, &search, offset))
        }
        _ => respond(
            StatusCode::NOT_FOUND,
            TEXT,
            "/ (the status page), /status.json, /routes.json, /healthz, /readyz or /metrics\n"
                .to_owned(),
        ),
    }
}

/// Whether the request's `Host` is an IP address, `localhost` or one of `names`.
///
/// This prevents DNS rebinding, in which a web page points its own host name at this address to
/// read the responses. A request without `Host` is allowed, since browsers always send it.
fn is_trusted_host(request: &Request<Incoming>, names: &[HostPattern]) -> bool {
    let Some(host) = request.headers().get(HOST) else { return request.uri().host().is_none() };
    let Some(authority) = host.to_str().ok().and_then(|host| host.parse::<Authority>().ok()) else {
        return false;
    };
    let host = authority.host();
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || names.iter().any(|name| host.eq_ignore_ascii_case(name.as_str()))
}

fn respond(status: StatusCode, content_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn page() -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(PAGE.as_bytes())));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    if let Ok(policy) = HeaderValue::from_bytes(page::CONTENT_SECURITY_POLICY.as_bytes()) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

/// Returns the first valid value of a query parameter.
fn parameter<T: FromStr>(uri: &Uri, name: &str) -> Option<T> {
    uri.query()?.split('&').find_map(|parameter| {
        let value = parameter.strip_prefix(name)?.strip_prefix('=')?.replace('+', " ");
        percent_decode_str(&value).decode_utf8_lossy().parse().ok()
    })
}

/// Returns the body of `/readyz`. `failure` is the reason why the proxy is not ready.
fn readiness(
    failure: Option<&str>,
    draining: bool,
    engine_status: &EngineStatus,
    health: &Health,
    findings: &Findings,
    max_problems: usize,
) -> String {
    let engines: Vec<String> = engine_status
        .signers
        .iter()
        .map(|signer| {
            let name = quoted(&signer.name);
            let state = quoted(&signer.state);
            let store = engine_status.stores.iter().find(|(engine, _)| *engine == signer.name);
            let signs_for = store.and_then(|(_, status)| status.signs_for_secs);
            let signs_for =
                signs_for.map(|secs| format!(",\"signs-for-secs\":{secs}")).unwrap_or_default();
            format!("{{\"engine\":{name},\"up\":{},\"state\":{state}{signs_for}}}", signer.up)
        })
        .collect();
    // Engine problems affect all sites.
    let engine_problems = engine_status.engine_problems().into_iter().map(|problem| {
        let engine = quoted(&problem.engine);
        let kind = problem.problem;
        let text = quoted(&problem.text);
        format!("{{\"site\":\"*\",\"engine\":{engine},\"problem\":\"{kind}\",\"text\":{text}}}")
    });
    let problems: Vec<String> = health
        .errors()
        .map(|SiteProblem { site, problem, .. }| {
            let kind = problem.kind().label();
            let text = quoted(&problem.to_string());
            format!("{{\"site\":{},\"problem\":\"{kind}\",\"text\":{text}}}", quoted(site))
        })
        .take(max_problems)
        .chain(engine_problems.take(max_problems))
        .collect();
    let ready = failure.is_none();
    let reason = failure.filter(|_| max_problems > 0);
    let reason = reason.map(|text| format!("\"reason\":{},", quoted(text))).unwrap_or_default();
    // This can't fail: findings have only strings.
    let summary = serde_json::to_string(&findings.summary(max_problems)).unwrap_or_default();
    let summary = summary.trim_matches(['{', '}']);
    format!(
        "{{\"ready\":{ready},{reason}\"draining\":{draining},\"silent-workers\":{},\
         \"engines\":[{}],\"failing-sites\":{},\
         \"stale-certificates\":{},{summary},\"problems\":[{}]}}\n",
        engine_status.unresponsive_workers,
        engines.join(","),
        health.failing,
        health.stale,
        problems.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certs::health::Problem;
    use crate::signing::keys::SignerStatus;

    #[test]
    fn readiness_escapes_error_text() {
        let name = "/run/e.sock".to_owned();
        let state = "a \"b\"\n".to_owned();
        let signers = vec![SignerStatus { name, up: true, state, ..SignerStatus::default() }];
        let engine_status = EngineStatus { ready: true, signers, ..EngineStatus::default() };
        let site = "a.example".into();
        let reason = "\"no\" key".into();
        let problems = vec![SiteProblem { site, problem: Problem::Key(reason), expires_at: None }];
        let health = Health { problems, failing: 1, ..Health::default() };
        assert_eq!(
            readiness(None, false, &engine_status, &health, &Findings::default(), 1),
            "{\"ready\":true,\"draining\":false,\"silent-workers\":0,\
             \"engines\":[{\"engine\":\"/run/e.sock\",\"up\":true,\
             \"state\":\"a \\\"b\\\" \"}],\"failing-sites\":1,\"stale-certificates\":0,\
             \"verdict\":\"ok\",\"finding-count\":0,\"findings\":[],\
             \"problems\":[{\"site\":\"a.example\",\
             \"problem\":\"no-key\",\"text\":\"\\\"no\\\" key\"}]}\n"
        );
        assert!(
            readiness(None, false, &engine_status, &health, &Findings::default(), 0)
                .ends_with("\"problems\":[]}\n")
        );
    }
}
