//! Relays requests to Pebble and to an engine, and kills their sender at a chosen step. Also adds
//! `caaIdentities` to the directory, which Debian's Pebble lacks.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use hsm_e2e::Program;
use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection, StreamOwned};
use serde_json::{Value, json};

/// `{"onlyReturnExisting":true}` in base64url.
const ONLY_EXISTING: &str = "eyJvbmx5UmV0dXJuRXhpc3RpbmciOnRydWV9";

pub(super) struct Relay {
    port: u16,
    pebble: SocketAddr,
    client: Arc<ClientConfig>,
    /// A process, and the number of requests and responses that pass before it is killed.
    victim: Mutex<Option<(Pid, usize)>>,
    /// A fault, and the number of requests that pass before it.
    pub(super) fault: Mutex<Option<(Fault, usize)>>,
    /// Whether to refuse each newAccount request without a binding, as some CAs do.
    pub(super) always_wants_binding: AtomicBool,
}

/// The fate of one request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// It gets this status and problem type, and does not reach the CA.
    Refusal(u16, &'static str),
    /// The CA processes it, and the response is 502.
    BadGateway,
    LostReply,
    /// The CA processes it, and its sender is killed.
    Kill(Pid),
}

impl Relay {
    /// Starts to listen, with Pebble's own certificate from `directory`.
    pub(super) fn start(directory: &Path, pebble: SocketAddr) -> Arc<Self> {
        let certificate = CertificateDer::from_pem_file(directory.join("acme.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(directory.join("acme.key")).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let client =
            Arc::new(hsm_e2e::tls::client().with_root_certificates(roots).with_no_client_auth());
        let server = hsm_e2e::tls::server().with_no_client_auth();
        let server = Arc::new(server.with_single_cert(vec![certificate], key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let relay = Arc::new(Self {
            port,
            pebble,
            client,
            victim: Mutex::default(),
            fault: Mutex::default(),
            always_wants_binding: AtomicBool::default(),
        });
        let shared = Arc::clone(&relay);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let tls = ServerConnection::new(Arc::clone(&server)).unwrap();
                _ = stream
                    .set_nodelay(true)
                    .and_then(|()| shared.serve(StreamOwned::new(tls, stream)));
            }
        });
        relay
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("https://localhost:{}{path}", self.port)
    }

    /// Forwards the connections of the socket `path` to an engine.
    pub(super) fn forward_socket(self: &Arc<Self>, path: &Path, engine: PathBuf) {
        let listener = UnixListener::bind(path).unwrap();
        let relay = Arc::clone(self);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let engine = UnixStream::connect(&engine).unwrap();
                for ends in [[&client, &engine], [&engine, &client]] {
                    let [mut from, mut to] = ends.map(|end| end.try_clone().unwrap());
                    let relay = Arc::clone(&relay);
                    thread::spawn(move || {
                        let mut frame = [0; 16 * 1024];
                        while let Ok(length @ 1..) = from.read(&mut frame)
                            && relay.step().and_then(|()| to.write_all(&frame[..length])).is_ok()
                        {
                        }
                        _ = to.shutdown(Shutdown::Both);
                    });
                }
            }
        });
    }

    /// Runs a command, and kills it after this many steps. Returns its exit code if it has fewer.
    pub(super) fn run_until(&self, steps: usize, command: &mut Command) -> Option<i32> {
        let mut victim = self.victim.lock().unwrap();
        let mut program = Program::start(command);
        *victim = Some((program.pid(), steps));
        drop(victim);
        let status = program.child().wait().unwrap();
        *self.victim.lock().unwrap() = None;
        status.code()
    }

    /// Sends a request to Pebble, which takes the relay's address for its own.
    pub(super) fn request(&self, method: &str, url: &str, body: &str) -> io::Result<Response> {
        let name = "localhost".try_into().unwrap();
        let tls = ClientConnection::new(Arc::clone(&self.client), name).unwrap();
        let mut stream = StreamOwned::new(tls, TcpStream::connect(self.pebble)?);
        stream.sock.set_nodelay(true)?;
        let request = format!(
            "{method} {} HTTP/1.0\r\nHost: localhost:{}\r\nUser-Agent: test\r\n\
             Content-Type: application/jose+json\r\nContent-Length: {}\r\n\r\n{body}",
            url.trim_start_matches(&self.url("")),
            self.port,
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let response = io::read_to_string(stream)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Response { head: head.to_owned(), body: body.to_owned() })
    }

    fn serve(&self, mut stream: StreamOwned<ServerConnection, TcpStream>) -> io::Result<()> {
        let mut reader = BufReader::new(&mut stream);
        let mut head = String::new();
        while reader.read_line(&mut head)? > "\r\n".len() {}
        let length = header(&head, "content-length").map_or(0, |it| it.parse().unwrap());
        let body = io::read_to_string(reader.take(length))?;
        let [method, path, ..] = head.split(' ').collect::<Vec<_>>()[..] else { return Ok(()) };
        self.step()?;
        let mut planned = self.fault.lock().unwrap();
        let mut fault = planned.take_if(|(_, steps)| *steps == 0).map(|(fault, _)| fault);
        *planned = planned.map(|(fault, steps)| (fault, steps - 1));
        if self.always_wants_binding.load(Ordering::Relaxed) && body.contains(ONLY_EXISTING) {
            fault = Some(Fault::Refusal(403, "externalAccountRequired"));
        }
        let mut response = match fault {
            Some(Fault::Refusal(status, kind)) => Response::problem(status, kind),
            _ => self.request(method, path, &body)?,
        };
        match fault {
            Some(Fault::BadGateway) => response = Response::problem(502, "serverInternal"),
            Some(Fault::LostReply) => return Ok(()),
            Some(Fault::Kill(pid)) => return Ok(kill_process(pid, Signal::KILL)?),
            _ => drop(planned),
        }
        self.step()?;
        if path == "/dir" && fault.is_none() {
            let mut directory = response.json();
            directory["meta"]["caaIdentities"] =
                json!(["ca.test", "alias.test", "letsencrypt.org"]);
            response = Response { head: "HTTP/1.0 200 OK".to_owned(), body: directory.to_string() };
        }
        stream.write_all(format!("{}\r\n\r\n{}", response.head, response.body).as_bytes())?;
        stream.conn.send_close_notify();
        stream.flush()
    }

    /// Counts a request or response. Fails if it must be dropped, because the victim is now dead.
    fn step(&self) -> io::Result<()> {
        let mut victim = self.victim.lock().unwrap();
        if let Some((pid, _)) = victim.take_if(|(_, steps)| *steps == 0) {
            kill_process(pid, Signal::KILL)?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        *victim = victim.map(|(pid, steps)| (pid, steps - 1));
        Ok(())
    }
}

pub(super) struct Response {
    head: String,
    pub(super) body: String,
}

impl Response {
    fn problem(status: u16, kind: &str) -> Self {
        let body = json!({ "type": format!("urn:ietf:params:acme:error:{kind}") }).to_string();
        Self { head: format!("HTTP/1.0 {status} Fault"), body }
    }

    pub(super) fn header(&self, name: &str) -> &str {
        header(&self.head, name).unwrap_or_else(|| panic!("no {name}: {}", self.body))
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    headers.find(|(it, _)| it.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}
