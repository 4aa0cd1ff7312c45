//! The requests that are compared.

/// Sent after each case on the same connection. If the upstream receives it as a request, that
/// shows where the proxy saw the end of the case's request.
const FOLLOW_UP_REQUEST: &str =
    "GET /after HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// One request, with an explanation if this proxy treats it differently from nginx or HAProxy.
pub(crate) struct Case {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub(crate) raw: String,
    pub(crate) why: &'static str,
}

impl Case {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        [self.raw.as_bytes(), FOLLOW_UP_REQUEST.as_bytes()].concat()
    }
}

const AMBIGUOUS: &str = "ambiguous";
const REENCODED: &str = "requests are encoded again";
const HOST: &str = "Host: localhost\r\n";
const CHUNKED: &str = "Transfer-Encoding: chunked\r\n";

pub(crate) fn cases() -> Vec<Case> {
    let mut all = Vec::new();
    let mut add = |group, rows: Vec<(&'static str, String, &'static str)>| {
        all.extend(rows.into_iter().map(|(name, raw, why)| Case { group, name, raw, why }));
    };
    add("Ordinary requests", ordinary());
    add("Framing of bodies", framing());
    add("Chunks", chunks());
    add("Lines", lines());
    add("Targets and hosts", targets());
    add("Headers", headers());
    all
}

type Rows = Vec<(&'static str, String, &'static str)>;

fn get(headers: &str) -> String {
    format!("GET / HTTP/1.1\r\n{HOST}{headers}\r\n")
}

fn post(headers: &str, body: &str) -> String {
    format!("POST / HTTP/1.1\r\n{HOST}{headers}\r\n{body}")
}

fn target(target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\n{HOST}\r\n")
}

fn ordinary() -> Rows {
    let early = "nginx 1.22 treats the hints as the response; so do many HTTP/1 clients, \
             which therefore get only the response";
    vec![
        ("GET", get(""), ""),
        ("GET in HTTP/1.0", format!("GET / HTTP/1.0\r\n{HOST}\r\n"), ""),
        (
            "GET in HTTP/1.0, kept alive",
            format!("GET / HTTP/1.0\r\n{HOST}Connection: keep-alive\r\n\r\n"),
            "",
        ),
        ("HEAD", format!("HEAD /head HTTP/1.1\r\n{HOST}\r\n"), ""),
        ("POST with a length", post("Content-Length: 5\r\n", "hello"), ""),
        ("POST with chunks", post(CHUNKED, "5\r\nhello\r\n0\r\n\r\n"), "nginx buffers the body"),
        ("POST without a body", post("", ""), ""),
        ("GET with a body", get("Content-Length: 5\r\n") + "hello", ""),
        (
            "DELETE with a body",
            format!("DELETE / HTTP/1.1\r\n{HOST}Content-Length: 2\r\n\r\nhi"),
            "",
        ),
        ("OPTIONS *", format!("OPTIONS * HTTP/1.1\r\n{HOST}\r\n"), "nginx has no resource `*`"),
        ("an unknown method", format!("PURGE / HTTP/1.1\r\n{HOST}\r\n"), ""),
        (
            "Expect: 100-continue",
            post("Content-Length: 2\r\nExpect: 100-continue\r\n", "hi"),
            "the expectation goes to the upstream, so that it may refuse before the body comes; \
             nginx answers by itself, and a body that is there already needs no 100",
        ),
        ("a range", format!("GET /range HTTP/1.1\r\n{HOST}Range: bytes=0-0\r\n\r\n"), ""),
        ("early hints", format!("GET /early HTTP/1.1\r\n{HOST}\r\n"), early),
        (
            "trailers of a response",
            format!("GET /trailers HTTP/1.1\r\n{HOST}TE: trailers\r\nConnection: te\r\n\r\n"),
            "gRPC servers need `TE: trailers`",
        ),
        ("two pipelined requests", get("") + &get(""), ""),
        ("Connection: close", get("Connection: close\r\n"), ""),
        (
            "an absolute target",
            format!("GET http://localhost/x HTTP/1.1\r\n{HOST}\r\n"),
            "RFC 9112 gives origin servers only the path",
        ),
    ]
}

fn framing() -> Rows {
    vec![
        (
            "length, then coding",
            post(&format!("Content-Length: 5\r\n{CHUNKED}"), "0\r\n\r\n"),
            AMBIGUOUS,
        ),
        (
            "coding, then length",
            post(&format!("{CHUNKED}Content-Length: 5\r\n"), "0\r\n\r\n"),
            AMBIGUOUS,
        ),
        ("two different lengths", post("Content-Length: 5\r\nContent-Length: 6\r\n", "hello"), ""),
        (
            "the same length twice",
            post("Content-Length: 5\r\nContent-Length: 5\r\n", "hello"),
            AMBIGUOUS,
        ),
        ("a list of equal lengths", post("Content-Length: 5, 5\r\n", "hello"), AMBIGUOUS),
        ("a signed length", post("Content-Length: +5\r\n", "hello"), ""),
        ("a negative length", post("Content-Length: -5\r\n", "hello"), ""),
        ("a hexadecimal length", post("Content-Length: 0x5\r\n", "hello"), ""),
        ("an empty length", post("Content-Length:\r\n", ""), ""),
        (
            "a length beyond 64 bits",
            post("Content-Length: 18446744073709551617\r\n", "x"),
            "HAProxy calculates modulo 2⁶⁴",
        ),
        (
            "coding in HTTP/1.0",
            format!("POST / HTTP/1.0\r\n{HOST}{CHUNKED}\r\n0\r\n\r\n"),
            AMBIGUOUS,
        ),
        (
            "gzip, chunked",
            post("Transfer-Encoding: gzip, chunked\r\n", "0\r\n\r\n"),
            "gzip is not decoded, so forwarding it would hide the body from inspection",
        ),
        (
            "chunked, identity",
            post("Transfer-Encoding: chunked, identity\r\n", "0\r\n\r\n"),
            "ambiguous",
        ),
        ("identity", post("Transfer-Encoding: identity\r\nContent-Length: 2\r\n", "hi"), AMBIGUOUS),
        ("chunked twice", post(&format!("{CHUNKED}{CHUNKED}"), "0\r\n\r\n"), AMBIGUOUS),
        ("xchunked", post("Transfer-Encoding: xchunked\r\n", "0\r\n\r\n"), "ambiguous"),
        (
            "a coding after a vertical tab",
            post("Transfer-Encoding: \x0bchunked\r\n", "0\r\n\r\n"),
            "ambiguous",
        ),
        (
            "an upgrade with a body",
            format!(
                "GET / HTTP/1.1\r\n{HOST}Connection: upgrade\r\nUpgrade: websocket\r\n\
                 Content-Length: 2\r\n\r\nhi"
            ),
            AMBIGUOUS,
        ),
        (
            "an upgrade to h2c",
            get("Connection: upgrade, http2-settings\r\nUpgrade: h2c\r\n\
                 HTTP2-Settings: AAMAAABk\r\n"),
            "`h2c` would bypass all rules, so it is never forwarded",
        ),
    ]
}

fn chunks() -> Rows {
    let post = |chunks: &str| post(CHUNKED, chunks);
    let bare_lf = "RFC 9112 requires CR LF; servers disagree about a bare LF";
    vec![
        ("an extension", post("5;a=b\r\nhello\r\n0\r\n\r\n"), REENCODED),
        ("a trailer", post("2\r\nhi\r\n0\r\nX-T: y\r\n\r\n"), REENCODED),
        ("LF after a chunk size", post("5\nhello\r\n0\r\n\r\n"), bare_lf),
        ("LF in an extension", post("5;a\nhello\r\n0\r\n\r\n"), bare_lf),
        ("a space after a chunk size", post("5 \r\nhello\r\n0\r\n\r\n"), AMBIGUOUS),
        ("0x5", post("0x5\r\nhello\r\n0\r\n\r\n"), bare_lf),
        ("a negative size", post("-1\r\nhello\r\n0\r\n\r\n"), bare_lf),
        ("a size beyond 64 bits", post("10000000000000005\r\nhello\r\n0\r\n\r\n"), bare_lf),
        ("no size", post("\r\nhello\r\n0\r\n\r\n"), bare_lf),
        ("more data than the size", post("3\r\nhello\r\n0\r\n\r\n"), bare_lf),
        ("LF in a trailer", post("2\r\nhi\r\n0\r\nX-T: y\n\r\n"), AMBIGUOUS),
    ]
}

fn lines() -> Rows {
    vec![
        ("LF alone", "GET / HTTP/1.1\nHost: localhost\n\n".to_owned(), AMBIGUOUS),
        ("LF after a header", format!("GET / HTTP/1.1\r\n{HOST}X: y\n\r\n"), AMBIGUOUS),
        ("CR in a value", get("X: a\rb\r\n"), ""),
        ("CR alone", "GET / HTTP/1.1\rHost: localhost\r\r".to_owned(), ""),
        ("a folded header", get("X: a\r\n b\r\n"), AMBIGUOUS),
        ("a folded first header", format!("GET / HTTP/1.1\r\n {HOST}\r\n"), ""),
        (
            "a null byte in a value",
            get("X: a\0b\r\n"),
            "invalid in a header; some servers truncate the value there",
        ),
        ("space before a colon", get("X : y\r\n"), AMBIGUOUS),
        ("a header without a colon", get("X\r\n"), AMBIGUOUS),
        ("a header without a name", get(": y\r\n"), AMBIGUOUS),
        ("an empty line before", "\r\n".to_owned() + &get(""), ""),
        ("two spaces in the request line", format!("GET  / HTTP/1.1\r\n{HOST}\r\n"), AMBIGUOUS),
        ("a tab in the request line", format!("GET\t/ HTTP/1.1\r\n{HOST}\r\n"), AMBIGUOUS),
        ("HTTP/1.2", format!("GET / HTTP/1.2\r\n{HOST}\r\n"), "HTTP/1.2 is undefined"),
        (
            "HTTP/2.0 in HTTP/1",
            format!("GET / HTTP/2.0\r\n{HOST}\r\n"),
            "this version has no text form",
        ),
        ("HTTP/0.9", "GET /\r\n".to_owned(), "it has no host"),
        ("http/1.1 in lower case", format!("GET / http/1.1\r\n{HOST}\r\n"), ""),
    ]
}

fn targets() -> Rows {
    let long = format!("/{}", "a".repeat(40_000));
    vec![
        ("no Host", "GET / HTTP/1.1\r\n\r\n".to_owned(), "RFC 9112 requires 400"),
        ("an empty Host", "GET / HTTP/1.1\r\nHost:\r\n\r\n".to_owned(), "it belongs to no site"),
        ("two Hosts", format!("GET / HTTP/1.1\r\n{HOST}{HOST}\r\n"), AMBIGUOUS),
        (
            "a Host with a path",
            "GET / HTTP/1.1\r\nHost: localhost/x\r\n\r\n".to_owned(),
            "not a host name",
        ),
        (
            "an unknown Host",
            "GET / HTTP/1.1\r\nHost: other.example\r\n\r\n".to_owned(),
            "the certificate does not cover that host",
        ),
        (
            "a Host with a user",
            "GET / HTTP/1.1\r\nHost: a@localhost\r\n\r\n".to_owned(),
            "not a host name",
        ),
        (
            "an absolute target of another host",
            format!("GET http://other.example/ HTTP/1.1\r\n{HOST}\r\n"),
            AMBIGUOUS,
        ),
        (
            "CONNECT",
            "CONNECT localhost:443 HTTP/1.1\r\nHost: localhost\r\n\r\n".to_owned(),
            "a reverse proxy opens no tunnels",
        ),
        (
            "TRACE",
            format!("TRACE / HTTP/1.1\r\n{HOST}\r\n"),
            "it would reveal headers that the proxy adds",
        ),
        ("a target without a slash", target("x"), ""),
        (
            "a fragment",
            target("/a#b"),
            "no client sends one; servers disagree whether it belongs to the path",
        ),
        ("a target with ..", target("/a/../b"), "forwarded unchanged: the upstream resolves it"),
        ("a target with %2e%2e", target("/a/%2e%2e/b"), ""),
        ("a null byte in the target", target("/a\0b"), ""),
        ("bytes beyond ASCII in the target", target("/ä"), "forwarded unchanged"),
        ("a target of 40 kB", target(&long), "the limit is `limits.header-bytes`, 64 KiB"),
    ]
}

fn headers() -> Rows {
    let many: String = (0..120).map(|n| format!("X-{n}: y\r\n")).collect();
    let long = format!("X: {}\r\n", "y".repeat(70_000));
    vec![
        (
            "a forged X-Forwarded-For",
            get("X-Forwarded-For: 6.6.6.6\r\n"),
            "the client's value is dropped; the others append to it",
        ),
        ("an underscore in X_Forwarded_For", get("X_Forwarded_For: 6.6.6.6\r\n"), ""),
        (
            "an underscore in a name",
            get("X_Under: y\r\n"),
            "forwarded, unless CGI would confuse the name with one of the proxy's headers",
        ),
        ("a repeated header", get("X-Dup: a\r\nX-Dup: b\r\n"), ""),
        ("an empty value", get("X-Empty:\r\n"), ""),
        ("Proxy", get("Proxy: http://6.6.6.6/\r\n"), "CVE-2016-5385: CGI exposes it as HTTP_PROXY"),
        (
            "Connection names Content-Length",
            post("Content-Length: 2\r\nConnection: content-length\r\n", "hi"),
            "",
        ),
        ("Upgrade without Connection", get("Upgrade: websocket\r\n"), "a hop-by-hop header"),
        ("120 headers", get(&many), "the limit is `limits.headers`"),
        ("a header of 70 kB", get(&long), "the limit is `limits.header-bytes`"),
    ]
}
