//! An X25519 key exchange that costs the client nothing.
//!
//! The client's key share is the curve's base point, so the shared secret equals the server's key
//! share. The server does its usual work, but X25519 does not make the connection confidential.

use rustls::crypto::aws_lc_rs::kx_group::MLKEM768;
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

/// RFC 7748, section 4.1.
const BASE_POINT: [u8; 32] = {
    let mut point = [0; 32];
    point[0] = 9;
    point
};

#[derive(Debug)]
pub(super) struct BasePoint;

impl SupportedKxGroup for BasePoint {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        Ok(Box::new(Self))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

impl ActiveKeyExchange for BasePoint {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        Ok(SharedSecret::from(server_share))
    }

    fn pub_key(&self) -> &[u8] {
        &BASE_POINT
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

/// X25519MLKEM768 with [`BasePoint`] as its X25519 half. ML-KEM comes first, in the key shares and
/// in the secret.
#[derive(Debug)]
pub(super) struct HybridBasePoint;

impl SupportedKxGroup for HybridBasePoint {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let ml_kem = MLKEM768.start()?;
        let share = [ml_kem.pub_key(), &BASE_POINT[..]].concat();
        Ok(Box::new(ActiveHybrid { ml_kem, share }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

struct ActiveHybrid {
    ml_kem: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for ActiveHybrid {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, x25519) =
            server_share.split_last_chunk::<32>().ok_or(PeerMisbehaved::InvalidKeyShare)?;
        let ml_kem = self.ml_kem.complete(ciphertext)?;
        Ok(SharedSecret::from([ml_kem.secret_bytes(), &x25519[..]].concat()))
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}
