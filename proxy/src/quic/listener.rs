//! Reads a socket, and answers what belongs to no connection.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::hkdf;
use quinn_proto::crypto::{self, HandshakeTokenKey, HmacKey};
use quinn_proto::{
    ConnectionError, ConnectionId, DatagramEvent, EcnCodepoint, Endpoint, EndpointConfig, Incoming,
    ServerConfig, TransportConfig, VarInt,
};
use quinn_udp::RecvMeta;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use zeroize::Zeroizing;

use super::ids::{self, Issuer};
use super::port::Port;
use super::socket::{Datagram, Route, Socket};
use super::transport::Transport;
use crate::config::{Limits, Timeouts};
use crate::metrics::{Metrics, QuicEvent};
use crate::throttle::Throttle;

/// How many messages one read takes, and the length of each. The kernel joins the datagrams of one
/// client to such messages.
const MESSAGES: usize = 16;
const MESSAGE: usize = 64 * 1024;

/// Clients are told to send no more, and one byte of a stream can keep its whole datagram in
/// memory.
const LONGEST_DATAGRAM: usize = 1472;

/// How many bytes of a stream, and of all streams, a client may send before the proxy takes them.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 2 << 20;

/// How many bytes are kept for a client until it has acknowledged them.
const SEND_WINDOW: u64 = 4 << 20;

/// HTTP/3 needs three streams from the client; some clients try more (RFC 9114, section 6.2).
const ONE_WAY_STREAMS: u8 = 8;

/// How much longer than `timeouts.idle` a silent connection lives. HTTP/3 closes it in order
/// before.
const IDLE_MARGIN: Duration = Duration::from_secs(10);

/// How many clients of connections that are gone are told so: at once, and then one in this time.
const RESETS: (u64, Duration) = (200, Duration::from_millis(5));

/// QUIC's settings for the connections of one configuration.
pub(crate) fn transport_settings(limits: &Limits, timeouts: &Timeouts) -> Arc<TransportConfig> {
    let mut settings = TransportConfig::default();
    settings
        .max_concurrent_bidi_streams(limits.http2_streams.into())
        .max_concurrent_uni_streams(ONE_WAY_STREAMS.into())
        .max_idle_timeout(Some(
            (timeouts.idle + IDLE_MARGIN).try_into().unwrap_or_else(|_| VarInt::MAX.into()),
        ))
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(CONNECTION_WINDOW.into())
        .send_window(SEND_WINDOW)
        .datagram_receive_buffer_size(None);
    Arc::new(settings)
}

/// What a datagram without a connection is answered with.
pub(crate) struct Settings {
    pub(crate) transport: Arc<TransportConfig>,
    pub(crate) crypto: Arc<dyn crypto::ServerConfig>,
    /// The key of stateless resets (RFC 9000, section 10.3).
    pub(crate) reset_key: Arc<dyn HmacKey>,
}

/// One socket of a [`Port`], as its worker reads it.
pub(crate) struct Listener {
    readiness: UdpSocket,
    socket: Rc<Socket>,
    /// A client comes back from a Retry to the same socket, so no other one needs this key.
    token_key: Arc<dyn HandshakeTokenKey>,
    resets: Throttle,
    buffer: Vec<u8>,
}

impl Listener {
    /// To be called inside the worker's runtime.
    pub(crate) fn new(port: Arc<Port>, slot: usize, metrics: Arc<Metrics>) -> io::Result<Self> {
        let mut secret = Zeroizing::new([0; 32]);
        aws_lc_rs::rand::fill(&mut *secret).map_err(|_| io::Error::other("no random bytes"))?;
        Ok(Self {
            readiness: UdpSocket::from_std(port.socket(slot).0.try_clone()?)?,
            socket: Socket::new(port, slot, metrics),
            token_key: Arc::new(hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &*secret)),
            resets: Throttle::bursts(RESETS.0, RESETS.1),
            buffer: vec![0; MESSAGES * MESSAGE],
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.socket.port.address()
    }

    pub(crate) fn has_connections(&self) -> bool {
        self.socket.has_connections()
    }

    /// Waits until there may be something to read.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        self.readiness.readable().await
    }

    /// Reads some datagrams and passes them on. For each that belongs to no connection, `settings`
    /// is called; `begin` gets its second result if a client wants to connect. Returns false if
    /// there was nothing to read.
    pub(crate) fn read<T>(
        &mut self,
        mut settings: impl FnMut() -> (Settings, T),
        mut begin: impl FnMut(Attempt, T),
    ) -> bool {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut messages = [RecvMeta::default(); MESSAGES];
        let count = self.receive(&mut buffer, &mut messages);
        for (message, bytes) in messages.iter().zip(buffer.chunks(MESSAGE)).take(count) {
            for bytes in bytes[..message.len].chunks(message.stride.max(1)) {
                let Some((id, stray)) = self.deliver(message, bytes) else { continue };
                let (settings, with_them) = settings();
                // A packet that makes the library panic must not close the socket for everybody.
                let answer = AssertUnwindSafe(|| self.answer(id, stray, settings));
                if let Ok(Some(attempt)) = catch_unwind(answer) {
                    begin(attempt, with_them);
                }
            }
        }
        self.buffer = buffer;
        count > 0
    }

    fn receive(&self, buffer: &mut [u8], messages: &mut [RecvMeta; MESSAGES]) -> usize {
        let (socket, state) = self.socket.port.socket(self.socket.slot);
        let mut slices: Vec<_> = buffer.chunks_mut(MESSAGE).map(IoSliceMut::new).collect();
        let mut count = 0;
        let mut receive = || {
            count = state.recv(socket.into(), &mut slices, messages)?;
            // If the queue is empty now, the runtime is told so, which saves a system call.
            if count < MESSAGES { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        };
        let mut has_tried = false;
        // An error is one of an earlier datagram, which counts as lost.
        let _ = self.readiness.try_io(Interest::READABLE, || {
            has_tried = true;
            receive()
        });
        if !has_tried {
            // The runtime may not know of datagrams that have just arrived.
            let _: io::Result<()> = receive();
        }
        count
    }

    /// Gives a datagram to its connection. Returns it, with its id, if it may deserve an answer.
    fn deliver(&self, message: &RecvMeta, bytes: &[u8]) -> Option<(ConnectionId, Datagram)> {
        let id = ids::receiver(bytes).filter(|_| bytes.len() <= LONGEST_DATAGRAM)?;
        let datagram = Datagram {
            remote: message.addr,
            local: message.dst_ip,
            ecn: message.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8)),
            bytes: bytes.into(),
        };
        // The library tells a client with a longer id which versions there are.
        let Some(id) = ids::of_version_1(id) else {
            return Some((ConnectionId::new(&[]), datagram));
        };
        let stray = self.socket.deliver(&id, datagram)?;
        // An id of another socket may be of a living connection, which a reset would end.
        let may_reset = || {
            ids::is_of(&id, self.socket.port.number(self.socket.slot))
                && self.resets.pass().is_some()
        };
        (ids::has_long_header(bytes) || may_reset()).then_some((id, stray))
    }

    fn answer(&self, id: ConnectionId, datagram: Datagram, settings: Settings) -> Option<Attempt> {
        let issuer = Issuer::new(self.socket.port.number(self.socket.slot));
        let mut endpoint = self.endpoint(issuer.clone(), settings)?;
        let Datagram { remote, local, ecn, bytes } = datagram;
        let is_long = ids::has_long_header(&bytes);
        let mut reply = Vec::new();
        match endpoint.handle(Instant::now(), remote, local, ecn, bytes, &mut reply)? {
            DatagramEvent::NewConnection(first) => {
                // Now, and not in the task: the next datagram may be in the same message.
                let route = Route::new(&self.socket, id, issuer);
                Some(Attempt(Box::new(Begun { endpoint, first, route })))
            }
            DatagramEvent::Response(transmit) => {
                if !is_long {
                    self.socket.metrics.quic.events.count(QuicEvent::Reset);
                }
                self.socket.send(&transmit, &reply);
                None
            }
            DatagramEvent::ConnectionEvent(..) => None,
        }
    }

    fn endpoint(&self, issuer: Issuer, settings: Settings) -> Option<Endpoint> {
        let mut config = EndpointConfig::new(settings.reset_key);
        config.supported_versions(vec![1]).cid_generator(move || Box::new(issuer.clone()));
        let mut server = ServerConfig::new(settings.crypto, Arc::clone(&self.token_key));
        server.transport_config(settings.transport);
        let mut seed = [0; 32];
        aws_lc_rs::rand::fill(&mut seed).ok()?;
        let finds_mtu = !self.socket.port.socket(self.socket.slot).1.may_fragment();
        Some(Endpoint::new(Arc::new(config), Some(Arc::new(server)), finds_mtu, Some(seed)))
    }
}

/// A client's first packet, which has got no answer yet.
pub(crate) struct Attempt(Box<Begun>);

struct Begun {
    endpoint: Endpoint,
    first: Incoming,
    route: Route,
}

impl Attempt {
    /// The client's address, which may be forged unless it [is proven](Self::is_proven).
    pub(crate) fn remote(&self) -> SocketAddr {
        self.0.first.remote_address()
    }

    /// The address that the client has sent to.
    pub(crate) fn local(&self) -> SocketAddr {
        let address = self.0.route.socket.port.address();
        SocketAddr::new(self.0.first.local_ip().unwrap_or(address.ip()), address.port())
    }

    /// Whether the client has shown that it receives at its address.
    pub(crate) fn is_proven(&self) -> bool {
        self.0.first.remote_address_validated()
    }

    /// Has the client prove its address first (RFC 9000, section 8.1.2). Nothing is kept of it.
    pub(crate) fn retry(self) {
        let Begun { mut endpoint, first, route } = *self.0;
        let mut reply = Vec::new();
        if let Ok(transmit) = endpoint.retry(first, &mut reply) {
            route.socket.metrics.quic.events.count(QuicEvent::Retry);
            route.socket.send(&transmit, &reply);
        }
    }

    /// Tells the client that it gets no connection. Browsers then use TCP.
    pub(crate) fn refuse(self) {
        let Begun { mut endpoint, first, route } = *self.0;
        let mut reply = Vec::new();
        route.socket.metrics.quic.events.count(QuicEvent::Refused);
        route.socket.send(&endpoint.refuse(first, &mut reply), &reply);
    }

    /// Reads the packet. If the whole ClientHello is in it, this signs.
    ///
    /// # Errors
    ///
    /// Why there is no connection; the client has been told.
    pub(crate) fn accept(self) -> Result<Box<Transport>, ConnectionError> {
        let Begun { mut endpoint, first, route } = *self.0;
        let mut reply = Vec::new();
        match endpoint.accept(first, Instant::now(), &mut reply, None) {
            Ok((handle, connection)) => Ok(Transport::new(endpoint, handle, connection, route)),
            Err(refused) => {
                if let Some(transmit) = refused.response {
                    route.socket.send(&transmit, &reply);
                }
                Err(refused.cause)
            }
        }
    }
}
