//! Splits a ClientHello into its fields (RFC 8446, section 4.1.2). rustls hides most of them.

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;

use rustls::NamedGroup;

use crate::certs::trust_anchor::RequestedAnchors;
use crate::tls_codec::{take, vector};

/// The fields of a ClientHello, each without its length.
pub(super) struct Fields<'a> {
    pub(super) legacy_version: &'a [u8],
    pub(super) cipher_suites: &'a [u8],
    pub(super) extensions: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(super) fn parse(mut message: &'a [u8]) -> Option<Self> {
        const CLIENT_HELLO: u8 = 1;

        if take(&mut message, 1)? != [CLIENT_HELLO] {
            return None;
        }
        let mut hello = vector::<3>(&mut message)?;
        let legacy_version = take(&mut hello, 2)?;
        let _random = take(&mut hello, 32)?;
        let _session_id = vector::<1>(&mut hello)?;
        let cipher_suites = vector::<2>(&mut hello)?;
        let _compression = vector::<1>(&mut hello)?;
        let extensions = vector::<2>(&mut hello)?;
        Some(Self { legacy_version, cipher_suites, extensions })
    }

    /// Returns the content of an extension; `None` if it is absent, or an earlier one is damaged.
    pub(super) fn extension(&self, wanted: u16) -> Option<&'a [u8]> {
        let mut extensions = self.extensions;
        loop {
            let kind = take(&mut extensions, 2)?;
            let content = vector::<2>(&mut extensions)?;
            if kind == wanted.to_be_bytes() {
                return Some(content);
            }
        }
    }

    pub(super) fn offers_tls13(&self) -> bool {
        const SUPPORTED_VERSIONS: u16 = 43;
        const TLS13: [u8; 2] = [3, 4];

        let versions = self.extension(SUPPORTED_VERSIONS).and_then(|mut it| vector::<1>(&mut it));
        versions.unwrap_or_default().as_chunks::<2>().0.contains(&TLS13)
    }

    pub(super) fn has_key_share(&self, group: NamedGroup) -> bool {
        const KEY_SHARE: u16 = 51;

        let shares = self.extension(KEY_SHARE).and_then(|mut it| vector::<2>(&mut it));
        let mut shares = shares.unwrap_or_default();
        while let Some(id) = take(&mut shares, 2)
            && vector::<2>(&mut shares).is_some()
        {
            if id == group.to_array() {
                return true;
            }
        }
        false
    }

    /// Returns the trust anchors that a client of TLS 1.3 names.
    pub(super) fn requested_anchors(&self) -> Option<RequestedAnchors<'a>> {
        const TRUST_ANCHORS: u16 = 51764;

        let requested = RequestedAnchors::parse(self.extension(TRUST_ANCHORS)?)?;
        self.offers_tls13().then_some(requested)
    }
}

/// Joins the contents of the leading handshake records.
pub(super) fn defragment(mut records: &[u8]) -> Vec<u8> {
    let mut message = Vec::with_capacity(records.len());
    while let Some(fragment) = record(&mut records) {
        message.extend_from_slice(fragment);
    }
    message
}

/// Returns the next record's content, if it belongs to a handshake.
fn record<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    const HANDSHAKE: u8 = 22;
    let (head, rest) = bytes.split_at_checked(3)?;
    *bytes = rest;
    (head[0] == HANDSHAKE).then(|| vector::<2>(bytes))?
}
