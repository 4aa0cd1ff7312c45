//! Name resolution outside of connection timeouts.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long a connection waits for a lookup if it can fall back on earlier addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a connection waits for a lookup if there are no earlier addresses. The lookup
/// continues, and a later attempt uses its result.
const FIRST_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay between connection attempts to the addresses of one name (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// Resolves one host name, and remembers its last addresses.
pub(crate) struct Resolver {
    host: String,
    port: u16,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    is_running: bool,
    addresses: Vec<SocketAddr>,
    error: Option<String>,
}

impl Resolver {
    pub(crate) fn new(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port, state: watch::Sender::default() }
    }

    /// Returns the current addresses, or the previous ones if the lookup is slow or fails.
    pub(crate) async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let is_first = self.state.borrow().addresses.is_empty();
        self.resolve(if is_first { FIRST_TIMEOUT } else { REFRESH_TIMEOUT }).await
    }

    /// Like [`Self::addresses`], but waits until the system's resolver has tried every server.
    pub(crate) async fn wait(&self) -> io::Result<Vec<SocketAddr>> {
        self.resolve(Duration::from_secs(40)).await
    }

    async fn resolve(&self, limit: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = self.host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(address, self.port)]);
        }
        self.start_lookup()?;
        drop(timeout(limit, self.state.subscribe().wait_for(|state| !state.is_running)).await);
        let state = self.state.borrow();
        if !state.addresses.is_empty() {
            return Ok(state.addresses.clone());
        }
        let reason = state.error.as_deref().unwrap_or("no answer from the name server yet");
        Err(io::Error::other(format!("can't resolve {}: {reason}", self.host)))
    }

    /// Uses a plain thread, because the runtime would wait for a blocking task at shutdown.
    fn start_lookup(&self) -> io::Result<()> {
        if !self.state.send_if_modified(|state| !std::mem::replace(&mut state.is_running, true)) {
            return Ok(());
        }
        let name = (self.host.clone(), self.port);
        let state = self.state.clone();
        let spawned = std::thread::Builder::new().name("resolver".into()).spawn(move || {
            let resolved = name.to_socket_addrs();
            state.send_modify(|state| {
                state.is_running = false;
                match resolved {
                    Ok(resolved) => state.addresses = resolved.collect(),
                    Err(error) => state.error = Some(error.to_string()),
                }
            });
        });
        spawned.map(drop).inspect_err(|_| self.state.send_modify(|state| state.is_running = false))
    }
}

/// Connects to whichever address answers first. Earlier addresses get a head start.
pub(crate) async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    for (&address, position) in addresses.iter().zip(0..) {
        attempts.spawn(async move {
            if position > 0 {
                sleep(ATTEMPT_DELAY * position).await;
            }
            TcpStream::connect(address).await
        });
    }
    let mut failure = io::Error::other("the name resolves to no address");
    while let Some(attempt) = attempts.join_next().await {
        match attempt.map_err(io::Error::other)? {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn cached_addresses_are_used_while_a_lookup_hangs() {
        let resolver = Resolver::new("localhost", 7);
        resolver.state.send_modify(|state| state.is_running = true);
        let error = resolver.addresses().await.unwrap_err().to_string();
        assert!(error.starts_with("can't resolve localhost: no answer"), "{error}");
        resolver.state.send_modify(|state| state.is_running = false);
        let resolved = resolver.wait().await.unwrap();
        resolver.state.send_modify(|state| state.is_running = true);
        assert_eq!(resolver.addresses().await.unwrap(), resolved);
    }

    #[tokio::test]
    async fn an_address_that_drops_packets_does_not_hide_the_next() {
        // A listener with a full backlog drops connection requests.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let full = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(full.local_addr().unwrap()).await.unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&full, &open].map(|listener| listener.local_addr().unwrap());
        assert_eq!(connect_any(&addresses).await.unwrap().peer_addr().unwrap(), addresses[1]);
    }
}
