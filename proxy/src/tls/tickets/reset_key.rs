//! The key for QUIC stateless reset tokens.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use quinn_proto::crypto::{CryptoError, HmacKey};
use sha2::{Digest, Sha256};

use super::TicketKeys;

/// Binds the tokens to this host. Other hosts have the same ticket keys, and an attacker could
/// otherwise obtain a reset by sending one of them a copy of a packet (RFC 9000, section 21.11).
static HOST_CONTEXT: LazyLock<[u8; 32]> = LazyLock::new(|| {
    let name = rustix::system::uname();
    Sha256::digest([b"stateless resets of ", name.nodename().to_bytes()].concat()).into()
});

/// Derives the stateless reset tokens of QUIC connections.
pub(super) struct ResetKey {
    keys: Arc<TicketKeys>,
    address: SocketAddr,
}

impl ResetKey {
    pub(super) fn new(keys: Arc<TicketKeys>, address: SocketAddr) -> Self {
        Self { keys, address }
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, id: &[u8], token: &mut [u8]) {
        let address = match self.address {
            SocketAddr::V4(address) => address.ip().to_ipv6_mapped(),
            SocketAddr::V6(address) => *address.ip(),
        };
        let content = [&address.octets()[..], &self.address.port().to_be_bytes(), id].concat();
        match self.keys.ring().current() {
            Some(key) => token.copy_from_slice(key.derive(&HOST_CONTEXT, &content).as_ref()),
            // A random token can't be guessed, though it can't be reproduced either.
            None => drop(aws_lc_rs::rand::fill(token)),
        }
    }

    fn signature_len(&self) -> usize {
        32
    }

    // quinn-proto only creates tokens, and never verifies them.
    fn verify(&self, _: &[u8], _: &[u8]) -> Result<(), CryptoError> {
        Err(CryptoError)
    }
}
