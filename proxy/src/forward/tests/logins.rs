//! Connection-based authentication with NTLM and Negotiate, as used by IIS.

use std::cell::Cell;

use hyper::server::conn::http2 as server;
use hyper::service::service_fn;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::config::Config;
use crate::upstream::Executor;

/// The beginnings of the three messages of NTLM, in Base64.
const NEGOTIATE: &str = "NTLM TlRMTVNTUAAB";
const CHALLENGE: &str = "NTLM TlRMTVNTUAAC";
const AUTHENTICATE: &str = "NTLM TlRMTVNTUAAD";

/// A mock IIS, which records what its connections receive.
#[derive(Clone, Default)]
struct Iis {
    connections: Rc<Cell<u32>>,
    challenges: Rc<Cell<u32>>,
    ended: Rc<Cell<u32>>,
}

impl Iis {
    /// Serves HTTP/1.1 to the user that the connection is logged in as. The responses are slow, so
    /// that simultaneous requests overlap.
    async fn serve(self, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
        self.connections.set(self.connections.get() + 1);
        let mut user = None;
        let mut challenge = None;
        let mut head = Vec::new();
        while let Ok(byte) = stream.read_u8().await {
            head.push(byte);
            if !head.ends_with(b"\r\n\r\n") {
                continue;
            }
            let request = String::from_utf8(std::mem::take(&mut head)).unwrap();
            let token = request.lines().find_map(|line| line.strip_prefix("authorization: "));
            let mut authenticate = "NTLM".to_owned();
            if let Some(token) = token {
                user = None;
                if token.starts_with(NEGOTIATE) {
                    let number = self.challenges.get() + 1;
                    self.challenges.set(number);
                    challenge = Some(number);
                    authenticate = format!("{CHALLENGE}{number:04}");
                } else if let Some(answer) = token.strip_prefix(AUTHENTICATE) {
                    let (number, name) = answer.split_at(4);
                    if challenge.take() == number.parse().ok() {
                        user = Some(name.to_owned());
                    }
                } else if token.starts_with("Negotiate YII") {
                    user = Some("kerberos".to_owned());
                }
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
            let answer = match &user {
                Some(user) => {
                    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{user}", user.len())
                }
                None => format!(
                    "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {authenticate}\r\n\
                     Content-Length: 0\r\n\r\n"
                ),
            };
            if stream.write_all(answer.as_bytes()).await.is_err() {
                break;
            }
        }
        self.ended.set(self.ended.get() + 1);
    }

    async fn listen(&self) -> SocketAddr {
        let iis = self.clone();
        upstream_with(move |stream| iis.clone().serve(stream)).await
    }
}

/// A client with a single connection.
#[derive(Clone)]
enum Browser {
    Http1(Rc<tokio::sync::Mutex<http1::SendRequest<Full<Bytes>>>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl Browser {
    async fn both(proxy: &Proxy) -> [Self; 2] {
        [Self::Http1(Rc::new(proxy.http1().await.into())), Self::Http2(proxy.http2().await)]
    }

    /// Sends a request, and returns the status, the challenge and the body.
    async fn send_request(&self, credentials: Option<&str>) -> (u16, String, String) {
        let mut request = get("https://example.org/");
        if let Some(credentials) = credentials {
            request.headers_mut().insert("authorization", credentials.parse().unwrap());
        }
        let response = match self {
            Self::Http1(sender) => {
                let mut sender = sender.lock().await;
                sender.ready().await.unwrap();
                sender.send_request(request).await.unwrap()
            }
            Self::Http2(sender) => sender.clone().send_request(request).await.unwrap(),
        };
        let challenge = response.headers().get("www-authenticate");
        let challenge =
            challenge.map_or(String::new(), |challenge| challenge.to_str().unwrap().to_owned());
        (response.status().as_u16(), challenge, text(response).await)
    }

    async fn log_in(&self, user: &str) {
        let (status, challenge, _) = self.send_request(Some(NEGOTIATE)).await;
        let number =
            challenge.strip_prefix(CHALLENGE).unwrap_or_else(|| panic!("{status} {challenge}"));
        let (status, _, body) =
            self.send_request(Some(&format!("{AUTHENTICATE}{number}{user}"))).await;
        assert_eq!(
            (status, &*body),
            (200, user),
            "the challenge response must use the connection of its challenge"
        );
    }

    async fn assert_user(&self, user: Option<&str>) {
        let (status, _, body) = self.send_request(None).await;
        assert_eq!((status, &*body), if let Some(user) = user { (200, user) } else { (401, "") });
    }
}

fn proxy_of(servers: &[SocketAddr], config_lines: &str) -> Proxy {
    let servers: Vec<_> = servers.iter().map(|server| format!("http://{server}")).collect();
    let text = format!("[[upstream]]\nname = \"a\"\nservers = {servers:?}\n{config_lines}");
    let settings = Config::parse(&text).unwrap().upstreams.remove(0);
    // The timeout is so long that no request gives up waiting for the connection of its login.
    let timeouts = Timeouts { upstream_connect: Duration::from_secs(300), ..Timeouts::default() };
    Proxy::to_group(
        ServerGroup::from_settings(&settings, None).unwrap(),
        &timeouts,
        &Limits::default(),
    )
}

#[test]
fn a_login_is_bound_to_its_client_and_ends_on_disconnect() {
    on_worker(async {
        let iis = Iis::default();
        let proxy = proxy_of(&[iis.listen().await], "");
        for browser in Browser::both(&proxy).await {
            browser.assert_user(None).await;
            browser.log_in("alice").await;
            for other_client in Browser::both(&proxy).await {
                other_client.assert_user(None).await;
                browser.assert_user(Some("alice")).await;
                other_client.log_in("bob").await;
                other_client.assert_user(Some("bob")).await;
                browser.assert_user(Some("alice")).await;
            }
        }
        while iis.ended.get() < iis.connections.get() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn concurrent_requests_are_all_authenticated() {
    on_worker(async {
        let iis = Iis::default();
        let proxy = proxy_of(&[iis.listen().await], "");
        let [_, browser] = Browser::both(&proxy).await;
        let all = |task: fn(Browser) -> std::pin::Pin<Box<dyn Future<Output = ()>>>| {
            let tasks: Vec<_> = (0..8).map(|_| spawn_local(task(browser.clone()))).collect();
            async {
                for task in tasks {
                    task.await.unwrap();
                }
            }
        };
        all(|browser| Box::pin(async move { browser.log_in("alice").await })).await;
        all(|browser| Box::pin(async move { browser.assert_user(Some("alice")).await })).await;
        let [_, other_client] = Browser::both(&proxy).await;
        other_client.assert_user(None).await;
    });
}

#[test]
fn a_kerberos_ticket_authenticates_in_one_step() {
    on_worker(async {
        let iis = Iis::default();
        let proxy = proxy_of(&[iis.listen().await], "");
        let ticket = format!("Negotiate YII{}", "A".repeat(3001));
        for browser in Browser::both(&proxy).await {
            assert_eq!(browser.send_request(Some(&ticket)).await.2, "kerberos");
            for other_client in Browser::both(&proxy).await {
                other_client.assert_user(None).await;
            }
            browser.assert_user(Some("kerberos")).await;
        }
    });
}

#[test]
fn all_steps_of_a_login_go_to_one_server_of_several() {
    on_worker(async {
        let one = Iis::default();
        let other = Iis::default();
        let servers = [one.listen().await, other.listen().await];
        for config_lines in ["balance = \"round-robin\"", "max-connections = 1"] {
            let proxy = proxy_of(&servers, config_lines);
            for browser in Browser::both(&proxy).await {
                browser.log_in("alice").await;
                for _ in 0..4 {
                    browser.assert_user(Some("alice")).await;
                }
            }
        }
    });
}

#[test]
fn http_1_1_required_triggers_a_retry_over_http1() {
    on_worker(async {
        let iis = Iis::default();
        let generated = rcgen::generate_simple_self_signed(["upstream.test".to_owned()]).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.pem");
        std::fs::write(&ca, generated.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.unwrap().with_no_client_auth();
        let mut config = config.with_single_cert(vec![generated.cert.der().clone()], key).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let served = iis.clone();
        let address = upstream_with(move |stream| {
            let acceptor = acceptor.clone();
            let iis = served.clone();
            async move {
                let tls = acceptor.accept(stream).await.unwrap();
                if tls.get_ref().1.alpn_protocol() != Some(b"h2") {
                    return iis.serve(tls).await;
                }
                // IIS does this for pages that need a Windows login.
                let service = service_fn(|_: http::Request<hyper::body::Incoming>| async {
                    let reason = h2::Error::from(h2::Reason::HTTP_1_1_REQUIRED);
                    Err::<http::Response<Full<Bytes>>, _>(reason)
                });
                let _ = server::Builder::new(Executor)
                    .serve_connection(TokioIo::new(tls), service)
                    .await;
            }
        })
        .await;
        let text = format!(
            "[[upstream]]\nname = \"a\"\nservers = [\"https://{address}\"]\ntls-ca = {ca:?}\n\
             tls-name = \"upstream.test\"\n"
        );
        let settings = Config::parse(&text).unwrap().upstreams.remove(0);
        let group = ServerGroup::from_settings(&settings, None).unwrap();
        let proxy = Proxy::to_group(group, &Timeouts::default(), &Limits::default());
        for browser in Browser::both(&proxy).await {
            browser.assert_user(None).await;
            browser.log_in("alice").await;
            browser.assert_user(Some("alice")).await;
        }
    });
}

#[test]
fn proxy_credentials_are_not_forwarded() {
    on_worker(async {
        let (upstream, seen) = mock_upstream("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
        let request = format!(
            "GET / HTTP/1.1\r\nHost: example.org\r\nProxy-Authorization: {NEGOTIATE}\r\n\
             Connection: close\r\n\r\n"
        );
        Proxy::to(upstream).raw(request).await;
        assert!(!seen.last().contains("NTLM"), "{}", seen.last());
    });
}
