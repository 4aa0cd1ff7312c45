//! A controller that serves the documents that a test sets, over mutual TLS.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use hsm_e2e::{OpensslAuthority, tool, wait};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Mode {
    #[default]
    Normal,
    /// Answers every poll with this status and body.
    Fixed(u16, &'static str),
    /// Accepts connections, but makes no handshake.
    Silent,
    /// Reads polls, but does not answer them.
    Hanging,
    /// Answers one poll with a `Poll-Timeout` of a second, and then hangs.
    Announcing,
}

#[derive(Default)]
struct State {
    mode: Mode,
    version: u32,
    /// The keys are `config` and `endpoints`.
    documents: serde_json::Map<String, Value>,
    last_poll: Value,
}

#[derive(Clone)]
pub(super) struct Controller {
    pub(super) address: SocketAddr,
    shared: Arc<(Mutex<State>, Condvar)>,
}

impl Controller {
    /// Creates `ca.crt`, `proxy.crt` and `proxy.key` in `directory`, and starts to listen.
    pub(super) fn start(directory: &Path) -> Self {
        let openssl = tool::require("openssl");
        let authority = OpensslAuthority::create(&openssl, directory);
        authority.issue("controller", "DNS:controller.test", "serverAuth");
        authority.issue("proxy", "DNS:proxy.test", "clientAuth");
        let certificate = |name| CertificateDer::from_pem_file(directory.join(name)).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate("ca.crt")).unwrap();
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), hsm_e2e::tls::provider())
                .build()
                .unwrap();
        let key = PrivateKeyDer::from_pem_file(directory.join("controller.key")).unwrap();
        let tls = hsm_e2e::tls::server().with_client_cert_verifier(clients);
        let tls = Arc::new(tls.with_single_cert(vec![certificate("controller.crt")], key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let controller = Self { address: listener.local_addr().unwrap(), shared: Arc::default() };
        let server = controller.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let server = server.clone();
                let tls = Arc::clone(&tls);
                thread::spawn(move || server.serve(stream, tls));
            }
        });
        controller
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        self.shared.0.lock().unwrap().mode = mode;
        self.shared.1.notify_all();
    }

    /// Replaces the documents that `documents` has, and waits until the proxy has acknowledged
    /// them. Returns that poll.
    #[track_caller]
    pub(super) fn publish(&self, documents: &Value) -> Value {
        let mut state = self.shared.0.lock().unwrap();
        state.version += 1;
        for (name, document) in documents.as_object().unwrap() {
            let mut document = document.clone();
            document["version"] = state.version.to_string().into();
            state.documents.insert(name.clone(), document);
        }
        drop(state);
        self.shared.1.notify_all();
        self.await_poll(|_| true)
    }

    /// Waits for a poll that has all current versions and meets a condition.
    #[track_caller]
    pub(super) fn await_poll(&self, is_expected: impl Fn(&Value) -> bool) -> Value {
        let is_early = |state: &mut State| {
            !state.updates(&state.last_poll).is_empty() || !is_expected(&state.last_poll)
        };
        let state = self.shared.0.lock().unwrap();
        let waited = self.shared.1.wait_timeout_while(state, wait::DEFAULT_TIMEOUT, is_early);
        let (state, result) = waited.unwrap();
        let poll = state.last_poll.clone();
        drop(state);
        assert!(!result.timed_out(), "the last poll is {poll}");
        poll
    }

    fn serve(&self, mut stream: TcpStream, tls: Arc<ServerConfig>) -> io::Result<()> {
        let (state, changed) = &*self.shared;
        if state.lock().unwrap().mode == Mode::Silent {
            return io::copy(&mut stream, &mut io::sink()).map(drop);
        }
        stream.set_nodelay(true)?;
        let mut reader =
            BufReader::new(StreamOwned::new(ServerConnection::new(tls).unwrap(), stream));
        let (head, body) = read_message(&mut reader)?;
        if !head.starts_with("POST /v1/poll ") {
            return respond(reader.get_mut(), 405, "");
        }
        let poll: Value = serde_json::from_str(&body)?;
        let mut state = state.lock().unwrap();
        state.last_poll = poll.clone();
        changed.notify_all();
        let is_idle = |it: &mut State| it.mode == Mode::Normal && it.updates(&poll).is_empty();
        let (state, _) =
            changed.wait_timeout_while(state, Duration::from_secs(25), is_idle).unwrap();
        let mode = state.mode;
        let updates = state.updates(&poll);
        drop(state);
        match mode {
            Mode::Normal if updates.is_empty() => respond(reader.get_mut(), 204, ""),
            Mode::Normal => respond(reader.get_mut(), 200, &json!(updates).to_string()),
            Mode::Fixed(status, body) => respond(reader.get_mut(), status, body),
            Mode::Announcing => {
                self.set_mode(Mode::Hanging);
                reader.get_mut().write_all(b"HTTP/1.1 204 \r\npoll-timeout: 1\r\n\r\n")
            }
            Mode::Silent => Ok(()),
            Mode::Hanging => io::copy(&mut reader, &mut io::sink()).map(drop),
        }
    }
}

impl State {
    fn updates(&self, poll: &Value) -> serde_json::Map<String, Value> {
        let all = self.documents.iter();
        let changed = all.filter(|(name, document)| poll[name.as_str()] != document["version"]);
        changed.map(|(name, document)| (name.clone(), document.clone())).collect()
    }
}

/// Reads the head and the body of a request or response.
pub(super) fn read_message(reader: &mut BufReader<impl Read>) -> io::Result<(String, String)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok((head, String::from_utf8_lossy(&body).into_owned()))
}

pub(super) fn respond(stream: &mut impl Write, status: u16, body: &str) -> io::Result<()> {
    let response = format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes())?;
    stream.flush()
}
