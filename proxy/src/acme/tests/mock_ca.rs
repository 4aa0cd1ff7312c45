//! A mock CA on loopback, and the responses of a well-behaved CA.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, IsCa, Issuer, KeyPair,
    PublicKeyData,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateSigningRequestDer, PrivateKeyDer};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::acme::https::HttpsClient;
use crate::config::AcmeUrl;

/// A request to the CA.
pub(super) struct CaRequest {
    /// The CA's base URL, without a trailing slash.
    pub(super) base: String,
    pub(super) path: String,
    /// How many times this path was requested, including this request.
    pub(super) count: usize,
    /// The signed payload, as JSON; null for POST-as-GET.
    pub(super) payload: Value,
}

/// A response of the CA.
pub(super) struct CaResponse {
    pub(super) status: StatusCode,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) content: Content,
}

/// The body of a response.
pub(super) enum Content {
    Whole(Bytes),
    /// An endless body, sent as fast as the client reads it.
    Endless,
    /// An endless body of one space every 20 milliseconds.
    Slow(tokio::time::Interval),
    /// No response at all, not even a status.
    Never,
}

impl CaResponse {
    pub(super) fn new(status: u16, body: impl Into<Bytes>) -> Self {
        let status = StatusCode::from_u16(status).unwrap();
        // Each response has a nonce: the client may need it for its next request.
        let headers = vec![("replay-nonce", "bm9uY2U".to_owned())];
        Self { status, headers, content: Content::Whole(body.into()) }
    }

    pub(super) fn json(body: &Value) -> Self {
        Self::new(200, body.to_string())
    }

    pub(super) fn problem(status: u16, kind: &str, detail: &str) -> Self {
        let kind = format!("urn:ietf:params:acme:error:{kind}");
        Self::new(status, json!({ "type": kind, "detail": detail }).to_string())
    }

    pub(super) fn content(content: Content) -> Self {
        Self { content, ..Self::new(200, "") }
    }

    /// Sets a header, replacing any earlier one of that name.
    pub(super) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.retain(|(field, _)| *field != name);
        self.headers.push((name, value.into()));
        self
    }
}

impl Content {
    pub(super) fn slow() -> Self {
        Self::Slow(tokio::time::interval(Duration::from_millis(20)))
    }
}

impl Body for Content {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let bytes = match &mut *self {
            Self::Whole(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Self::Whole(bytes) => std::mem::take(bytes),
            Self::Endless => Bytes::from_static(&[b' '; 16 * 1024]),
            Self::Slow(interval) => {
                std::task::ready!(interval.poll_tick(context));
                Bytes::from_static(b" ")
            }
            Self::Never => return Poll::Pending,
        };
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

/// The server. Its tasks end with the test's runtime.
pub(super) struct MockCa {
    files: tempfile::TempDir,
    pub(super) url: String,
    /// The method and path of each request, in the order of arrival.
    log: Arc<Mutex<Vec<String>>>,
}

impl MockCa {
    /// Starts a server that responds with what `answer` returns.
    pub(super) async fn start(
        answer: impl Fn(&CaRequest) -> CaResponse + Send + Sync + 'static,
    ) -> Self {
        let names = ["localhost", "127.0.0.1"].map(str::to_owned);
        let generated = rcgen::generate_simple_self_signed(names).unwrap();
        let files = tempfile::tempdir().unwrap();
        std::fs::write(files.path().join("ca.pem"), generated.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let url = format!("https://localhost:{}", listener.local_addr().unwrap().port());
        let answer = Arc::new(answer);
        let base = url.clone();
        let log = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&log);
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let acceptor = acceptor.clone();
                let answer = Arc::clone(&answer);
                let base = base.clone();
                let seen = Arc::clone(&seen);
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = service_fn(move |request: Request<Incoming>| {
                        serve(Arc::clone(&answer), base.clone(), Arc::clone(&seen), request)
                    });
                    let _ended = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Self { files, url, log }
    }

    pub(super) fn https(&self) -> HttpsClient {
        HttpsClient::new(Some(&self.ca()), &self.directory())
    }

    /// Returns the file with the trust anchor of the CA's server.
    pub(super) fn ca(&self) -> std::path::PathBuf {
        self.files.path().join("ca.pem")
    }

    pub(super) fn directory(&self) -> AcmeUrl {
        format!("{}/directory", self.url).parse().unwrap()
    }

    /// Returns how many times it received this request, such as `"POST /order"`.
    pub(super) fn request_count(&self, what: &str) -> usize {
        self.log.lock().unwrap().iter().filter(|line| *line == what).count()
    }

    /// Returns the number of all requests.
    pub(super) fn requests(&self) -> usize {
        self.log.lock().unwrap().len()
    }
}

async fn serve(
    answer: Arc<impl Fn(&CaRequest) -> CaResponse>,
    base: String,
    log: Arc<Mutex<Vec<String>>>,
    request: Request<Incoming>,
) -> Result<Response<Content>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
    let jws = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    let payload =
        jws["payload"].as_str().and_then(|text| BASE64URL_NOPAD.decode(text.as_bytes()).ok());
    let payload =
        payload.and_then(|payload| serde_json::from_slice(&payload).ok()).unwrap_or_default();
    let path = head.uri.path().to_owned();
    let line = format!("{} {path}", head.method);
    let count = {
        let mut log = log.lock().unwrap();
        log.push(line.clone());
        log.iter().filter(|seen| **seen == line).count()
    };
    let CaResponse { status, headers, content } = answer(&CaRequest { base, path, count, payload });
    if matches!(content, Content::Never) {
        return std::future::pending().await;
    }
    let mut response = Response::new(content);
    *response.status_mut() = status;
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
    }
    Ok(response)
}

/// The responses of a well-behaved CA. It handles one order at a time, and always uses the names in
/// [`GoodCa::NAMES`], whatever is ordered.
pub(super) struct GoodCa {
    issuer: Issuer<'static, KeyPair>,
    root: String,
    orders: AtomicUsize,
    progress: Mutex<HashMap<&'static str, Value>>,
}

impl GoodCa {
    pub(super) const NAMES: [&'static str; 2] = ["a.example", "b.example"];
    pub(super) const TOKEN: &'static str = "LoqXcYV8q5ONbJQxbmR7SCTNo3tiAXDfowyjxAjEuX0";

    pub(super) fn new() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(rcgen::DnType::CommonName, "authority");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let root = parameters.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(parameters, key);
        let orders = AtomicUsize::new(0);
        Self { issuer, root, orders, progress: Mutex::default() }
    }

    /// Returns the number of orders so far.
    pub(super) fn orders(&self) -> usize {
        self.orders.load(Ordering::Relaxed)
    }

    /// Whether the client has sent the CSR of the last order.
    pub(super) fn is_finalized(&self) -> bool {
        self.progress.lock().unwrap().contains_key("finalize")
    }

    /// Forgets the last CSR, as if it had not arrived.
    pub(super) fn forget_csr(&self) {
        self.progress.lock().unwrap().remove("finalize");
    }

    /// Returns three certificates: one like that of [`GoodCa::chain`], that of the intermediate CA
    /// that issued it, and the root.
    pub(super) fn long_chain(&self, key: &impl PublicKeyData) -> [String; 3] {
        let mut intermediate = CertificateParams::default();
        intermediate.distinguished_name.push(rcgen::DnType::CommonName, "between");
        intermediate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let intermediate_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certified = intermediate.signed_by(&intermediate_key, &self.issuer).unwrap().pem();
        let issuing = Self {
            issuer: Issuer::new(intermediate, intermediate_key),
            root: String::new(),
            orders: AtomicUsize::new(0),
            progress: Mutex::default(),
        };
        [issuing.chain(key, |_| {}), certified, self.root.clone()]
    }

    /// Returns the CA's root certificate, in PEM.
    pub(super) fn root(&self) -> &str {
        &self.root
    }

    /// Issues a certificate for this key, and adds that of the issuer. It is for [`GoodCa::NAMES`]
    /// and valid for 90 days, unless `change` says otherwise.
    pub(super) fn chain(
        &self,
        key: &impl PublicKeyData,
        change: impl FnOnce(&mut CertificateParams),
    ) -> String {
        let mut parameters = CertificateParams::new(Self::NAMES.map(str::to_owned)).unwrap();
        parameters.use_authority_key_identifier_extension = true;
        parameters.not_before = OffsetDateTime::now_utc() - time::Duration::hours(1);
        parameters.not_after = parameters.not_before + time::Duration::days(90);
        change(&mut parameters);
        format!("{}{}", parameters.signed_by(key, &self.issuer).unwrap().pem(), self.root)
    }

    /// Returns the last CSR, after verifying its signature.
    pub(super) fn csr(&self) -> CertificateSigningRequestParams {
        let progress = self.progress.lock().unwrap();
        let der = BASE64URL_NOPAD
            .decode(progress["finalize"]["csr"].as_str().unwrap().as_bytes())
            .unwrap();
        CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(der)).unwrap()
    }

    /// Returns the order, with this status.
    pub(super) fn order(&self, request: &CaRequest, status: &str) -> Value {
        let base = &request.base;
        let mut order = json!({
            "status": status,
            "authorizations": [
                format!("{base}/authorization/0"),
                format!("{base}/authorization/1"),
            ],
            "finalize": format!("{base}/finalize"),
        });
        if status == "valid" {
            order["certificate"] = format!("{base}/certificate").into();
        }
        order
    }

    /// Returns the authorization of a name, with this status.
    pub(super) fn authorization(request: &CaRequest, name: &str, status: &str) -> Value {
        let challenge = |kind: &str| {
            let url = format!("{}/challenge", request.base);
            json!({ "type": kind, "url": url, "token": Self::TOKEN, "status": "pending" })
        };
        let challenges: Vec<_> =
            ["http-01", "dns-01", "tls-alpn-01"].into_iter().map(challenge).collect();
        json!({
            "identifier": { "type": "dns", "value": name },
            "status": status,
            "challenges": challenges,
        })
    }

    pub(super) fn directory(base: &str) -> Value {
        json!({
            "newNonce": format!("{base}/nonce"),
            "newAccount": format!("{base}/account"),
            "newOrder": format!("{base}/order"),
            "meta": { "website": base },
        })
    }

    pub(super) fn answer(&self, request: &CaRequest) -> CaResponse {
        let base = &request.base;
        let mut progress = self.progress.lock().unwrap();
        let mut authorization = |name: &'static str| {
            // After a challenge request, the next authorization that is read is valid.
            let status = if progress.remove("challenge").is_some() { "valid" } else { "pending" };
            CaResponse::json(&Self::authorization(request, name, status))
        };
        match &*request.path {
            "/directory" => CaResponse::json(&Self::directory(base)),
            "/nonce" => CaResponse::new(200, ""),
            "/account" => CaResponse::new(201, r#"{"status":"valid"}"#)
                .with("location", format!("{base}/account/1")),
            "/order" => {
                progress.clear();
                self.orders.fetch_add(1, Ordering::Relaxed);
                CaResponse::new(201, self.order(request, "pending").to_string())
                    .with("location", format!("{base}/order/1"))
            }
            "/order/1" => {
                let status = if progress.contains_key("finalize") {
                    "valid"
                } else if progress.contains_key("authorized") {
                    "ready"
                } else {
                    // The client reads all authorizations before it reads the order again.
                    progress.insert("authorized", Value::Null);
                    "pending"
                };
                CaResponse::json(&self.order(request, status))
            }
            "/authorization/0" => authorization(Self::NAMES[0]),
            "/authorization/1" => authorization(Self::NAMES[1]),
            "/challenge" => {
                progress.insert("challenge", Value::Null);
                CaResponse::json(&json!({}))
            }
            "/finalize" => {
                progress.insert("finalize", request.payload.clone());
                CaResponse::json(&self.order(request, "processing"))
            }
            "/certificate" => {
                drop(progress);
                CaResponse::new(200, self.chain(&self.csr().public_key, |_| {}))
            }
            path => CaResponse::problem(404, "malformed", &format!("there is no {path}")),
        }
    }
}
