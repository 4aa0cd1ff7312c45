//! Trace export, and the trace context that upstreams receive.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use hsm_proxy::{Config, Share, TraceSettings, UpstreamSettings};

use super::otlp::{self, Span};
use super::support::{Client, Signing, TestProxy, config, request};

const A: &str = "a.example";
/// The numbers of span kinds in OTLP.
const SERVER: u64 = 2;
const CLIENT: u64 = 3;
const ERROR: u64 = 2;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// A server that passes each request to the test, and responds as `answer` says. `answer` gets the
/// number of the request, beginning with 0.
struct Server {
    address: SocketAddr,
    received: Receiver<(String, Vec<u8>)>,
    stop: Arc<AtomicBool>,
}

impl Server {
    fn start(answer: impl Fn(usize) -> &'static str + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, received) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        std::thread::spawn(move || {
            for number in 0.. {
                let Ok((stream, _)) = listener.accept() else { return };
                if stopped.load(Relaxed) {
                    return;
                }
                if let Ok(request) = serve(stream, answer(number))
                    && sender.send(request).is_err()
                {
                    return;
                }
            }
        });
        Self { address, received, stop }
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn next(&self) -> (String, Vec<u8>) {
        self.received.recv_timeout(TEST_TIMEOUT).expect("no request arrived")
    }

    /// Returns the head of the next request.
    fn head(&self) -> String {
        self.next().0.to_ascii_lowercase()
    }

    /// Waits for this number of spans, and returns them.
    fn spans(&self, count: usize) -> Vec<Span> {
        let mut spans = Vec::new();
        while spans.len() < count {
            spans.extend(spans_of(&self.next().1));
        }
        assert_eq!(spans.len(), count, "{spans:#?}");
        spans
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        drop(TcpStream::connect(self.address));
    }
}

fn serve(mut stream: TcpStream, answer: &str) -> std::io::Result<(String, Vec<u8>)> {
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    let mut read = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let count = stream.read(&mut buffer)?;
        if count == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        read.extend_from_slice(&buffer[..count]);
        let Some(end) = read.windows(4).position(|four| four == b"\r\n\r\n") else { continue };
        let head = String::from_utf8_lossy(&read[..end]).into_owned();
        let lowercase = head.to_ascii_lowercase();
        let length =
            lowercase.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let body = &read[end + 4..];
        if body.len() >= length.unwrap_or(0_usize) {
            let body = body.to_vec();
            stream.write_all(answer.as_bytes())?;
            return Ok((head, body));
        }
    }
}

fn spans_of(body: &[u8]) -> Vec<Span> {
    let (resource, spans) = otlp::request(body);
    assert!(
        resource.contains(&("service.name".to_owned(), "hsm-proxy".to_owned())),
        "{resource:?}"
    );
    assert!(spans.iter().all(|span| span.flags == 1), "{spans:#?}");
    spans
}

/// Returns an attribute of a span; empty if it has none of this name.
fn attribute<'a>(span: &'a Span, name: &str) -> &'a str {
    span.attributes.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
}

fn named<'a>(spans: &'a [Span], name: &str) -> &'a Span {
    spans.iter().find(|span| span.name == name).unwrap_or_else(|| panic!("no {name}: {spans:#?}"))
}

fn has_failed(span: &Span) -> bool {
    span.status_code == ERROR
}

fn hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn tracing_to(collector: &Server, sample: f64) -> TraceSettings {
    let endpoint = Some(collector.url().parse().unwrap());
    TraceSettings { endpoint, sample: Share::new(sample).unwrap(), ..TraceSettings::default() }
}

/// A proxy whose site has these servers as its upstream.
fn start_proxy(servers: &[String], traces: TraceSettings) -> TestProxy {
    let mut config = Config { traces, ..config(&[&[A]]) };
    let servers = servers.iter().map(|url| url.parse().unwrap()).collect();
    config.upstreams = vec![UpstreamSettings::new("web".parse().unwrap(), servers)];
    config.sites[0].to = "web".parse().unwrap();
    TestProxy::start(config, Signing::Immediate)
}

fn send_get(proxy: &TestProxy, target: &str, extra_headers: &str) -> String {
    let mut connection = Client::new(proxy).connect(A).unwrap();
    let head = format!(
        "GET {target} HTTP/1.1\r\nHost: {A}\r\nUser-Agent: a test\r\n{extra_headers}\
         Connection: close\r\n\r\n"
    );
    request(&mut connection, &head)
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
fn request_and_handshake_spans_have_child_spans() {
    let collector = Server::start(|_| OK);
    let upstream = Server::start(|_| OK);
    let proxy = start_proxy(&[upstream.url()], tracing_to(&collector, 1.0));
    assert!(send_get(&proxy, "/page?token=hush", "").starts_with("HTTP/1.1 200"));
    let head = upstream.head();
    let spans = collector.spans(4);
    let served = named(&spans, "GET");
    let outgoing = named(&spans, "upstream");
    assert_eq!((served.kind, outgoing.kind), (SERVER, CLIENT));
    assert_eq!((&served.trace_id, &served.span_id), (&outgoing.trace_id, &outgoing.parent_span_id));
    assert!(served.parent_span_id.is_empty() && !has_failed(served) && !has_failed(outgoing));
    for (name, value) in [
        ("http.request.method", "GET"),
        ("url.path", "/page"),
        ("url.query", ""),
        ("url.scheme", "https"),
        ("server.address", A),
        ("client.address", "127.0.0.1"),
        ("user_agent.original", "a test"),
        ("network.protocol.version", "1.1"),
        ("http.response.status_code", "200"),
    ] {
        assert_eq!(attribute(served, name), value, "{name}");
    }
    assert_eq!(attribute(outgoing, "url.full"), format!("{}/page", upstream.url()));
    assert_eq!(
        (attribute(outgoing, "server.address"), attribute(outgoing, "http.request.method")),
        ("127.0.0.1", "GET")
    );
    assert_eq!(attribute(outgoing, "http.response.status_code"), "200");
    let traceparent = format!("00-{}-{}-01", hex(&outgoing.trace_id), hex(&outgoing.span_id));
    assert_eq!(header(&head, "traceparent"), Some(&*traceparent));
    assert!(served.start_time_unix_nano <= outgoing.start_time_unix_nano);
    assert!(outgoing.end_time_unix_nano <= served.end_time_unix_nano);

    let handshake = named(&spans, "TLS handshake");
    let sign = named(&spans, "sign");
    assert_eq!((&handshake.trace_id, &handshake.span_id), (&sign.trace_id, &sign.parent_span_id));
    assert_ne!(handshake.trace_id, served.trace_id);
    assert_eq!(served.links, [(handshake.trace_id.clone(), handshake.span_id.clone())]);
    assert_eq!(
        (attribute(handshake, "tls.protocol.version"), attribute(handshake, "tls.resumed")),
        ("1.3", "false")
    );
    assert!(handshake.start_time_unix_nano <= sign.start_time_unix_nano);
    assert!(sign.end_time_unix_nano <= handshake.end_time_unix_nano);
    assert!(handshake.end_time_unix_nano <= served.start_time_unix_nano);
    proxy.wait_for_metric("hsm_proxy_spans_total{result=\"exported\"} 4\n");

    // This handshake fails.
    assert!(Client::new(&proxy).connect("unknown.example").is_err());
    let spans = collector.spans(1);
    assert!(has_failed(&spans[0]), "{spans:#?}");
    assert_eq!(attribute(&spans[0], "error.type"), "unknown-site");
}

#[test]
fn client_trace_is_continued_only_if_trusted() {
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let span = "b7ad6b7169203331";
    let trace_headers =
        |flags: &str| format!("traceparent: 00-{trace}-{span}-{flags}\r\ntracestate: a=1\r\n");
    let collector = Server::start(|_| OK);
    let upstream = Server::start(|_| OK);
    let untrusting = tracing_to(&collector, 0.0);
    let proxy = start_proxy(&[upstream.url()], untrusting.clone());
    send_get(&proxy, "/", &trace_headers("01"));
    let head = upstream.head();
    let traceparent = header(&head, "traceparent").unwrap();
    assert!(traceparent.ends_with("-00") && !traceparent.contains(trace), "{traceparent}");
    assert_eq!(header(&head, "tracestate"), None);

    let mut config = proxy.config();
    config.traces = TraceSettings { trust_clients: true, ..untrusting };
    proxy.reload(&config).unwrap();
    send_get(&proxy, "/", &trace_headers("00"));
    let head = upstream.head();
    assert!(header(&head, "traceparent").unwrap().starts_with(&format!("00-{trace}-")), "{head}");
    assert!(header(&head, "traceparent").unwrap().ends_with("-00"), "{head}");
    // A client can't decide whether the handshake is traced.
    send_get(&proxy, "/", &trace_headers("01"));
    let head = upstream.head();
    assert_eq!(header(&head, "tracestate"), Some("a=1"));
    let spans = collector.spans(2);
    let served = named(&spans, "GET");
    let outgoing = named(&spans, "upstream");
    assert_eq!(
        (hex(&served.trace_id), hex(&served.parent_span_id)),
        (trace.to_owned(), span.to_owned())
    );
    assert_eq!(
        header(&head, "traceparent").unwrap(),
        format!("00-{trace}-{}-01", hex(&outgoing.span_id))
    );
    assert_eq!(served.trace_state, "a=1");
    assert!(served.links.is_empty());

    // Without traces, the proxy passes the client's trace headers on unchanged.
    config.traces = TraceSettings::default();
    proxy.reload(&config).unwrap();
    send_get(&proxy, "/", &trace_headers("01"));
    let head = upstream.head();
    assert_eq!(header(&head, "traceparent").unwrap(), format!("00-{trace}-{span}-01"));
    assert!(collector.received.try_recv().is_err());
}

#[test]
fn each_upstream_attempt_has_a_span() {
    let collector = Server::start(|_| OK);
    let upstream = Server::start(|_| OK);
    let closed_port = hsm_hosts::address::reserve().unwrap();
    let proxy = start_proxy(
        &[format!("http://{closed_port}"), upstream.url()],
        tracing_to(&collector, 1.0),
    );
    // The first server is chosen at random. So this repeats the request until the closed one comes
    // first.
    let mut retried = None;
    for _ in 0..40 {
        assert!(send_get(&proxy, "/", "").starts_with("HTTP/1.1 200"));
        let head = upstream.head();
        let mut spans = Vec::new();
        while !spans.iter().any(|span: &Span| span.name == "GET") {
            spans.extend(spans_of(&collector.next().1));
        }
        let outgoing: Vec<_> = spans.into_iter().filter(|span| span.name == "upstream").collect();
        let last = outgoing.iter().find(|span| !has_failed(span)).unwrap();
        assert!(header(&head, "traceparent").unwrap().contains(&hex(&last.span_id)), "{head}");
        if outgoing.len() == 2 {
            retried = Some(outgoing);
            break;
        }
    }
    let outgoing = retried.expect("the closed port was never tried");
    let [failed, answered] = [true, false]
        .map(|failed| outgoing.iter().find(|span| has_failed(span) == failed).unwrap());
    assert_eq!(attribute(failed, "error.type"), "502");
    assert!(attribute(failed, "hsm_proxy.reason").contains("could not be reached"), "{failed:#?}");
    assert_eq!(
        (
            attribute(failed, "http.request.resend_count"),
            attribute(answered, "http.request.resend_count")
        ),
        ("", "1")
    );
    assert_eq!(failed.parent_span_id, answered.parent_span_id);
    assert_ne!(failed.span_id, answered.span_id);
}

/// A server may close an idle connection without any error. The trace still shows both attempts.
#[test]
fn retry_on_a_new_connection_has_its_own_span() {
    let collector = Server::start(|_| OK);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let proxy = start_proxy(&[url], tracing_to(&collector, 1.0));
    let upstream = std::thread::spawn(move || {
        let mut requests = Vec::new();
        for answers in [2, 1] {
            let (mut stream, _) = listener.accept().unwrap();
            for number in 0..answers {
                let mut buffer = [0; 4096];
                let length = stream.read(&mut buffer).unwrap();
                requests.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
                // On the first connection, the second request gets no response.
                if number == 0 {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
                }
            }
        }
        requests
    });
    // Both requests use one connection, so that the same worker serves them.
    let mut connection = Client::new(&proxy).connect(A).unwrap();
    let [first, last] = ["", "Connection: close\r\n"]
        .map(|extra_header| format!("GET / HTTP/1.1\r\nHost: {A}\r\n{extra_header}\r\n"));
    let answers = request(&mut connection, &(first + &last));
    assert_eq!(answers.matches("HTTP/1.1 200").count(), 2, "{answers}");
    let requests = upstream.join().unwrap();
    let mut spans = Vec::new();
    while spans.iter().filter(|span: &&Span| span.name == "GET").count() < 2 {
        spans.extend(spans_of(&collector.next().1));
    }
    let outgoing: Vec<_> = spans.iter().filter(|span| span.name == "upstream").collect();
    assert_eq!(outgoing.len(), 3);
    for (span, request) in outgoing.iter().zip(&requests) {
        assert!(header(request, "traceparent").unwrap().contains(&hex(&span.span_id)), "{request}");
    }
    assert_eq!(outgoing[1].parent_span_id, outgoing[2].parent_span_id);
    assert!(has_failed(outgoing[1]) && !has_failed(outgoing[2]));
    assert_eq!(attribute(outgoing[2], "http.request.resend_count"), "1");
}

#[test]
fn failed_signature_has_a_span() {
    let collector = Server::start(|_| OK);
    let config = Config { traces: tracing_to(&collector, 1.0), ..config(&[&[A]]) };
    let proxy = TestProxy::start(config, Signing::Never);
    assert!(Client::new(&proxy).connect(A).is_err());
    let spans = collector.spans(2);
    let handshake = named(&spans, "TLS handshake");
    let signature = named(&spans, "sign");
    assert!(has_failed(handshake) && has_failed(signature));
    assert_eq!(signature.parent_span_id, handshake.span_id);
}

fn write_private(path: &std::path::Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
fn export_is_retried_only_after_temporary_errors() {
    const UNAVAILABLE: &str =
        "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 0\r\nContent-Length: 0\r\n\r\n";
    const BAD_REQUEST: &str = "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n";
    let collector = Server::start(|number| {
        if number < 2 {
            UNAVAILABLE
        } else if number == 3 {
            BAD_REQUEST
        } else {
            OK
        }
    });
    let directory = tempfile::tempdir().unwrap();
    let headers = directory.path().join("headers");
    write_private(&headers, "# for the collector\n\nAuthorization: Bearer hush\n");
    let traces =
        TraceSettings { headers_file: Some(headers.clone()), ..tracing_to(&collector, 1.0) };
    let config = Config { traces, ..config(&[&[A]]) };
    let proxy = TestProxy::start(config.clone(), Signing::Immediate);
    send_get(&proxy, "/", "");
    let sent = [collector.next(), collector.next(), collector.next()];
    assert!(sent.iter().all(|(_, body)| *body == sent[0].1), "retries send the same body");
    assert!(sent[0].0.starts_with("POST /v1/traces HTTP/1.1\r\n"), "{}", sent[0].0);
    assert!(sent[0].0.contains("Bearer hush"), "{}", sent[0].0);
    assert_eq!(spans_of(&sent[2].1).len(), 3);
    proxy.wait_for_metric("hsm_proxy_spans_total{result=\"exported\"} 3\n");
    send_get(&proxy, "/", "");
    collector.next();
    proxy.wait_for_metric("hsm_proxy_spans_total{result=\"failed\"} 3\n");
    send_get(&proxy, "/", "");
    collector.next();
    proxy.wait_for_metric("hsm_proxy_spans_total{result=\"exported\"} 6\n");

    // A new token is used at once, and stays in use while the file is invalid.
    for text in ["Authorization: Bearer another\n", "fine: yes\ntop-secret\n"] {
        write_private(&headers, text);
        send_get(&proxy, "/", "");
        assert!(collector.next().0.contains("Bearer another"));
    }

    // Without a usable version the proxy starts, and spans fail until the file is repaired.
    let proxy = TestProxy::start(config, Signing::Immediate);
    send_get(&proxy, "/", "");
    proxy.wait_for_metric("hsm_proxy_spans_total{result=\"failed\"} 3\n");
    write_private(&headers, "Authorization: Bearer third\n");
    send_get(&proxy, "/", "");
    assert!(collector.next().0.contains("Bearer third"));
}
