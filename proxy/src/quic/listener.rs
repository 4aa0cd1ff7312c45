//! Reads a UDP socket, and handles datagrams that belong to no connection.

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
    MtuDiscoveryConfig, ServerConfig, TransportConfig, VarInt,
};
use quinn_udp::RecvMeta;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use zeroize::Zeroizing;

use super::congestion;
use super::ids::{self, IdGenerator};
use super::port::Port;
use super::socket::{Datagram, Registration, Socket};
use super::transport::Transport;
use super::unread::MAX_DATAGRAM_SIZE;
use crate::config::{Limits, Timeouts};
use crate::metrics::{Metrics, QuicEvent};
use crate::throttle::Throttle;
use crate::uploads::stream_window;

/// The number of messages per read, and the size of each. The kernel may coalesce several datagrams
/// from one client into a message (GRO).
const BATCH_SIZE: usize = 16;
const MESSAGE_SIZE: usize = 64 * 1024;

/// How many unacknowledged bytes are buffered for a client.
const SEND_WINDOW: u64 = 4 << 20;

/// HTTP/3 needs three streams from the client; some clients try more (RFC 9114, section 6.2).
const MAX_UNI_STREAMS: u8 = 8;

/// Added to `timeouts.idle` for QUIC's idle timeout, so that HTTP/3 can close gracefully first.
const IDLE_MARGIN: Duration = Duration::from_secs(10);

/// Rate limit for stateless resets: the burst size, and the interval after that.
const RESET_RATE: (u64, Duration) = (200, Duration::from_millis(5));

/// Just over half the distance from 1,200 to 1,452 bytes. quinn then probes the largest size first,
/// and 1,325 if that fails, instead of sending four probes on every path.
const MIN_MTU_STEP: u16 = 127;

/// How much handshake data may follow a lost packet. More closes the connection, and a client's
/// ML-DSA-87 chain and signature exceed quinn's default of 16 KiB.
const CRYPTO_BUFFER_SIZE: usize = 32 * 1024;

/// Returns the QUIC transport settings for a configuration.
pub(crate) fn transport_settings(limits: &Limits, timeouts: &Timeouts) -> Arc<TransportConfig> {
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.minimum_change(MIN_MTU_STEP);
    let mut settings = TransportConfig::default();
    settings
        .congestion_controller_factory(Arc::new(congestion::Factory))
        .mtu_discovery_config(Some(mtu_discovery))
        .max_concurrent_bidi_streams(limits.http2_streams.into())
        .max_concurrent_uni_streams(MAX_UNI_STREAMS.into())
        .max_idle_timeout(Some(
            (timeouts.idle + IDLE_MARGIN).try_into().unwrap_or_else(|_| VarInt::MAX.into()),
        ))
        .stream_receive_window(stream_window().into())
        // Waiting uploads must block neither other uploads nor the heads of requests.
        .receive_window(VarInt::MAX)
        .send_window(SEND_WINDOW)
        .crypto_buffer_size(CRYPTO_BUFFER_SIZE)
        .datagram_receive_buffer_size(None);
    Arc::new(settings)
}

/// Settings for handling a datagram that belongs to no connection.
pub(crate) struct Settings {
    pub(crate) transport: Arc<TransportConfig>,
    pub(crate) crypto: Arc<dyn crypto::ServerConfig>,
    /// The key of stateless resets (RFC 9000, section 10.3).
    pub(crate) reset_key: Arc<dyn HmacKey>,
}

/// The outcome of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Batch {
    /// There was no datagram, or the read failed.
    Empty,
    Full,
    /// The socket is not [readable](Listener::readable) until the runtime has polled again.
    Last,
}

/// A worker's reader for one socket of a [`Port`].
pub(crate) struct Listener {
    readiness: UdpSocket,
    socket: Rc<Socket>,
    /// The key for Retry tokens. A client returns to the same socket, so the key is not shared.
    token_key: Arc<dyn HandshakeTokenKey>,
    resets: Throttle,
    buffer: Vec<u8>,
}

impl Listener {
    /// Must be called inside the worker's runtime.
    pub(crate) fn new(port: Arc<Port>, slot: usize, metrics: Arc<Metrics>) -> io::Result<Self> {
        let mut secret = Zeroizing::new([0; 32]);
        aws_lc_rs::rand::fill(&mut *secret).map_err(|_| io::Error::other("no random bytes"))?;
        Ok(Self {
            readiness: UdpSocket::from_std(port.duplicate(slot)?)?,
            socket: Socket::new(port, slot, metrics),
            token_key: Arc::new(hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &*secret)),
            resets: Throttle::with_burst(RESET_RATE.0, RESET_RATE.1),
            buffer: vec![0; BATCH_SIZE * MESSAGE_SIZE],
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

    /// Reads a batch of datagrams and delivers them. Calls `settings` for each datagram that
    /// belongs to no connection. If it is a connection attempt, calls `begin` with the second value
    /// that `settings` returned.
    pub(crate) fn read<T>(
        &mut self,
        mut settings: impl FnMut() -> (Settings, T),
        mut begin: impl FnMut(Attempt, T),
    ) -> Batch {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut messages = [RecvMeta::default(); BATCH_SIZE];
        let count = self.receive(&mut buffer, &mut messages);
        for (message, bytes) in messages.iter().zip(buffer.chunks(MESSAGE_SIZE)).take(count) {
            for bytes in bytes[..message.len].chunks(message.stride.max(1)) {
                let Some((id, unrouted)) = self.deliver(message, bytes) else { continue };
                let (settings, context) = settings();
                // A packet that makes quinn panic must not take down the socket for all clients.
                let handler = AssertUnwindSafe(|| self.handle_unrouted(id, unrouted, settings));
                if let Ok(Some(attempt)) = catch_unwind(handler) {
                    begin(attempt, context);
                }
            }
        }
        self.buffer = buffer;
        match count {
            0 => Batch::Empty,
            BATCH_SIZE => Batch::Full,
            _ => Batch::Last,
        }
    }

    fn receive(&self, buffer: &mut [u8], messages: &mut [RecvMeta; BATCH_SIZE]) -> usize {
        let (socket, state) = self.socket.port.socket(self.socket.slot);
        let mut slices: Vec<_> = buffer.chunks_mut(MESSAGE_SIZE).map(IoSliceMut::new).collect();
        let mut count = 0;
        let mut receive = || {
            count = state.recv(socket.into(), &mut slices, messages)?;
            // Tell the runtime if the queue is now empty, which saves a system call.
            if count < BATCH_SIZE { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        };
        let mut has_tried = false;
        // An error refers to an earlier datagram, which is treated as lost.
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

    /// Delivers a datagram to its connection. If there is none, returns the datagram and its id if
    /// it may need a response.
    fn deliver(&self, message: &RecvMeta, bytes: &[u8]) -> Option<(ConnectionId, Datagram)> {
        let id = ids::destination(bytes).filter(|_| bytes.len() <= MAX_DATAGRAM_SIZE)?;
        let datagram = Datagram {
            remote: message.addr,
            local: message.dst_ip,
            ecn: message.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8)),
            bytes: bytes.into(),
        };
        // quinn answers a longer id with a Version Negotiation packet.
        let Some(id) = ids::parse_v1(id) else {
            return Some((ConnectionId::new(&[]), datagram));
        };
        let unrouted = self.socket.deliver(&id, datagram)?;
        // An id of another socket may belong to a live connection, which a reset would close.
        let may_reset = || {
            ids::belongs_to(&id, self.socket.port.socket_index(self.socket.slot))
                && self.resets.admit().is_some()
        };
        (ids::has_long_header(bytes) || may_reset()).then_some((id, unrouted))
    }

    fn handle_unrouted(
        &self,
        id: ConnectionId,
        datagram: Datagram,
        settings: Settings,
    ) -> Option<Attempt> {
        let generator = IdGenerator::new(self.socket.port.socket_index(self.socket.slot));
        let mut endpoint = self.endpoint(generator.clone(), settings)?;
        let Datagram { remote, local, ecn, bytes } = datagram;
        let is_long = ids::has_long_header(&bytes);
        let mut reply = Vec::new();
        match endpoint.handle(Instant::now(), remote, local, ecn, bytes, &mut reply)? {
            DatagramEvent::NewConnection(incoming) => {
                // Register the connection now rather than in the task, because the next datagram
                // may be in the same message.
                let registration = Registration::new(&self.socket, id, generator);
                Some(Attempt(Box::new(AttemptState { endpoint, incoming, registration })))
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

    fn endpoint(&self, generator: IdGenerator, settings: Settings) -> Option<Endpoint> {
        let mut config = EndpointConfig::new(settings.reset_key);
        config.supported_versions(vec![1]).cid_generator(move || Box::new(generator.clone()));
        let mut server = ServerConfig::new(settings.crypto, Arc::clone(&self.token_key));
        server.transport_config(settings.transport);
        let mut seed = [0; 32];
        aws_lc_rs::rand::fill(&mut seed).ok()?;
        let allow_mtud = !self.socket.port.socket(self.socket.slot).1.may_fragment();
        Some(Endpoint::new(Arc::new(config), Some(Arc::new(server)), allow_mtud, Some(seed)))
    }
}

/// An incoming connection attempt that has not been answered yet.
pub(crate) struct Attempt(Box<AttemptState>);

struct AttemptState {
    endpoint: Endpoint,
    incoming: Incoming,
    registration: Registration,
}

impl Attempt {
    /// The client's address, which may be spoofed unless it [is validated](Self::is_validated).
    pub(crate) fn remote(&self) -> SocketAddr {
        self.0.incoming.remote_address()
    }

    /// The address that the client has sent to.
    pub(crate) fn local(&self) -> SocketAddr {
        let address = self.0.registration.socket.port.address();
        SocketAddr::new(self.0.incoming.local_ip().unwrap_or(address.ip()), address.port())
    }

    /// Whether the client's address has been validated.
    pub(crate) fn is_validated(&self) -> bool {
        self.0.incoming.remote_address_validated()
    }

    pub(crate) fn presence(&self) -> super::Presence {
        self.0.registration.presence()
    }

    /// Sends a Retry packet to validate the client's address (RFC 9000, section 8.1.2). No state is
    /// kept.
    pub(crate) fn retry(self) {
        let AttemptState { mut endpoint, incoming, registration } = *self.0;
        let mut reply = Vec::new();
        if let Ok(transmit) = endpoint.retry(incoming, &mut reply) {
            registration.socket.metrics.quic.events.count(QuicEvent::Retry);
            registration.socket.send(&transmit, &reply);
        }
    }

    /// Refuses the connection. Browsers then fall back to TCP.
    pub(crate) fn refuse(self) {
        let AttemptState { mut endpoint, incoming, registration } = *self.0;
        let mut reply = Vec::new();
        registration.socket.metrics.quic.events.count(QuicEvent::Refused);
        registration.socket.send(&endpoint.refuse(incoming, &mut reply), &reply);
    }

    /// Accepts the connection. This signs if the first packet holds the whole ClientHello.
    ///
    /// # Errors
    ///
    /// Why the connection failed. The client has already been notified.
    pub(crate) fn accept(self) -> Result<Box<Transport>, ConnectionError> {
        let AttemptState { mut endpoint, incoming, registration } = *self.0;
        let mut reply = Vec::new();
        match endpoint.accept(incoming, Instant::now(), &mut reply, None) {
            Ok((handle, connection)) => {
                Ok(Transport::new(endpoint, handle, connection, registration))
            }
            Err(refused) => {
                if let Some(transmit) = refused.response {
                    registration.socket.send(&transmit, &reply);
                }
                Err(refused.cause)
            }
        }
    }
}
