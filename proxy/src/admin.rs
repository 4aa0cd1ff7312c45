//! The admin listener: tells whether the process is alive and able to sign, and serves the metrics
//! and the status page. It speaks plain HTTP/1.1, without authentication.

pub(crate) mod status;
pub(crate) mod views;

use std::convert::Infallible;
use std::net::IpAddr;
use std::rc::Rc;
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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::admin::status::{PAGE, Status, page};
use crate::admin::views::{View, Views};
use crate::certs;
use crate::certs::health::{Health, SiteProblem};
use crate::config::HostPattern;
use crate::generation::Generation;
use crate::metrics::{Area, Metrics, Page, quoted};
use crate::shutdown::Shutdown;

/// How many connections are served at once. Further ones wait.
const CONNECTIONS: usize = 64;

/// The time limit for a connection. A probe or a scrape takes only milliseconds.
const LIFETIME: Duration = Duration::from_secs(60);

/// How many problems of sites `/readyz` lists.
const PROBLEMS: usize = 20;

/// The time limit from accepting a connection to the end of a request's head.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// What the admin listener reports about.
pub(crate) struct Sources {
    pub(crate) generation: watch::Receiver<Arc<Generation>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) views: Arc<Views>,
}

/// The admin listener before it accepts connections.
pub(crate) struct Admin {
    listener: TcpListener,
    sources: Arc<Sources>,
    status: Rc<Status>,
}

/// Takes samples for the status page until it is dropped.
struct Following(JoinHandle<()>);

impl Drop for Following {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Admin {
    pub(crate) fn new(listener: TcpListener, sources: Arc<Sources>) -> Self {
        let status = Rc::new(Status::new(Arc::clone(&sources)));
        Self { listener, sources, status }
    }

    /// Serves requests until the worker ends. During the drain, `/readyz` returns 503.
    pub(crate) async fn serve(self, shutdown: Shutdown) {
        let status = Rc::clone(&self.status);
        let _following = Following(tokio::task::spawn_local(async move { status.follow().await }));
        let room = Arc::new(Semaphore::new(CONNECTIONS));
        loop {
            let Ok(permit) = Arc::clone(&room).acquire_owned().await else { return };
            let Ok((stream, _)) = self.listener.accept().await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let (sources, status, shutdown) =
                (Arc::clone(&self.sources), Rc::clone(&self.status), shutdown.clone());
            tokio::task::spawn_local(async move {
                // A client that is too slow is disconnected. That is no error.
                let _ = timeout(LIFETIME, connection(stream, sources, status, shutdown)).await;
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
        let (sources, status, shutdown) =
            (Arc::clone(&sources), Rc::clone(&status), shutdown.clone());
        async move { Ok::<_, Infallible>(answer(&request, &sources, &status, &shutdown).await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(16 * 1024)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "admin connection");
    }
}

async fn answer(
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
    if !matches!(path, "/healthz" | "/readyz")
        && !is_ours(request, &sources.generation.borrow().admin_hosts)
    {
        let text =
            "this name is not one of proxy.admin-hosts; ask by an IP address or by localhost\n";
        return respond(StatusCode::MISDIRECTED_REQUEST, TEXT, text.to_owned());
    }
    match path {
        "/healthz" => respond(StatusCode::OK, TEXT, "ok\n".to_owned()),
        "/readyz" => {
            let (view, draining) = (sources.views.all().await, shutdown.is_requested());
            let generation = Arc::clone(&sources.generation.borrow());
            // If only one of many sites fails, the clients of the others should not be sent to
            // another proxy.
            let ready = view.ready && generation.serves_somebody() && !draining;
            let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            // Probes may use any host name, and so may pages of other sites. Those only learn the
            // number of problems.
            let shown = if is_ours(request, &generation.admin_hosts) { PROBLEMS } else { 0 };
            let text = readiness(ready, draining, &view, &generation.health(), shown);
            respond(status, "application/json", text)
        }
        "/metrics" => {
            let view = sources.views.all().await;
            let generation = Arc::clone(&sources.generation.borrow());
            let mut page = Page::default();
            sources.metrics.write(&mut page);
            view.write(&mut page);
            generation.health().write(&mut page);
            generation.soonest(certs::metrics::MAX_LISTED).write(&mut page);
            generation.staples.write(&mut page);
            generation.upstreams.write(&mut page);
            respond(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", page.into_text())
        }
        "/" | "/status" => page(),
        "/status.json" => respond(
            StatusCode::OK,
            "application/json",
            status.json(shutdown, since(request.uri())).await,
        ),
        _ => respond(
            StatusCode::NOT_FOUND,
            TEXT,
            "/ (the status page), /status.json, /healthz, /readyz or /metrics\n".to_owned(),
        ),
    }
}

/// Whether the request's `Host` is an IP address, `localhost` or one of these names. Otherwise a
/// page of any other site could point its own host name here, and read the responses as its own
/// (DNS rebinding). A program that sends no `Host` is not a browser.
fn is_ours(request: &Request<Incoming>, names: &[HostPattern]) -> bool {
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
    if let Ok(policy) = HeaderValue::from_str(&page::CONTENT_SECURITY_POLICY) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

/// Returns the moment up to which a page has already seen everything. 0, which means everything, if
/// the request does not tell it.
fn since(uri: &Uri) -> u64 {
    let parameters = uri.query().unwrap_or_default().split('&');
    parameters
        .filter_map(|parameter| parameter.strip_prefix("since=")?.parse().ok())
        .next()
        .unwrap_or(0)
}

fn readiness(ready: bool, draining: bool, view: &View, health: &Health, shown: usize) -> String {
    let engines: Vec<String> = view
        .signers
        .iter()
        .map(|signer| {
            let (name, state) = (quoted(&signer.name), quoted(&signer.state));
            let store = view.stores.iter().find(|(engine, _)| *engine == signer.name);
            let left = store.and_then(|(_, status)| status.signs_for_secs);
            let left = left.map(|secs| format!(",\"signs-for-secs\":{secs}")).unwrap_or_default();
            format!("{{\"engine\":{name},\"up\":{},\"state\":{state}{left}}}", signer.up)
        })
        .collect();
    // These concern all sites.
    let of_engines = view.engine_problems().into_iter().map(|it| {
        let (engine, kind, text) = (quoted(it.engine), it.problem, quoted(&it.text));
        format!("{{\"site\":\"*\",\"engine\":{engine},\"problem\":\"{kind}\",\"text\":{text}}}")
    });
    let problems: Vec<String> = health
        .errors()
        .map(|SiteProblem { site, problem, .. }| {
            let (kind, text) = (problem.kind(), quoted(&problem.to_string()));
            format!("{{\"site\":{},\"problem\":\"{kind}\",\"text\":{text}}}", quoted(site))
        })
        .take(shown)
        .chain(of_engines.take(shown))
        .collect();
    format!(
        "{{\"ready\":{ready},\"draining\":{draining},\"silent-workers\":{},\"engines\":[{}],\"failing-sites\":{},\
         \"stale-certificates\":{},\"problems\":[{}]}}\n",
        view.silent,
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
    fn readiness_is_json_whatever_an_error_says() {
        let (name, state) = ("/run/e.sock".to_owned(), "a \"b\"\n".to_owned());
        let signers = vec![SignerStatus { name, up: true, state, ..SignerStatus::default() }];
        let view = View { ready: true, signers, ..View::default() };
        let (site, reason) = ("a.example".into(), "\"no\" key".into());
        let problems = vec![SiteProblem { site, problem: Problem::Key(reason), ends: None }];
        let health = Health { problems, failing: 1, ..Health::default() };
        assert_eq!(
            readiness(true, false, &view, &health, 1),
            "{\"ready\":true,\"draining\":false,\"silent-workers\":0,\"engines\":[{\"engine\":\"/run/e.sock\",\"up\":true,\
             \"state\":\"a \\\"b\\\" \"}],\"failing-sites\":1,\"stale-certificates\":0,\"problems\":[{\"site\":\"a.example\",\
             \"problem\":\"no-key\",\"text\":\"\\\"no\\\" key\"}]}\n"
        );
        assert!(readiness(true, false, &view, &health, 0).ends_with("\"problems\":[]}\n"));
    }
}
