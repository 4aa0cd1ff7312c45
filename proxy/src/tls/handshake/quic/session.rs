//! rustls as `quinn-proto` wants it, with a configuration that is chosen after the ClientHello.

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

use quinn_proto::crypto::rustls::QuicServerConfig;
use quinn_proto::crypto::{
    self, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectionId, Side, TransportError, TransportErrorCode};
use rustls::pki_types::CertificateDer;
use rustls::quic::{KeyChange, Secrets, ServerConnection, Version};
use rustls::server::{Accepted, Acceptor};
use rustls::{AlertDescription, InvalidMessage, ServerConfig};
use tokio::sync::oneshot;

use crate::peers::connection::Handshake;
use crate::tls::handshake::established::facts;

/// The longest ClientHello. One of a browser has about 2 KiB.
const LONGEST_HELLO: usize = 32 * 1024;

/// The most that a record of TLS holds (RFC 8446, section 5.1).
const RECORD: usize = 16 * 1024;

/// What a session asks while its fiber is suspended: the configuration for this client.
pub(super) struct Question {
    pub(super) accepted: Accepted,
    /// The ClientHello as it would come over TCP.
    pub(super) records: Vec<u8>,
    pub(super) answer: oneshot::Sender<Result<Arc<ServerConfig>, AlertDescription>>,
}

/// What a finished handshake tells.
pub(super) struct Facts {
    pub(super) handshake: Handshake,
    pub(super) certificates: Option<Vec<CertificateDer<'static>>>,
}

/// Starts the session of one connection, and keeps why that has failed.
pub(super) struct Starter {
    /// For the keys that follow from a connection's first id, which are the same for all sites.
    initial: Arc<QuicServerConfig>,
    asks: Mutex<Option<oneshot::Sender<Question>>>,
    failure: Mutex<Option<rustls::Error>>,
}

impl Starter {
    pub(super) fn new(initial: Arc<QuicServerConfig>) -> (Arc<Self>, oneshot::Receiver<Question>) {
        let (asks, question) = oneshot::channel();
        (
            Arc::new(Self { initial, asks: Mutex::new(Some(asks)), failure: Mutex::default() }),
            question,
        )
    }

    pub(super) fn take_failure(&self) -> Option<rustls::Error> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Keeps the error, and returns what the client is told of it.
    fn fail(&self, error: rustls::Error, alert: AlertDescription) -> TransportError {
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
        told(alert)
    }
}

fn told(alert: AlertDescription) -> TransportError {
    TransportErrorCode::crypto(alert.into()).into()
}

impl crypto::ServerConfig for Starter {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.initial.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.initial.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        _: u32,
        ours: &TransportParameters,
    ) -> Box<dyn crypto::Session> {
        let mut parameters = Vec::new();
        ours.write(&mut parameters);
        Box::new(Session { starter: self, parameters, hello: Vec::new(), tls: None, next: None })
    }
}

struct Session {
    starter: Arc<Starter>,
    /// The proxy's transport parameters and the ClientHello so far, until there is `tls`.
    parameters: Vec<u8>,
    hello: Vec<u8>,
    tls: Option<ServerConnection>,
    next: Option<Secrets>,
}

impl Session {
    /// Returns the configuration for the ClientHello, once that is complete.
    fn configuration(&mut self) -> Result<Option<Arc<ServerConfig>>, TransportError> {
        let malformed = |error| self.starter.fail(error, AlertDescription::DecodeError);
        let [_, a, b, c, ref content @ ..] = self.hello[..] else { return Ok(None) };
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        if length > LONGEST_HELLO {
            return Err(malformed(InvalidMessage::HandshakePayloadTooLarge.into()));
        }
        if content.len() < length {
            return Ok(None);
        }
        // rustls shows a ClientHello only if it comes in records.
        let mut records = Vec::with_capacity(length + 16);
        for part in self.hello[..4 + length].chunks(RECORD) {
            records.extend([22, 3, 1]);
            records.extend((part.len() as u16).to_be_bytes());
            records.extend_from_slice(part);
        }
        let accepted = accepted(&records).map_err(malformed)?;
        let (answer, answered) = oneshot::channel();
        let asks = self.starter.asks.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(asks) = asks {
            // If nobody listens, `answered` says so.
            let _ = asks.send(Question { accepted, records, answer });
        } else {
            drop(answer);
        }
        match handshake_fiber::wait(answered) {
            Ok(Ok(answer)) => answer.map(Some).map_err(told),
            _ => Err(told(AlertDescription::InternalError)),
        }
    }
}

fn accepted(mut records: &[u8]) -> Result<Accepted, rustls::Error> {
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut records).is_ok_and(|read| read > 0) {
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error)? {
            return Ok(accepted);
        }
    }
    Err(InvalidMessage::MessageTooShort.into())
}

impl crypto::Session for Session {
    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        let hello;
        let (tls, bytes) = match &mut self.tls {
            Some(tls) => (tls, bytes),
            None => {
                self.hello.extend_from_slice(bytes);
                let Some(config) = self.configuration()? else { return Ok(false) };
                let parameters = std::mem::take(&mut self.parameters);
                let tls = ServerConnection::new(config, Version::V1, parameters)
                    .map_err(|error| self.starter.fail(error, AlertDescription::InternalError))?;
                hello = std::mem::take(&mut self.hello);
                (self.tls.insert(tls), &hello[..])
            }
        };
        tls.read_hs(bytes).map(|()| false).map_err(|error| {
            self.starter.fail(error, tls.alert().unwrap_or(AlertDescription::InternalError))
        })
    }

    fn write_handshake(&mut self, to: &mut Vec<u8>) -> Option<Keys> {
        let keys = match self.tls.as_mut()?.write_hs(to)? {
            KeyChange::Handshake { keys } => keys,
            KeyChange::OneRtt { keys, next } => {
                self.next = Some(next);
                keys
            }
        };
        let (local, remote) = (keys.local, keys.remote);
        Some(Keys {
            header: KeyPair { local: Box::new(local.header), remote: Box::new(remote.header) },
            packet: KeyPair { local: Box::new(local.packet), remote: Box::new(remote.packet) },
        })
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        let keys = self.next.as_mut()?.next_packet_keys();
        Some(KeyPair { local: Box::new(keys.local), remote: Box::new(keys.remote) })
    }

    fn initial_keys(&self, id: &ConnectionId, _: Side) -> Keys {
        crypto::ServerConfig::initial_keys(&*self.starter, 1, id)
            .expect("quinn-proto has version 1")
    }

    fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.is_handshaking())
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        let theirs = self.tls.as_ref().and_then(|tls| tls.quic_transport_parameters());
        Ok(theirs
            .map(|mut bytes| TransportParameters::read(Side::Server, &mut bytes))
            .transpose()?)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        let tls = self.tls.as_ref()?;
        let certificates = tls.peer_certificates().map(<[_]>::to_vec);
        Some(Box::new(Facts { handshake: facts(tls, None), certificates }))
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        None
    }

    // Early data can be replayed, so there is none, as over TCP.
    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        None
    }

    fn early_data_accepted(&self) -> Option<bool> {
        None
    }

    // Only clients get a Retry.
    fn is_valid_retry(&self, _: &ConnectionId, _: &[u8], _: &[u8]) -> bool {
        false
    }

    fn export_keying_material(
        &self,
        _: &mut [u8],
        _: &[u8],
        _: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        Err(ExportKeyingMaterialError)
    }
}
