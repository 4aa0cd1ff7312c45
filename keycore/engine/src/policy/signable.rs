//! Messages that a key may sign. Only this module can construct a [`Signable`], after checking the
//! message.

use keycore_wire::{Attribute, Attributes, RefusalCode, SignMechanism, SignatureScheme};

use crate::crypto::certification_request;
use crate::crypto::tls_message::{Side, TlsMessage};
use crate::denial::Denial;
use crate::policy::attributes;
use crate::policy::key_cache::LoadedKey;

/// Key pairs with one of these usages may sign their own certification request, as the exception in
/// SP 800-57 part 1, section 8.1.5.1.1.2 allows.
const PROVES_POSSESSION: Attributes =
    Attributes::of(&[Attribute::Decrypt, Attribute::Unwrap, Attribute::Derive]);

/// A message that the key may sign with this scheme, by its usage and its algorithm.
pub(crate) struct Signable<'a> {
    message: &'a [u8],
    scheme: SignatureScheme,
}

impl<'a> Signable<'a> {
    /// Checks a TLS handshake message. A `tls-server` key may sign only a server's message, and a
    /// `tls-client` key only a client's.
    pub(crate) fn handshake(
        key: &LoadedKey,
        scheme: SignatureScheme,
        message: &'a [u8],
    ) -> Result<Self, Denial> {
        let side = if key.info.attributes.has(Attribute::TlsClient) {
            Side::Client
        } else {
            attributes::require(&key.info, Attribute::TlsServer)?;
            Side::Server
        };
        let handshake = TlsMessage::parse(side, message, scheme).map_err(|error| {
            Denial::new(RefusalCode::NotATlsHandshake, format!("refused: {error}"))
        })?;
        match handshake {
            TlsMessage::Tls13CertificateVerify => Self::with_exact_scheme(key, scheme, message),
            TlsMessage::Tls12ServerKeyExchange => Self::with_any_curve(key, scheme, message),
        }
    }

    /// Checks any other message. A key with the attribute `sign` may sign anything; other key
    /// pairs only their own certification request.
    pub(crate) fn message(
        key: &LoadedKey,
        scheme: SignatureScheme,
        message: &'a [u8],
    ) -> Result<Self, Denial> {
        if key.info.attributes.has_any(Attributes::TLS_BOUND) {
            certification_request::check(message, &key.spki).map_err(|_| {
                Denial::new(
                    RefusalCode::NotATlsHandshake,
                    "a tls-server or tls-client key signs only the handshakes of its own side \
                     and the certification request for its own public key",
                )
            })?;
            return Self::with_any_curve(key, scheme, message);
        }
        if !key.info.attributes.has(Attribute::Sign)
            && key.info.attributes.has_any(PROVES_POSSESSION)
            && certification_request::check(message, &key.spki).is_ok()
        {
            return Self::with_any_curve(key, scheme, message);
        }
        attributes::require(&key.info, Attribute::Sign)?;
        Self::with_exact_scheme(key, scheme, message)
    }

    /// Checks only that an ECDSA scheme is used with an EC key, and ignores the scheme's curve. TLS
    /// 1.2 does not bind the curve to the hash (RFC 8446, section 4.2.3), nor do certification
    /// requests: OpenSSL signs both with SHA-256 using P-384 keys. Other schemes must match the
    /// key.
    fn with_any_curve(
        key: &LoadedKey,
        scheme: SignatureScheme,
        message: &'a [u8],
    ) -> Result<Self, Denial> {
        if key.info.algorithm.is_ec() && matches!(scheme.mechanism(), SignMechanism::Ecdsa(..)) {
            Ok(Self { message, scheme })
        } else {
            Self::with_exact_scheme(key, scheme, message)
        }
    }

    fn with_exact_scheme(
        key: &LoadedKey,
        scheme: SignatureScheme,
        message: &'a [u8],
    ) -> Result<Self, Denial> {
        if key.info.algorithm.schemes().contains(&scheme) {
            Ok(Self { message, scheme })
        } else {
            Err(not_suitable("the key's algorithm does not have this signature scheme"))
        }
    }

    pub(crate) fn content(&self) -> &'a [u8] {
        self.message
    }

    pub(crate) fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

fn not_suitable(detail: &str) -> Denial {
    Denial::new(RefusalCode::KeyNotSuitable, detail)
}
