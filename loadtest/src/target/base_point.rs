//! An X25519 key exchange that costs the client nothing.
//!
//! The client's key share is the curve's base point, so the shared secret equals the server's key
//! share. The server does its usual work, but the connection is not confidential.

use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup};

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
