//! Placeholder certificates, which only identify a key.

use rcgen::CertificateParams;

use crate::key::SubjectKey;
use crate::{Certificate, ClientKey, ClientKeyType, Error, Subject, Validity};

/// Creates a certificate for a key that can't sign, such as a decryption key. Some programs need
/// one because they look up keys by certificate. It proves nothing: it is signed with a throwaway
/// key.
///
/// # Errors
///
/// [`Error::NoKey`], [`Error::Encoding`].
pub fn placeholder(
    key: &SubjectKey,
    subject: &Subject,
    validity: Validity,
) -> Result<Certificate, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject.to_rcgen();
    params.not_before = validity.not_before();
    params.not_after = validity.not_after();
    let issuer = rcgen::Issuer::new(params.clone(), ClientKey::generate(ClientKeyType::P384)?);
    let certificate = params.signed_by(&key.0, &issuer).map_err(Error::Encoding)?;
    Ok(Certificate::new(certificate.der().to_vec(), Vec::new()))
}

#[cfg(test)]
mod tests {
    use time::OffsetDateTime;

    use super::*;
    use crate::Days;

    #[test]
    fn placeholder_contains_the_key_and_subject() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let key = SubjectKey::from_spki(&rcgen::PublicKeyData::subject_public_key_info(&key));
        let subject = Subject { common_name: Some("disk".parse().unwrap()), organization: None };
        let validity = Validity::starting(OffsetDateTime::now_utc(), Days::new(1).unwrap());
        let certificate = placeholder(key.as_ref().unwrap(), &subject, validity).unwrap();
        assert_eq!(certificate.public_key().unwrap(), key.unwrap());
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate.der()).unwrap();
        assert_eq!(parsed.subject().to_string(), "CN=disk");
    }
}
