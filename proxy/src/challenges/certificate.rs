//! The certificate that answers a challenge by TLS-ALPN-01 (RFC 8737, section 3). Both
//! functions block.

use hsm_certs::{DnsName, RemoteKey};
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyTemplate, PublicKeyReply, Refusal, RefusalCode,
};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use crate::signing::{CertificateKeys, Signs};

/// Makes a key that ends with the proxy's session at the latest. `None` without random bytes.
pub(crate) fn make_key(
    keys: &dyn CertificateKeys,
) -> Option<Result<PublicKeyReply, keycore_client::Error>> {
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).ok()?;
    let label = format!("hsm-proxy-acme-challenge-{}", data_encoding::HEXLOWER.encode(&random));
    let mut template = KeyTemplate::new(label.parse().ok()?, Attributes::SIGN);
    template.attributes = template.attributes.set(Attribute::Token, false);
    // `make` returns an existing key if the label is taken.
    Some(keys.make(KeyAlgorithm::P256, template).and_then(|key| {
        if key.info.is_confined() {
            return Ok(key);
        }
        let detail = format!("the challenge key {label} was imported or is extractable");
        Err(keycore_client::Error::Refused(Refusal::new(RefusalCode::KeyNotSuitable, detail)))
    }))
}

/// `digest` is the SHA-256 of the key authorization.
pub(crate) fn make(
    keys: &dyn CertificateKeys,
    key: &PublicKeyReply,
    name: &DnsName,
    digest: [u8; 32],
) -> Result<CertifiedKey, hsm_certs::Error> {
    let (signs, now) = (Signs(keys), OffsetDateTime::now_utc());
    let made =
        hsm_certs::tls_alpn_challenge(&RemoteKey::new(key.clone(), &signs)?, name, digest, now)?;
    Ok(CertifiedKey::new(vec![made.der().to_vec().into()], keys.challenge_key(key)))
}
