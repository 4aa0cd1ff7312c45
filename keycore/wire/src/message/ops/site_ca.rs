//! The renewal of the certificates that the CA of `hsm setup` has issued to sites.

use serde::{Deserialize, Serialize};

use crate::message::description::{AuditDescription, Described, Target};

/// The user who owns that CA.
pub const SITE_CA_USER: &str = "ca";

/// The label of its key.
pub const SITE_CA_KEY: &str = "site-ca";

/// The attribute that has the latest renewal, in the CA's record of an original certificate.
pub const RENEWED_CERTIFICATE_ATTRIBUTE: u64 = 0xc853_0007;

/// The attribute that has the original's serial number, in the CA's record of a renewal.
pub const ORIGINAL_CERTIFICATE_ATTRIBUTE: u64 = 0xc853_0008;

/// Returns the latest renewal of a certificate of the CA [`SITE_CA_KEY`], and first renews that if
/// two thirds of its lifetime have passed. A renewal differs only in its serial number and dates.
///
/// Refused with `NotFound` unless the CA has a record of the certificate, and the caller owns its
/// key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RenewCertificate {
    /// The certificate in DER.
    #[serde(with = "serde_bytes")]
    pub certificate: Vec<u8>,
}

impl Described for RenewCertificate {
    type Reply = LatestCertificate;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let mut about = AuditDescription::new(Target::Nothing);
        about.details = about.details.text("certificate with SHA-256 ").sha256(&self.certificate);
        about
    }
}

/// The reply to [`RenewCertificate`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestCertificate {
    /// The certificate in DER.
    #[serde(with = "serde_bytes")]
    pub der: Vec<u8>,
}
