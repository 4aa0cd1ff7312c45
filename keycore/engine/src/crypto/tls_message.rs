//! Validates the messages that a TLS-bound key may sign: the input of a server's or client's
//! handshake signature. All bytes of the message are checked.
//!
//! The engine receives the whole message, not its hash, so it can distinguish a handshake from
//! anything else, such as a certificate, a token, or the other side's handshake. An attacker inside
//! the proxy can get handshakes signed while the attack lasts, and nothing else.

use aws_lc_rs::agreement::{
    Algorithm, ECDH_P256, ECDH_P384, ECDH_P521, ParsedPublicKey, UnparsedPublicKey,
};
use keycore_wire::{SignMechanism, SignatureScheme};

/// The context string of a TLS 1.3 server's CertificateVerify, between 64 spaces and a zero byte
/// (RFC 8446, section 4.4.3).
const SERVER_CONTEXT: &[u8] = b"TLS 1.3, server CertificateVerify";

/// The context string of a client's CertificateVerify.
const CLIENT_CONTEXT: &[u8] = b"TLS 1.3, client CertificateVerify";

/// Number of spaces before the context string.
const PADDING_LEN: usize = 64;

/// The last bytes of a TLS 1.2 server random if the server also supports TLS 1.3 (RFC 8446, section
/// 4.1.3).
const DOWNGRADE_SENTINEL: &[u8] = b"DOWNGRD\x01";

/// Bytes of a client's or a server's random.
const RANDOM_LEN: usize = 32;

/// ECCurveType named_curve (RFC 8422, section 5.4).
const NAMED_CURVE: u8 = 3;

/// First byte of an uncompressed point (SEC 1, section 2.3.3).
const UNCOMPRESSED: u8 = 4;

/// The side of the connection whose handshakes a key signs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Server,
    /// In TLS 1.3 only. A TLS 1.2 client signs all handshake messages so far (RFC 5246, section
    /// 7.4.8), and the server may choose most of their bytes.
    Client,
}

/// The handshake that a message belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsMessage {
    /// TLS 1.3 CertificateVerify.
    Tls13CertificateVerify,
    /// TLS 1.2 ServerKeyExchange with ECDHE parameters.
    Tls12ServerKeyExchange,
}

/// Why a message is not that of a handshake signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TlsMessageError {
    #[error(
        "neither a TLS 1.3 server CertificateVerify nor a TLS 1.2 ServerKeyExchange of a server \
         that also offers TLS 1.3"
    )]
    Unrecognised,
    #[error("not a TLS 1.3 client CertificateVerify")]
    NotClientCertificateVerify,
    #[error("the transcript hash of a TLS 1.3 CertificateVerify has 32 or 48 bytes")]
    TranscriptHash,
    #[error("TLS 1.3 does not sign handshakes with RSASSA-PKCS1-v1_5")]
    Pkcs1InTls13,
    #[error("not a TLS 1.3 server CertificateVerify, and TLS 1.2 has no ML-DSA")]
    MlDsaWithoutTls13,
}

impl TlsMessage {
    /// Checks that `message` is the input of a handshake signature by `side` with `scheme`.
    pub(crate) fn parse(
        side: Side,
        message: &[u8],
        scheme: SignatureScheme,
    ) -> Result<Self, TlsMessageError> {
        let context = match side {
            Side::Server => SERVER_CONTEXT,
            Side::Client => CLIENT_CONTEXT,
        };
        if let Some(rest) = message.strip_prefix(&[b' '; PADDING_LEN])
            && let Some(hash) = rest.strip_prefix(context).and_then(|rest| rest.strip_prefix(&[0]))
        {
            return if !matches!(hash.len(), 32 | 48) {
                Err(TlsMessageError::TranscriptHash)
            } else if scheme.is_pkcs1() {
                Err(TlsMessageError::Pkcs1InTls13)
            } else {
                Ok(Self::Tls13CertificateVerify)
            };
        }
        match side {
            Side::Server if scheme.mechanism() == SignMechanism::MlDsa => {
                Err(TlsMessageError::MlDsaWithoutTls13)
            }
            Side::Server if is_server_key_exchange(message) => Ok(Self::Tls12ServerKeyExchange),
            Side::Server => Err(TlsMessageError::Unrecognised),
            Side::Client => Err(TlsMessageError::NotClientCertificateVerify),
        }
    }
}

/// `client_random ‖ server_random ‖ ServerECDHParams` (RFC 8422, section 5.4).
///
/// The proxy may choose the randoms and the point, but not the length and the sentinel between
/// them. A point must be on its NIST curve, so half of its bytes are determined by the others, and
/// a forger controls too few bytes after the sentinel. X25519 accepts any 32 bytes, which are too
/// few to forge anything.
fn is_server_key_exchange(message: &[u8]) -> bool {
    let Some((randoms, parameters)) = message.split_at_checked(2 * RANDOM_LEN) else {
        return false;
    };
    let &[NAMED_CURVE, group_high, group_low, length, ref point @ ..] = parameters else {
        return false;
    };
    if !randoms.ends_with(DOWNGRADE_SENTINEL) || usize::from(length) != point.len() {
        return false;
    }
    match u16::from_be_bytes([group_high, group_low]) {
        23 => is_uncompressed_point(point, 32, &ECDH_P256),
        24 => is_uncompressed_point(point, 48, &ECDH_P384),
        25 => is_uncompressed_point(point, 66, &ECDH_P521),
        29 => point.len() == 32,
        _ => false,
    }
}

fn is_uncompressed_point(point: &[u8], coordinate: usize, curve: &'static Algorithm) -> bool {
    point.len() == 1 + 2 * coordinate
        && point[0] == UNCOMPRESSED
        && ParsedPublicKey::try_from(UnparsedPublicKey::new(curve, point)).is_ok()
}

#[cfg(test)]
mod tests;
