//! One URL that fails must affect neither other requests nor sticky sessions.

use std::io;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn as server;
use hyper::service::service_fn;
use tokio::time::timeout;

use super::*;

/// Each row is one setting, with the keys that it needs to take effect.
const SETTINGS: &[&str] = &[
    "retry-statuses = [503]",
    "max-connections = 1",
    "limits.upstream-connections = 1",
    "limits.upstream-idle-connections = 0",
    "retries = 0",
    "weights = [1, 0]",
    "backup = ['{b}']",
    "balance = 'round-robin'",
    "balance = 'least-connections'",
    "balance = 'hash'; hash-by = 'header:x-a'; hash-balance-factor = 125",
    "sticky-cookie = 's'",
    "max-failures = 1; eject = '5m'; slow-start = '5m'",
    "max-pending = 12; queue-timeout = '10m'",
    "idle-timeout = '1ms'",
    "proxy-protocol = 'v2'",
    "keep-header-case = true; host-header = 'app'",
    "site.intercept-errors = [503]",
    "site.buffer-requests = true; site.buffer-responses = true",
    "site.forward-auth = 'app/auth'",
];

/// Starts a server that answers as the request's header `x-NAME` says, and returns its URL. With
/// HTTP/2, it allows one stream per connection.
async fn start_server(scheme: &'static str, name: &'static str) -> String {
    let respond = move |request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        let reply = head.headers.get(format!("x-{name}")).filter(|_| head.uri.path() != "/auth");
        let text = Full::<Bytes>::from([name.as_bytes(), &body].concat());
        let (status, body) = match reply.map_or("200", |reply| reply.to_str().unwrap()) {
            "close" => return Err(io::Error::other("closed")),
            "large" => ("503", Full::from(vec![b'x'; 65 * 1024]).boxed()),
            "chunked" => ("503", text.map_frame(|frame| frame).boxed()),
            "endless" => {
                ("503", text.with_trailers(std::future::pending()).map_frame(|it| it).boxed())
            }
            status => (status, text.boxed()),
        };
        Ok(Response::builder().status(status).body(body).unwrap())
    };
    let address = upstream_with(move |mut stream| async move {
        stream.set_nodelay(true).unwrap();
        let mut header = [0; 16];
        if stream.peek(&mut header).await.is_ok() && header[0] == b'\r' {
            stream.read_exact(&mut header).await.unwrap();
            let length = u16::from_be_bytes([header[14], header[15]]);
            stream.read_exact(&mut vec![0; length.into()]).await.unwrap();
        }
        let io = TokioIo::new(stream);
        let _ = if scheme == "h2c" {
            let mut builder = server::http2::Builder::new(Executor);
            builder.max_concurrent_streams(1).serve_connection(io, service_fn(respond)).await
        } else {
            server::http1::Builder::new().serve_connection(io, service_fn(respond)).await
        };
    });
    format!("{scheme}://{}", address.await)
}

/// Starts the servers `a` and `b`, and a proxy whose timeouts are longer than a test may take.
async fn start(scheme: &'static str, settings: &str) -> Rc<Proxy> {
    let a = start_server(scheme, "a").await;
    let b = start_server(scheme, "b").await;
    let [mut site, mut limits, mut upstream] = [const { String::new() }; 3];
    for line in settings.replace("{b}", &b).split("; ") {
        let (table, line) = match line.split_once('.') {
            Some(("site", line)) => (&mut site, line),
            Some(("limits", line)) => (&mut limits, line),
            _ => (&mut upstream, line),
        };
        table.extend([line, "\n"]);
    }
    Rc::new(Proxy::from_config(&format!(
        "to = 'app'\n{site}[limits]\n{limits}\
         [timeouts]\nupstream-connect = '10m'\nupstream-response = '10m'\nstall = '10m'\n\
         [[upstream]]\nname = 'app'\nservers = ['{a}', '{b}']\n{upstream}"
    )))
}

/// Returns a request that the two servers answer as given.
fn request(method: &str, [a, b]: [&str; 2], cookie: &str) -> String {
    let path = if a == "200" { "/healthy" } else { "/failing" };
    let body = if method == "GET" { "\r\n" } else { "Content-Length: 1\r\n\r\n+" };
    format!(
        "{method} {path} HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\
         X-A: {a}\r\nX-B: {b}\r\nCookie: {cookie}\r\n{body}"
    )
}

fn status(answer: &str) -> &str {
    &answer[9..12]
}

fn cookie(answer: &str) -> Option<&str> {
    answer.split_once("set-cookie: ")?.1.split(';').next()
}

async fn mix_traffic(scheme: &'static str, settings: &str) {
    // The configuration rejects `retry-statuses` without retries.
    let retries = if settings.contains("retry-statuses") { "retries = 1" } else { "retries = 0" };
    let settings = &settings.replace("retries = 0", retries);
    let proxy = start(scheme, settings).await;
    let requests = [
        ("GET", "503", "503"),
        ("GET", "503", "503"),
        ("GET", "200", "200"),
        ("PUT", "503", "503"),
        ("GET", "large", "503"),
        ("GET", "close", "502"),
        ("POST", "200", "200"),
        ("GET", "200", "200"),
    ];
    let answers = requests.map(|(method, reply, expected)| {
        let proxy = Rc::clone(&proxy);
        (spawn_local(async move { proxy.raw(request(method, [reply; 2], "")).await }), expected)
    });
    for (answer, expected) in answers {
        let answer = timeout(TEST_TIMEOUT / 4, answer).await;
        let answer = answer.unwrap_or_else(|_| panic!("a request waits: {scheme}, {settings}"));
        assert_eq!(status(&answer.unwrap()), expected, "{scheme}, {settings}");
    }
    let answer = proxy.raw(request("POST", ["200"; 2], "")).await;
    assert_eq!(status(&answer), "200", "{scheme}, {settings}");
}

#[test]
fn a_failing_url_affects_no_other_with_any_pair_of_settings() {
    for scheme in ["http", "h2c"] {
        for (index, first) in SETTINGS.iter().enumerate() {
            let has_other_key = |it: &&&str| it.split(' ').next() != first.split(' ').next();
            for second in SETTINGS[index..].iter().filter(has_other_key) {
                on_worker(mix_traffic(scheme, &format!("{first}; {second}")));
            }
        }
        // Retries among full servers are the most likely to deadlock.
        for third in &SETTINGS[2..] {
            on_worker(mix_traffic(scheme, &[SETTINGS[0], SETTINGS[1], third].join("; ")));
        }
    }
}

#[test]
fn a_retried_response_is_delivered_if_no_other_server_answers() {
    let settings = "retry-statuses = [503]; backup = ['{b}']; max-connections = 1; \
        max-failures = 0; site.buffer-requests = true";
    for scheme in ["http", "h2c"] {
        on_worker(async {
            let proxy = start(scheme, settings).await;
            for (method, replies, expected, end) in [
                ("GET", ["503", "close"], "503", "\r\n\r\na"),
                ("PUT", ["chunked", "close"], "503", "\r\n\r\na+"),
                ("GET", ["large", "close"], "503", "the request failed\n"),
                ("GET", ["endless", "200"], "200", "\r\n\r\nb"),
                ("PUT", ["503", "200"], "200", "\r\n\r\nb+"),
                ("GET", ["503", "large"], "503", "xxx"),
                ("POST", ["503", "200"], "503", "\r\n\r\na+"),
            ] {
                let answer = proxy.raw(request(method, replies, "")).await;
                let is_right = status(&answer) == expected && answer.ends_with(end);
                assert!(is_right, "{scheme}, {method}, {replies:?}: {answer}");
            }
        });
    }
}

#[test]
fn a_session_moves_only_if_its_server_fails_and_another_does_better() {
    let settings = "sticky-cookie = 's'; balance = 'round-robin'; retry-statuses = [404, 503]";
    on_worker(async {
        for (replies, moves) in [
            (["404", "404"], false),
            (["404", "200"], false),
            (["503", "503"], false),
            (["503", "404"], false),
            (["503", "500"], false),
            (["close", "500"], false),
            (["503", "200"], true),
            (["close", "200"], true),
        ] {
            let proxy = start("http", settings).await;
            let first = proxy.raw(request("GET", ["200"; 2], "")).await;
            let answer = proxy.raw(request("GET", replies, cookie(&first).unwrap())).await;
            assert!(first.ends_with('a') && answer.ends_with('b'), "{replies:?}: {answer}");
            assert_eq!(cookie(&answer).is_some(), moves, "{replies:?}");
        }
    });
}

#[test]
fn a_session_stays_with_a_full_server() {
    on_worker(async {
        for queue in ["queue-timeout = '1ms'", "max-pending = 0"] {
            let settings = "sticky-cookie = 's'; backup = ['{b}']; max-connections = 1";
            let proxy = start("http", &format!("{settings}; {queue}")).await;
            let mut endless = get("/");
            endless.headers_mut().insert("x-a", "endless".parse().unwrap());
            let occupant = proxy.http1().await.send_request(endless).await.unwrap();
            let session = occupant.headers()["set-cookie"].to_str().unwrap();
            for (sent, gets_cookie) in [(session, false), ("", true)] {
                let answer = proxy.raw(request("GET", ["200"; 2], sent)).await;
                assert!(answer.ends_with('b'), "{queue}: {answer}");
                assert_eq!(cookie(&answer).is_some(), gets_cookie, "{queue}");
            }
            // A login binds the client's connection to the other server, but not its session.
            let mut client = proxy.http1().await;
            for _ in 0..2 {
                let mut login = get("/");
                login.headers_mut().insert("cookie", session.parse().unwrap());
                login.headers_mut().insert("authorization", "Negotiate YQ==".parse().unwrap());
                let response = client.send_request(login).await.unwrap();
                assert!(!response.headers().contains_key("set-cookie"), "{queue}");
                assert_eq!(text(response).await, "b");
                client.ready().await.unwrap();
            }
        }
    });
}
