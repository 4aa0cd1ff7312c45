//! Issues standalone Merkle Tree Certificates. Each is entry 1 of a log with two entries.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{KeyPair, ML_DSA_44_SIGNING, PqdsaKeyPair};
use data_encoding::BASE64;
use x509_parser::asn1_rs::{FromDer, Oid, Sequence};

pub(super) const CA_ID: &str = "32473.1";
pub(super) const MIRROR_ID: &str = "32473.2.1";

const ML_DSA_44: &str = "2.16.840.1.101.3.4.3.17";

/// A version of draft-ietf-plants-merkle-tree-certs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// That of Chromium 156.
    Draft05,
    /// That with IANA's OIDs.
    Draft07,
}

pub(super) struct MerkleIssuer {
    format: Format,
    pub(super) ca: PqdsaKeyPair,
    pub(super) mirror: PqdsaKeyPair,
}

impl MerkleIssuer {
    pub(super) fn new(format: Format) -> Self {
        let generate = || PqdsaKeyPair::generate(&ML_DSA_44_SIGNING).unwrap();
        Self { format, ca: generate(), mirror: generate() }
    }

    /// Returns a certificate in DER.
    pub(super) fn issue(&self, spki: &[u8], names: &[String], lifetime: Duration) -> Vec<u8> {
        let (algorithm, signatures_width) = match self.format {
            Format::Draft05 => (sequence(&[&oid("1.3.6.1.4.1.44363.47.0")]), 2),
            Format::Draft07 => (sequence(&[&oid("1.3.6.1.5.5.7.6.67")]), 3),
        };
        let names: Vec<_> = names.iter().flat_map(|name| der(0x82, name.as_bytes())).collect();
        let extensions = extensions(&[
            ("2.5.29.15", &der(3, &[7, 0x80])),
            ("2.5.29.37", &sequence(&[&oid("1.3.6.1.5.5.7.3.1")])),
            ("2.5.29.17", &sequence(&[&names])),
        ]);
        // The issuer, the validity and an empty subject.
        let middle = [self.name(), validity(lifetime), sequence(&[])].concat();
        let key_info = Sequence::from_der(spki).unwrap().1.content;
        let key_algorithm = Sequence::from_der(&key_info).unwrap().1.content;
        let key = [sequence(&[&key_algorithm]), der(4, &hash(&[spki]))].concat();
        let entry = hash(&[&[0, 0, 0, 0, 1], &version(), &middle, &key, &extensions]);
        let sibling = hash(&[&[0; 5]]);
        let root = hash(&[&[1], &sibling, &entry]);

        let mut signatures = Vec::new();
        for (cosigner, key) in [(CA_ID, &self.ca), (MIRROR_ID, &self.mirror)] {
            let name = |id: &str| vector(1, format!("oid/1.3.6.1.4.1.{id}").as_bytes());
            let log = name(&format!("{CA_ID}.0.1"));
            let range = [0_u64, 2].map(u64::to_be_bytes).concat();
            let message = [&b"subtree/v1\n\0"[..], &name(cosigner), &[0; 8], &log, &range, &root];
            let mut signature = vec![0; ML_DSA_44_SIGNING.signature_len()];
            key.sign(&message.concat(), &mut signature).unwrap();
            signatures.extend([vector(1, &id(cosigner)), vector(2, &signature)].concat());
        }
        // The bit string's padding, no extensions, and the subtree [0, 2).
        let mut proof = [&[0; 14][..], &[2]].concat();
        proof.extend([vector(2, &sibling), vector(signatures_width, &signatures)].concat());
        let serial = der(2, &[1, 0, 0, 0, 0, 0, 1]);
        let body = sequence(&[&version(), &serial, &algorithm, &middle, spki, &extensions]);
        sequence(&[&body, &algorithm, &der(3, &proof)])
    }

    /// Returns the unsigned certificate that represents the CA to verifiers.
    pub(super) fn ca_certificate(&self) -> Vec<u8> {
        let unsigned = sequence(&[&oid("1.3.6.1.5.5.7.6.36")]);
        let algorithm = sequence(&[&oid(ML_DSA_44)]);
        let extensions = extensions(&[
            ("2.5.29.19", &sequence(&[&der(1, &[0xff])])),
            ("2.5.29.15", &der(3, &[2, 4])),
            ("1.3.6.1.5.5.7.1.38", &sequence(&[&algorithm, &der(2, &[0]), &der(2, &[0x7f; 8])])),
        ]);
        let middle = [self.name(), validity(Duration::from_hours(24)), self.name()].concat();
        let key = spki(&self.ca);
        let body = sequence(&[&version(), &der(2, &[1]), &unsigned, &middle, &key, &extensions]);
        sequence(&[&body, &unsigned, &der(3, &[0])])
    }

    fn name(&self) -> Vec<u8> {
        let attribute = match self.format {
            Format::Draft05 => [oid("1.3.6.1.4.1.44363.47.1"), der(12, CA_ID.as_bytes())],
            Format::Draft07 => [oid("1.3.6.1.5.5.7.25.3"), der(13, &id(CA_ID))],
        };
        sequence(&[&der(0x31, &sequence(&[&attribute.concat()]))])
    }
}

/// Returns a block of properties with a trust anchor ID, and the group `32473.9.{5-}`.
pub(super) fn properties(anchor: &str) -> String {
    let pattern = [id("32473.32473.9.9.5"), vec![0x80]].concat();
    let groups = vector(2, &vector(1, &pattern));
    let list = [&[0, 0][..], &vector(2, &id(anchor)), &[0, 1], &vector(2, &groups)].concat();
    pem("CERTIFICATE PROPERTIES", &vector(2, &list))
}

pub(super) fn pem(label: &str, content: &[u8]) -> String {
    let lines: String = content.chunks(48).map(|line| BASE64.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

pub(super) fn spki(key: &PqdsaKeyPair) -> Vec<u8> {
    let bits = der(3, &[&[0], key.public_key().as_ref()].concat());
    sequence(&[&sequence(&[&oid(ML_DSA_44)]), &bits])
}

/// Returns the binary form of a trust anchor ID.
pub(super) fn id(dotted: &str) -> Vec<u8> {
    let arcs: Vec<u64> = dotted.split('.').map(|arc| arc.parse().unwrap()).collect();
    Oid::from_relative(&arcs).unwrap().as_bytes().to_vec()
}

/// Encodes a TLS vector whose length has `width` bytes.
pub(super) fn vector(width: usize, content: &[u8]) -> Vec<u8> {
    [&content.len().to_be_bytes()[size_of::<usize>() - width..], content].concat()
}

pub(super) fn hash(parts: &[&[u8]]) -> Vec<u8> {
    digest(&SHA256, &parts.concat()).as_ref().to_vec()
}

pub(super) fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

fn version() -> Vec<u8> {
    der(0xa0, &der(2, &[2]))
}

fn validity(lifetime: Duration) -> Vec<u8> {
    let time = |offset: Duration| {
        let it = rcgen::date_time_ymd(1970, 1, 1) + since_epoch() + offset;
        let year = u8::try_from(it.year() % 100).unwrap();
        let fields = [year, it.month().into(), it.day(), it.hour(), it.minute(), it.second()];
        der(0x17, (fields.map(|field| format!("{field:02}")).concat() + "Z").as_bytes())
    };
    sequence(&[&time(Duration::ZERO), &time(lifetime)])
}

/// Encodes critical extensions.
fn extensions(all: &[(&str, &[u8])]) -> Vec<u8> {
    let encode =
        |(kind, value): &(&str, &[u8])| sequence(&[&oid(kind), &der(1, &[0xff]), &der(4, value)]);
    der(0xa3, &sequence(&[&all.iter().flat_map(encode).collect::<Vec<_>>()]))
}

fn oid(dotted: &str) -> Vec<u8> {
    der(6, dotted.parse::<Oid<'_>>().unwrap().as_bytes())
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    der(0x30, &parts.concat())
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    match content.len() {
        0..128 => [&[tag][..], &vector(1, content)].concat(),
        128..256 => [&[tag, 0x81][..], &vector(1, content)].concat(),
        _ => [&[tag, 0x82][..], &vector(2, content)].concat(),
    }
}
