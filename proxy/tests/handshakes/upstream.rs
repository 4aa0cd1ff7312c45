//! A web server that does not respond properly.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use crate::support::TEST_TIMEOUT;

/// The response on each connection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Behavior {
    /// Reads the request and never responds.
    Silent,
    /// A response that never ends.
    Endless,
    /// The first thousand of a million bytes, after which the connection is closed.
    Truncated,
    /// The same, but the connection stays open.
    Stalled,
    /// Answers a GET normally. For other requests, sends this text and neither reads nor closes.
    Unread(&'static str),
    /// Responds after this time.
    Delayed(Duration),
}

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok";

/// A server that listens until it is dropped.
pub(crate) struct Upstream {
    address: SocketAddr,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    stop: AtomicBool,
    counts: Mutex<Counts>,
    changed: Condvar,
    sent: AtomicU64,
}

/// The number of connections so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) started: usize,
    /// Connections on which a silent upstream has received a request.
    pub(crate) requested: usize,
    /// Connections that the proxy has reset.
    pub(crate) reset: usize,
}

impl Upstream {
    pub(crate) fn start(behavior: Behavior) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                if shared.stop.load(Relaxed) {
                    return;
                }
                shared.count(|counts| counts.started += 1);
                let shared = Arc::clone(&shared);
                // An error means that the proxy has closed the connection.
                std::thread::spawn(move || {
                    let ended = serve(stream, behavior, &shared);
                    if ended.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset) {
                        shared.count(|counts| counts.reset += 1);
                    }
                });
            }
        });
        Self { address, state }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the number of connections so far.
    pub(crate) fn connections(&self) -> usize {
        self.state.counts.lock().unwrap().started
    }

    /// Waits until `condition` returns true for the numbers of connections.
    pub(crate) fn wait_for(&self, condition: impl Fn(&Counts) -> bool) {
        let counts = self.state.counts.lock().unwrap();
        let waited = self
            .state
            .changed
            .wait_timeout_while(counts, TEST_TIMEOUT, |counts| !condition(counts));
        let (counts, waited) = waited.unwrap();
        assert!(!waited.timed_out(), "{counts:?}");
    }

    /// Returns how many bytes of responses the kernel has accepted.
    pub(crate) fn sent(&self) -> u64 {
        self.state.sent.load(Relaxed)
    }
}

impl State {
    fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.counts.lock().unwrap());
        self.changed.notify_all();
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.state.count(|_| self.state.stop.store(true, Relaxed));
        drop(TcpStream::connect(self.address));
    }
}

fn serve(mut stream: TcpStream, behavior: Behavior, state: &State) -> std::io::Result<()> {
    let mut buffer = [0; 64 * 1024];
    match behavior {
        Behavior::Silent => {
            if stream.read(&mut buffer)? > 0 {
                state.count(|counts| counts.requested += 1);
            }
            while stream.read(&mut buffer)? > 0 {}
            Ok(())
        }
        Behavior::Truncated | Behavior::Stalled => {
            let _request = stream.read(&mut buffer)?;
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")?;
            stream.write_all(&buffer[..1000])?;
            while matches!(behavior, Behavior::Stalled) && stream.read(&mut buffer)? > 0 {}
            Ok(())
        }
        Behavior::Unread(response) => {
            let length = stream.read(&mut buffer)?;
            if buffer[..length].starts_with(b"GET ") {
                return stream.write_all(OK);
            }
            stream.write_all(response.as_bytes())?;
            let counts = state.counts.lock().unwrap();
            drop(state.changed.wait_while(counts, |_| !state.stop.load(Relaxed)));
            Ok(())
        }
        Behavior::Delayed(delay) => {
            let _request = stream.read(&mut buffer)?;
            std::thread::sleep(delay);
            stream.write_all(OK)
        }
        Behavior::Endless => {
            let _request = stream.read(&mut buffer)?;
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")?;
            loop {
                state.sent.fetch_add(stream.write(&buffer)? as u64, Relaxed);
            }
        }
    }
}
