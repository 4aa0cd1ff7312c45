//! Trust anchor IDs (draft-ietf-tls-trust-anchor-ids), by which a client names the CAs that it
//! trusts. An ID is a relative OID, and is compared in its binary form.

use std::sync::Arc;

use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::prelude::{X509Certificate, X509Name};

use crate::signing::engine_keys::algorithm::ml_dsa;
use crate::tls_codec::{take, vector};

/// Maximum length of an ID in bytes, as in the draft.
const MAX_ID_LEN: usize = 32;

/// Maximum number of a chain's group patterns, and of a client's IDs. Each pair is compared in a
/// handshake. Chains have a few patterns, and Chromium sends about 40 IDs.
const MAX_GROUPS: usize = 64;
const MAX_REQUESTED: usize = 1024;

/// A pattern's upper bound that admits any value.
const UNBOUNDED: u8 = 0x80;

/// The arcs below a Merkle Tree CA's ID that are its landmark groups: `2.{0-}.{0-}`.
const LANDMARK_GROUPS: [u8; 6] = [2, 2, 0, UNBOUNDED, 0, UNBOUNDED];

/// `id-alg-mtcProof`: 1.3.6.1.5.5.7.6.67, and 1.3.6.1.4.1.44363.47.0 and .5 in drafts.
const MTC_PROOF: [&[u8]; 3] = [
    &[0x2b, 6, 1, 5, 5, 7, 6, 67],
    &[0x2b, 6, 1, 4, 1, 0x82, 0xda, 0x4b, 47, 0],
    &[0x2b, 6, 1, 4, 1, 0x82, 0xda, 0x4b, 47, 5],
];

/// `id-rdna-trustAnchorID`: 1.3.6.1.5.5.7.25.3, and 1.3.6.1.4.1.44363.47.1 and .3 in drafts.
const ID_ATTRIBUTE: [&[u8]; 3] = [
    &[0x2b, 6, 1, 5, 5, 7, 25, 3],
    &[0x2b, 6, 1, 4, 1, 0x82, 0xda, 0x4b, 47, 1],
    &[0x2b, 6, 1, 4, 1, 0x82, 0xda, 0x4b, 47, 3],
];

/// The clients that may get a chain, if its site has another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Audience {
    Everyone,
    /// Those that name its trust anchor, or one of its groups.
    Trusting(Arc<TrustAnchor>),
    Nobody(AnchorError),
}

/// The ID of a chain's trust anchor, and the patterns of the groups that contain it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TrustAnchor {
    id: Option<Vec<u8>>,
    groups: Vec<Vec<u8>>,
}

/// Why no client can ask for a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AnchorError {
    #[error("its CERTIFICATE PROPERTIES are damaged")]
    Damaged,
    #[error("its CERTIFICATE PROPERTIES have more than {MAX_GROUPS} trust anchor groups")]
    TooManyGroups,
    #[error("neither its CERTIFICATE PROPERTIES nor its issuer's name have a trust anchor ID")]
    NoId,
}

/// The IDs in a ClientHello's `trust_anchors` extension.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestedAnchors<'a>(Vec<&'a [u8]>);

impl Audience {
    /// Classifies a chain with its `CertificatePropertyList`, if it has one.
    ///
    /// Few clients can verify a Merkle Tree Certificate, or trust an ML-DSA root. Any other chain
    /// is served as it would be without properties.
    pub(crate) fn new(
        leaf: &X509Certificate<'_>,
        issuers: &[X509Certificate<'_>],
        properties: Option<&[u8]>,
    ) -> Self {
        let merkle = [leaf].into_iter().chain(issuers).find(|it| has_merkle_proof(it));
        if merkle.is_none() && ml_dsa(&leaf.public_key().algorithm.algorithm).is_none() {
            return Self::Everyone;
        }
        let mut anchor = match properties.map(TrustAnchor::parse) {
            Some(Ok(anchor)) => anchor,
            Some(Err(error)) => return Self::Nobody(error),
            None => TrustAnchor::default(),
        };
        // Another ID is a landmark's. Trust in the CA alone is then not enough.
        if let Some(ca) = merkle.and_then(|it| id_in_name(it.issuer()))
            && anchor.id.as_ref().is_none_or(|id| *id == ca)
        {
            anchor.groups.push(landmark_groups(&ca));
            anchor.id = Some(ca);
        }
        if anchor != TrustAnchor::default() {
            Self::Trusting(Arc::new(anchor))
        } else if merkle.is_some() {
            Self::Nobody(AnchorError::NoId)
        } else {
            Self::Everyone
        }
    }

    /// Returns the trust anchor of a chain that is served only on request.
    pub(crate) fn anchor(&self) -> Result<&TrustAnchor, AnchorError> {
        match self {
            Self::Trusting(anchor) => Ok(anchor),
            Self::Nobody(error) => Err(*error),
            Self::Everyone => Err(AnchorError::NoId),
        }
    }
}

impl TrustAnchor {
    /// Parses a `CertificatePropertyList`. Unknown properties are ignored.
    fn parse(properties: &[u8]) -> Result<Self, AnchorError> {
        const TRUST_ANCHOR_ID: &[u8] = &[0, 0];
        const TRUST_ANCHOR_GROUPS: &[u8] = &[0, 1];

        let mut anchor = Self::default();
        let mut list = whole_vector(properties).ok_or(AnchorError::Damaged)?;
        let mut previous = None;
        while !list.is_empty() {
            let kind = take(&mut list, 2).ok_or(AnchorError::Damaged)?;
            let data = vector::<2>(&mut list).ok_or(AnchorError::Damaged)?;
            if previous.replace(kind) >= Some(kind) {
                return Err(AnchorError::Damaged);
            }
            match kind {
                TRUST_ANCHOR_ID if is_id(data) => anchor.id = Some(data.to_vec()),
                TRUST_ANCHOR_ID => return Err(AnchorError::Damaged),
                TRUST_ANCHOR_GROUPS => anchor.groups = parse_groups(data)?,
                _ => {}
            }
        }
        Ok(anchor)
    }

    pub(crate) fn is_requested(&self, RequestedAnchors(ids): &RequestedAnchors<'_>) -> bool {
        ids.iter().any(|&id| {
            self.id.as_deref() == Some(id) || self.groups.iter().any(|group| contains(group, id))
        })
    }

    /// Returns the ID in dotted form.
    pub(crate) fn name(&self) -> Option<String> {
        self.id.as_deref().map(dotted)
    }
}

impl<'a> RequestedAnchors<'a> {
    /// Parses the extension's content. Returns `None` if it is empty, damaged or too long.
    pub(crate) fn parse(extension: &'a [u8]) -> Option<Self> {
        let mut list = whole_vector(extension)?;
        let mut ids = Vec::new();
        while !list.is_empty() {
            let id = vector::<1>(&mut list)?;
            if id.is_empty() || ids.len() == MAX_REQUESTED {
                return None;
            }
            ids.push(id);
        }
        (!ids.is_empty()).then_some(Self(ids))
    }
}

/// Whether this is a Merkle Tree Certificate. Only clients verify the proof.
pub(crate) fn has_merkle_proof(certificate: &X509Certificate<'_>) -> bool {
    MTC_PROOF.contains(&certificate.signature_algorithm.algorithm.as_bytes())
}

/// Returns the dotted ID of a CA whose name consists of its trust anchor ID.
pub(crate) fn dotted_id(name: &X509Name<'_>) -> Option<String> {
    id_in_name(name).map(|id| dotted(&id))
}

fn id_in_name(name: &X509Name<'_>) -> Option<Vec<u8>> {
    let attribute =
        name.iter_attributes().find(|it| ID_ATTRIBUTE.contains(&it.attr_type().as_bytes()))?;
    let value = attribute.attr_value();
    let id = if value.tag() == Tag::RelativeOid {
        value.data.to_vec()
    } else {
        // Early drafts have the dotted form.
        let arcs: Result<Vec<u64>, _> =
            attribute.as_str().ok()?.split('.').map(str::parse).collect();
        Oid::from_relative(&arcs.ok()?).ok()?.as_bytes().to_vec()
    };
    is_id(&id).then_some(id)
}

fn dotted(id: &[u8]) -> String {
    Oid::new_relative(id.into()).to_id_string()
}

/// Returns the pattern of the groups that contain all standalone certificates of a CA.
fn landmark_groups(mut ca: &[u8]) -> Vec<u8> {
    let mut pattern = Vec::new();
    while let Some(arc) = take_arc(&mut ca) {
        pattern.extend([arc, arc].concat());
    }
    pattern.extend(LANDMARK_GROUPS);
    pattern
}

fn parse_groups(data: &[u8]) -> Result<Vec<Vec<u8>>, AnchorError> {
    let mut list = whole_vector(data).ok_or(AnchorError::Damaged)?;
    let mut groups = Vec::new();
    while !list.is_empty() {
        if groups.len() == MAX_GROUPS {
            return Err(AnchorError::TooManyGroups);
        }
        groups.push(vector::<1>(&mut list).ok_or(AnchorError::Damaged)?.to_vec());
    }
    Ok(groups)
}

/// Whether each arc of `id` is within the pattern's bounds for it. Arcs may exceed 64 bits, so they
/// are compared by length and then by their bytes.
fn contains(mut pattern: &[u8], mut id: &[u8]) -> bool {
    while !id.is_empty() {
        let (Some(arc), Some(min)) = (take_arc(&mut id), take_arc(&mut pattern)) else {
            return false;
        };
        if (arc.len(), arc) < (min.len(), min) {
            return false;
        }
        if let [UNBOUNDED, rest @ ..] = pattern {
            pattern = rest;
            continue;
        }
        match take_arc(&mut pattern) {
            Some(max) if (arc.len(), arc) <= (max.len(), max) => {}
            _ => return false,
        }
    }
    pattern.is_empty()
}

fn is_id(mut id: &[u8]) -> bool {
    if id.is_empty() || id.len() > MAX_ID_LEN {
        return false;
    }
    while take_arc(&mut id).is_some() {}
    id.is_empty()
}

/// Reads a number in base 128, unless it is truncated or has leading zeros.
fn take_arc<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    if bytes.first() == Some(&0x80) {
        return None;
    }
    let last = bytes.iter().position(|byte| byte & 0x80 == 0)?;
    take(bytes, last + 1)
}

/// Returns the content of a vector with a 16-bit length, if nothing follows it.
fn whole_vector(mut bytes: &[u8]) -> Option<&[u8]> {
    let content = vector::<2>(&mut bytes)?;
    bytes.is_empty().then_some(content)
}

#[cfg(test)]
mod tests;
