//! The built-in page. It shows which engine signed the handshake of the client's connection.

use std::fmt::Write;
use std::path::PathBuf;

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use http::{HeaderValue, Method, Response, StatusCode};

use crate::peers::connection::ClientConnection;
use crate::sites::handler::Handler;

/// Returns a handler that serves the page as HTML to browsers and as plain text to other clients.
pub(super) fn handler(replicas: u16, run_dir: PathBuf) -> Handler {
    Handler::new(move |connection, request| {
        if request.method != Method::GET && request.method != Method::HEAD {
            let mut response = Response::new(Bytes::from_static(b"GET or HEAD, please\n"));
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            return response;
        }
        let wants_html = request
            .headers
            .get(ACCEPT)
            .and_then(|accept| accept.to_str().ok())
            .is_some_and(|accept| accept.contains("text/html"));
        let rows = rows(connection, replicas, &run_dir);
        let (content_type, body) = if wants_html {
            ("text/html; charset=utf-8", html(&rows))
        } else {
            ("text/plain; charset=utf-8", text(&rows))
        };
        let mut response = Response::new(Bytes::from(body));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(
            CONTENT_SECURITY_POLICY,
            HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'"),
        );
        response
    })
}

struct Row {
    name: &'static str,
    value: String,
}

fn rows(connection: &ClientConnection, replicas: u16, run_dir: &std::path::Path) -> Vec<Row> {
    let handshake = &connection.handshake;
    let signed_by = match &handshake.signed_by {
        Some(engine) => engine_name(engine),
        None if handshake.resumed => {
            "no engine this time: your client resumed an earlier session".to_owned()
        }
        None => "unknown".to_owned(),
    };
    let mut rows = vec![
        Row { name: "handshake signed by", value: signed_by },
        Row { name: "protocol", value: handshake.version.to_owned() },
        Row { name: "cipher suite", value: handshake.cipher_suite.to_owned() },
        Row { name: "key exchange", value: handshake.group.to_owned() },
        Row { name: "proxy", value: format!("pid {}, no private key", std::process::id()) },
    ];
    rows.extend((0..replicas).map(|number| {
        let path = run_dir.join(format!("engine-{number}.pid"));
        let pid =
            keycore_files::read_to_string(path, keycore_files::MAX_STATE_FILE).unwrap_or_default();
        let value = match pid.trim() {
            "" => format!("engine {number}: down"),
            pid => format!("engine {number}: pid {pid}    (kill -9 {pid} and reload)"),
        };
        Row { name: "engines", value }
    }));
    rows
}

/// Turns `…/engine-0.sock` into `engine 0`.
fn engine_name(endpoint: &str) -> String {
    let name = endpoint.rsplit('/').next().unwrap_or(endpoint);
    match name.strip_prefix("engine-").and_then(|rest| rest.strip_suffix(".sock")) {
        Some(number) => format!("engine {number}"),
        None => name.to_owned(),
    }
}

fn text(rows: &[Row]) -> String {
    let mut text = String::from(
        "hsm-proxy: this TLS connection was made without a private key in the proxy\n\n",
    );
    for row in rows {
        let _ = writeln!(text, "{:<20} {}", row.name, row.value);
    }
    text
}

fn html(rows: &[Row]) -> String {
    let mut table = String::new();
    for row in rows {
        let _ = write!(table, "<tr><th scope=row>{}<td>{}", escape(row.name), escape(&row.value));
    }
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport \
         content='width=device-width'>\
         <title>hsm-proxy</title><style>:root{{color-scheme:light dark;font:1rem/1.5 \
         system-ui,sans-serif}}\
         body{{max-width:46rem;margin:3rem auto;padding:0 \
         1rem}}th{{text-align:left;font-weight:600;padding:.3rem 1.5rem .3rem 0;\
         vertical-align:top}}td{{font-family:ui-monospace,monospace}}</style>\
         <h1>No private key here</h1><p>hsm-proxy terminated your TLS connection. The key that \
         signed its handshake is in \
         another process, which never gives it away.</p><table>{table}</table>\
         <p>Reload after a few seconds for another connection. Browsers resume their sessions, \
         which takes no signature: a \
         private window makes a full handshake, as curl does each time. Kill an engine in between: \
         nothing is lost."
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_are_named_by_number() {
        assert_eq!(engine_name("/run/x/engine-1.sock"), "engine 1");
        assert_eq!(engine_name("/run/x/other"), "other");
    }

    #[test]
    fn values_are_escaped() {
        let page = html(&[Row { name: "a", value: "<script>&".to_owned() }]);
        assert!(page.contains("&lt;script&gt;&amp;") && !page.contains("<script>"));
    }
}
