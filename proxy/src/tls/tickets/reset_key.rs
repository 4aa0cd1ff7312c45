use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use quinn_proto::crypto::{CryptoError, HmacKey};
use sha2::{Digest, Sha256};

use super::ring::Ring;

/// Other machines have the same keys of tickets, and must not be able to end this one's connections
/// for whoever sends them a copy of a packet (RFC 9000, section 21.11).
static MACHINE: LazyLock<[u8; 32]> = LazyLock::new(|| {
    let name = rustix::system::uname();
    Sha256::digest([b"stateless resets of ", name.nodename().to_bytes()].concat()).into()
});

/// Makes the tokens with which a connection of QUIC can be ended without its state.
pub(super) struct ResetKey {
    ring: Arc<Ring>,
    address: SocketAddr,
}

impl ResetKey {
    pub(super) fn new(ring: Arc<Ring>, address: SocketAddr) -> Self {
        Self { ring, address }
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, id: &[u8], token: &mut [u8]) {
        let address = match self.address {
            SocketAddr::V4(address) => address.ip().to_ipv6_mapped(),
            SocketAddr::V6(address) => *address.ip(),
        };
        let content = [&address.octets()[..], &self.address.port().to_be_bytes(), id].concat();
        match self.ring.current() {
            Some(key) => token.copy_from_slice(key.derive(&MACHINE, &content).as_bytes()),
            // Nobody can guess this token, and nobody can make it again.
            None => drop(aws_lc_rs::rand::fill(token)),
        }
    }

    fn signature_len(&self) -> usize {
        32
    }

    // The library only makes tokens.
    fn verify(&self, _: &[u8], _: &[u8]) -> Result<(), CryptoError> {
        Err(CryptoError)
    }
}
