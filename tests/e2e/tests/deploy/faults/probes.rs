//! Requests that observe a cell as clients and monitoring do.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use hsm_e2e::run;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use super::world::command;

/// Longer than the upstream timeouts of `rows.toml`.
const TIMEOUT: Duration = Duration::from_secs(4);

/// The outcome of a request on a new connection.
#[derive(Debug, Clone, Default)]
pub(super) struct Response {
    pub(super) has_handshake: bool,
    /// 0 without a response.
    pub(super) status: u16,
    pub(super) body: String,
}

impl Response {
    pub(super) fn is_ok(&self) -> bool {
        self.status == 200
    }
}

/// Sends a request to a site, with or without the credentials for its guards.
pub(super) fn request(host: &str, has_credentials: bool, body: &[u8]) -> Response {
    let mut roots = RootCertStore::empty();
    let files = ["ca/root.pem", "client/acme.pem"].map(CertificateDer::from_pem_file);
    roots.add_parsable_certificates(files.into_iter().flatten());
    let builder = hsm_e2e::tls::client().with_root_certificates(roots);
    let (config, header) = if has_credentials {
        let chain = vec![CertificateDer::from_pem_file("ca/client.pem").unwrap()];
        let key = PrivateKeyDer::from_pem_file("ca/client.key").unwrap();
        let config = builder.with_client_auth_cert(chain, key).unwrap();
        (config, "authorization: Basic dXNlcjpzZWNyZXQ=\r\n")
    } else {
        (builder.with_no_client_auth(), "")
    };
    let Ok(socket) = connect(8443) else { return Response::default() };
    let name = host.to_owned().try_into().unwrap();
    let mut stream =
        StreamOwned::new(ClientConnection::new(Arc::new(config), name).unwrap(), socket);
    let _ = stream.conn.complete_io(&mut stream.sock);
    if stream.conn.is_handshaking() {
        return Response::default();
    }
    Response { has_handshake: true, ..exchange(stream, host, "/", header, body) }
}

/// Returns whether curl gets a site's page when it trusts only the root certificate.
pub(super) fn curl_gets(host: &str) -> bool {
    curl_gets_from(host, "127.0.0.1")
}

/// The same for a client with this address.
pub(super) fn curl_gets_from(host: &str, client: &str) -> bool {
    let line = format!(
        "-sf -m {} --no-alpn --cacert ca/root.pem --capath /nonexistent -u user:secret \
         --cert ca/client.pem --key ca/client.key --resolve {host}:8443:127.0.0.1 \
         --interface {client} -o /dev/null https://{host}:8443/",
        TIMEOUT.as_secs()
    );
    run(&mut command("curl", &line.split(' ').collect::<Vec<_>>())).code == Some(0)
}

/// Returns whether the status page is green.
pub(super) fn is_green() -> bool {
    let report = serde_json::from_str::<Value>(&plain(9443, "/status.json", "", b"").body);
    report.is_ok_and(|report| report["verdict"].as_str().unwrap() == "ok")
}

/// Sends a request over plain HTTP.
pub(super) fn plain(port: u16, path: &str, header: &str, body: &[u8]) -> Response {
    let response = connect(port).map(|stream| exchange(stream, "localhost", path, header, body));
    response.unwrap_or_default()
}

/// Returns the value of one series of the proxy's metrics.
pub(super) fn metric(series: &str) -> u64 {
    let page = plain(9443, "/metrics", "", b"").body;
    let value = page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
    value.unwrap_or(0)
}

/// Returns whether `hsm-kms` encrypts.
pub(super) fn encrypts() -> bool {
    let token = fs::read_to_string("client/token").unwrap();
    let header = format!("x-vault-token: {}\r\n", token.trim());
    plain(4599, "/v1/transit/encrypt/key", &header, br#"{"plaintext":"YQ=="}"#).is_ok()
}

/// Returns whether the cluster accepts a change.
pub(super) fn changes(label: &str) -> bool {
    let line = "5 hsm --user web --peer key generate-symmetric aes --label";
    run(command("timeout", &line.split(' ').collect::<Vec<_>>()).arg(label)).code == Some(0)
}

/// Gives the API server a route that redirects only `path`.
pub(super) fn set_route(path: &str) {
    let filter = json!({ "type": "RequestRedirect", "requestRedirect": { "hostname": "b.test" } });
    let matches = json!([{ "path": { "type": "Exact", "value": path } }]);
    let rule = json!({ "matches": matches, "filters": [filter] });
    let route = json!({ "spec": { "parentRefs": [{ "name": "edge" }], "rules": [rule] } });
    let url = "/apis/gateway.networking.k8s.io/v1/namespaces/default/httproutes/route";
    plain(6443, url, "", route.to_string().as_bytes());
}

fn connect(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&([127, 0, 0, 1], port).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn exchange(
    mut stream: impl Read + Write,
    host: &str,
    path: &str,
    header: &str,
    body: &[u8],
) -> Response {
    let method = if body.is_empty() { "GET" } else { "POST" };
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{header}\
         content-length: {}\r\n\r\n",
        body.len()
    );
    let _may_be_refused_early = stream.write_all(&[head.as_bytes(), body].concat());
    let mut response = Vec::new();
    let ending = stream.read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let is_complete = length.map_or(ending.is_ok(), |length: usize| body.len() >= length);
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.filter(|_| is_complete).unwrap_or(0);
    Response { has_handshake: false, status, body: body.to_owned() }
}
