//! Wrappers around QUIC packet keys that make padding cheap, and let Initial keys be used twice.

use std::ops::Deref;
use std::sync::Arc;

use bytes::BytesMut;
use quinn_proto::crypto::{CryptoError, HeaderKey, KeyPair, Keys, PacketKey};

use super::padding;

/// The treatment of a decrypted packet's trailing padding.
#[derive(Clone, Copy)]
pub(super) enum Padding {
    /// See [`padding::remove`].
    Remove,
    Keep,
}

/// Returns a connection's keys for one packet number space or key phase.
pub(super) fn packet_keys<K: PacketKey + 'static>(
    local: K,
    remote: K,
) -> KeyPair<Box<dyn PacketKey>> {
    KeyPair { local: Box::new(local), remote: Box::new(Key(Box::new(remote), Padding::Remove)) }
}

/// The keys of Initial packets. Deriving and zeroizing them costs half as much as a key exchange.
pub(super) struct InitialKeys {
    header: KeyPair<Arc<dyn HeaderKey>>,
    packet: KeyPair<Arc<dyn PacketKey>>,
}

impl InitialKeys {
    pub(super) fn new(Keys { header, packet }: Keys) -> Self {
        Self {
            header: KeyPair { local: header.local.into(), remote: header.remote.into() },
            packet: KeyPair { local: packet.local.into(), remote: packet.remote.into() },
        }
    }

    /// Returns a handle to the keys for quinn.
    pub(super) fn share(&self, padding: Padding) -> Keys {
        let header = |key| Box::new(SharedHeaderKey(Arc::clone(key))) as Box<dyn HeaderKey>;
        let packet = |key| Box::new(Key(Arc::clone(key), padding)) as Box<dyn PacketKey>;
        Keys {
            header: KeyPair {
                local: header(&self.header.local),
                remote: header(&self.header.remote),
            },
            packet: KeyPair {
                local: packet(&self.packet.local),
                remote: packet(&self.packet.remote),
            },
        }
    }
}

/// A pointer to a packet key, which treats the padding of what it decrypts.
struct Key<P>(P, Padding);

impl<P: Deref<Target: PacketKey> + Send + Sync> PacketKey for Key<P> {
    fn decrypt(
        &self,
        packet: u64,
        header: &[u8],
        payload: &mut BytesMut,
    ) -> Result<(), CryptoError> {
        self.0.decrypt(packet, header, payload)?;
        if let Padding::Remove = self.1 {
            padding::remove(payload);
        }
        Ok(())
    }

    fn encrypt(&self, packet: u64, buffer: &mut [u8], header_len: usize) {
        self.0.encrypt(packet, buffer, header_len);
    }

    fn tag_len(&self) -> usize {
        self.0.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.0.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.0.integrity_limit()
    }
}

struct SharedHeaderKey(Arc<dyn HeaderKey>);

impl HeaderKey for SharedHeaderKey {
    fn decrypt(&self, number_offset: usize, packet: &mut [u8]) {
        self.0.decrypt(number_offset, packet);
    }

    fn encrypt(&self, number_offset: usize, packet: &mut [u8]) {
        self.0.encrypt(number_offset, packet);
    }

    fn sample_size(&self) -> usize {
        self.0.sample_size()
    }
}
