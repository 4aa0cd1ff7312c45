//! Certificate revocation lists (RFC 5280, section 5).

use rcgen::{CertificateParams, CertificateRevocationListParams, KeyIdMethod, RevokedCertParams};
use time::OffsetDateTime;
use x509_parser::parse_x509_crl;

use crate::encode::{NoSignature, sign_with_issuer};
use crate::verify::verify;
use crate::x509::{key_identifier, parse};
use crate::{Days, Error, Issuer, Validity, to_pem};

impl Issuer<'_, '_> {
    /// Signs a version 2 revocation list that is valid for `days` from `now`, and returns PEM.
    /// `revoked` has the serial number and the time of each revocation. `number` must be higher
    /// than in earlier lists.
    ///
    /// # Errors
    ///
    /// [`Error::NotACa`] if the CA may not sign revocation lists, [`Error::Engine`].
    pub fn revocation_list(
        &self,
        revoked: &[(Vec<u8>, OffsetDateTime)],
        number: u64,
        now: OffsetDateTime,
        days: Days,
    ) -> Result<String, Error> {
        let ca = parse(self.certificate().der())?;
        if ca.key_usage().ok().flatten().is_some_and(|usage| !usage.value.crl_sign()) {
            return Err(Error::NotACa { reason: "its key usage lacks cRLSign" });
        }
        let entries = revoked.iter().map(|(serial, time)| RevokedCertParams {
            serial_number: serial.clone().into(),
            revocation_time: *time,
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: now,
            next_update: Validity::starting(now, days).not_after(),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: entries.collect(),
            key_identifier_method: key_identifier(&ca)
                .map_or(KeyIdMethod::Sha256, |id| KeyIdMethod::PreSpecified(id.to_vec())),
        };
        let issuer = rcgen::Issuer::new(CertificateParams::default(), NoSignature(self.key));
        let draft = params.signed_by(&issuer).map_err(Error::Encoding)?;
        let (_, draft) = parse_x509_crl(draft.der()).map_err(|_| Error::SelfCheck)?;
        let tbs = draft.tbs_cert_list.as_ref();
        let der = self.key.encode(|key| sign_with_issuer(tbs, ca.subject().as_raw(), key))?;
        let (_, list) = parse_x509_crl(&der).map_err(|_| Error::SelfCheck)?;
        verify(
            ca.public_key(),
            &list.signature_algorithm,
            list.tbs_cert_list.as_ref(),
            &list.signature_value.data,
            || Error::SelfCheck,
        )?;
        Ok(to_pem("X509 CRL", &der))
    }
}
