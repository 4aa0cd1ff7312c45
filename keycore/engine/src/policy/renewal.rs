//! The only content that the sites' CA signs for another user: a copy of one of its certificates,
//! with another serial number and other dates.

use core::time::Duration;

use keycore_wire::der::{BIT_STRING, CONTEXT_0, INTEGER, NotDer, Reader, SEQUENCE, element};
use keycore_wire::{Attribute, KeyInfo, RefusalCode, SignatureScheme, UserId};
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::time::ASN1Time;

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::store::records::PublicKeyPart;

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

const HOUR: i64 = 3600;

/// The least lifetime of a renewal, in seconds. A shorter one could be due when it is issued.
const MIN_LIFETIME: i64 = 24 * HOUR;

/// A TLS server certificate whose signature by a CA is verified. Times are in Unix seconds.
pub(crate) struct SiteCertificate {
    pub(crate) der: Vec<u8>,
    /// Big-endian, without leading zeros.
    pub(crate) serial: Vec<u8>,
    pub(crate) spki: Vec<u8>,
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
}

/// The unsigned successor of a [`SiteCertificate`]. Only this module can construct it, and it is
/// required to act as the CA's owner.
pub(crate) struct Renewal {
    ca_owner: UserId,
    scheme: SignatureScheme,
    /// The `AlgorithmIdentifier` of the signature.
    algorithm: Vec<u8>,
    content: Vec<u8>,
}

impl SiteCertificate {
    /// Returns `None` unless the key `ca` has signed `der` for a TLS server. It may have expired.
    pub(crate) fn verify(der: &[u8], ca: &PublicKeyPart) -> Option<Self> {
        let ([], parsed) = x509_parser::parse_x509_certificate(der).ok()? else { return None };
        let not_before = parsed.validity().not_before.timestamp();
        let anchor = TrustAnchor {
            subject: Reader::new(parsed.issuer().as_raw()).take(SEQUENCE).ok()?.into(),
            subject_public_key_info: Reader::new(&ca.spki).take(SEQUENCE).ok()?.into(),
            name_constraints: None,
        };
        let time = UnixTime::since_unix_epoch(Duration::from_secs(not_before.try_into().ok()?));
        let leaf = CertificateDer::from(der);
        let algorithms = webpki::ALL_VERIFICATION_ALGS;
        let usage = KeyUsage::server_auth();
        EndEntityCert::try_from(&leaf)
            .ok()?
            .verify_for_usage(algorithms, &[anchor], &[], time, usage, None, None)
            .ok()?;
        Some(Self {
            der: der.to_vec(),
            serial: parsed.serial.to_bytes_be(),
            spki: parsed.public_key().raw.to_vec(),
            not_before,
            not_after: parsed.validity().not_after.timestamp(),
        })
    }

    /// A renewal that is not valid yet was made while the clock was ahead, and is due too.
    pub(crate) fn is_due(&self, now: i64) -> bool {
        now < self.not_before || now >= self.not_after - (self.not_after - self.not_before) / 3
    }
}

impl Renewal {
    /// Renews `old`, which the key `ca` has signed, and whose key is `site_key`. The result is the
    /// same throughout an hour, because a request is served again when a device has signed.
    pub(crate) fn new(
        old: &SiteCertificate,
        site_key: &KeyInfo,
        ca: &KeyInfo,
        ca_expiry: i64,
        now: i64,
    ) -> Result<Self, Denial> {
        // The certificate is then useless to an intruder who has lost access to the engines.
        if !site_key.is_confined() || !site_key.attributes.has(Attribute::TlsServer) {
            return Err(not_renewed(format!(
                "{} is not an enabled tls-server key that an engine or a device generated",
                site_key.label
            )));
        }
        if ca.quorum_usage > 1 {
            return Err(not_renewed("the CA's key needs approvals"));
        }
        let not_before = now - now % HOUR - HOUR;
        let lifetime = (old.not_after - old.not_before).max(MIN_LIFETIME);
        let not_after = (not_before + lifetime).min(ca_expiry);
        if not_after <= now || (not_after <= old.not_after && old.not_before <= now) {
            return Err(not_renewed("the CA's own certificate expires; see docs/private-ca.md"));
        }
        let mut serial = sha256(&[&old.der[..], &not_before.to_be_bytes()].concat());
        // Positive, and exactly 20 bytes long (RFC 5280, section 4.1.2.2).
        serial[0] = serial[0] & 0x3f | 0x40;
        let scheme = match ca.algorithm.schemes() {
            [only] => *only,
            _ => SignatureScheme::RsaPkcs1Sha256,
        };
        let copy = || {
            let certificate = Reader::new(&old.der).take(SEQUENCE)?;
            let content = Reader::new(certificate).take(SEQUENCE)?;
            let mut fields = Reader::new(content);
            let (version, _) = fields.take_with_encoding(CONTEXT_0)?;
            let (old_serial, _) = fields.take_with_encoding(INTEGER)?;
            let (algorithm, _) = fields.take_with_encoding(SEQUENCE)?;
            let (issuer, _) = fields.take_with_encoding(SEQUENCE)?;
            let (old_validity, _) = fields.take_with_encoding(SEQUENCE)?;
            let read = [version, old_serial, algorithm, issuer, old_validity].map(<[u8]>::len);
            let rest = &content[read.iter().sum()..];
            let serial = element(INTEGER, &[&serial[..20]]);
            let validity = element(SEQUENCE, &[&time(not_before)?, &time(not_after)?]);
            let content =
                element(SEQUENCE, &[version, &serial, algorithm, issuer, &validity, rest]);
            Ok(Self { ca_owner: ca.owner, scheme, algorithm: algorithm.to_vec(), content })
        };
        copy().map_err(|NotDer| Denial::malformed("the certificate is not in DER"))
    }

    pub(super) fn ca_owner(&self) -> UserId {
        self.ca_owner
    }

    pub(crate) fn scheme(&self) -> SignatureScheme {
        self.scheme
    }

    /// Returns the `TBSCertificate`.
    pub(crate) fn content(&self) -> &[u8] {
        &self.content
    }

    /// Returns the certificate with this signature, in DER.
    pub(crate) fn with_signature(&self, signature: &[u8]) -> Vec<u8> {
        let signature = element(BIT_STRING, &[&[0], signature]);
        element(SEQUENCE, &[&self.content, &self.algorithm, &signature])
    }
}

pub(crate) fn not_renewed(reason: impl Into<String>) -> Denial {
    Denial::new(RefusalCode::KeyNotSuitable, reason.into())
}

/// Encodes a time as RFC 5280, section 4.1.2.5 requires.
fn time(seconds: i64) -> Result<Vec<u8>, NotDer> {
    let time = ASN1Time::from_timestamp(seconds).map_err(|_| NotDer)?.to_datetime();
    let (hour, minute, second) = time.to_hms();
    let month = u8::from(time.month());
    let text =
        format!("{:04}{month:02}{:02}{hour:02}{minute:02}{second:02}Z", time.year(), time.day());
    if time.year() < 2050 {
        Ok(element(UTC_TIME, &[&text.as_bytes()[2..]]))
    } else {
        Ok(element(GENERALIZED_TIME, &[text.as_bytes()]))
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::{Attributes, KeyAlgorithm, KeyId, UnixMillis};

    use super::*;

    const DAY: i64 = 24 * HOUR;

    /// The first day of 2049. Times from 2050 on have another encoding.
    const START: i64 = 2_493_072_000;

    fn key(quorum_usage: u8) -> KeyInfo {
        let confined = Attributes::of(&[Attribute::Local, Attribute::NeverExtractable]);
        KeyInfo {
            id: KeyId([1; 16]),
            owner: UserId([2; 16]),
            label: "key".parse().unwrap(),
            algorithm: KeyAlgorithm::P256,
            attributes: Attributes::TLS_SERVER.with(confined),
            spki_sha256: None,
            check_value: [0; 3],
            quorum_management: 0,
            quorum_usage,
            wrap_template: None,
            unwrap_template: None,
            predecessor: None,
            retired_until: None,
            created_at: UnixMillis(0),
        }
    }

    fn certificate() -> SiteCertificate {
        let issued = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        SiteCertificate {
            der: issued.cert.der().to_vec(),
            serial: Vec::new(),
            spki: Vec::new(),
            not_before: START,
            not_after: START + 300 * DAY,
        }
    }

    #[test]
    fn a_renewal_is_valid_now_whether_the_old_certificate_is_past_or_future() {
        let old = certificate();
        assert!(!old.is_due(START) && !old.is_due(START + 199 * DAY));
        for now in [-1000, 200, 1000].map(|days| START + days * DAY) {
            assert!(old.is_due(now));
            let der =
                Renewal::new(&old, &key(0), &key(0), i64::MAX, now).unwrap().with_signature(&[]);
            let (_, new) = x509_parser::parse_x509_certificate(&der).unwrap();
            assert_eq!(new.validity().not_before.timestamp(), now - HOUR);
            assert_eq!(new.validity().not_after.timestamp(), now - HOUR + 300 * DAY);
        }
    }

    #[test]
    fn a_ca_under_a_quorum_renews_nothing() {
        let renewal = Renewal::new(&certificate(), &key(0), &key(2), i64::MAX, START + 200 * DAY);
        assert!(renewal.is_err_and(|denial| denial.refusal.detail.contains("approvals")));
    }
}
