//! The certificate for a TLS-ALPN-01 challenge (RFC 8737, section 3). Both functions block.

use hsm_certs::{AlternativeName, RemoteKey};
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyTemplate, PublicKeyReply, Refusal, RefusalCode,
};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use crate::signing::{CertificateKeys, SignerAdapter};

/// Generates a session key, which is deleted when the proxy's session ends at the latest. Returns
/// `None` if the random number generator fails.
pub(crate) fn generate_key(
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

/// Creates the challenge certificate. `digest` is the SHA-256 of the key authorization.
pub(crate) fn issue(
    keys: &dyn CertificateKeys,
    key: &PublicKeyReply,
    name: &AlternativeName,
    digest: [u8; 32],
) -> Result<CertifiedKey, hsm_certs::Error> {
    let signer = SignerAdapter(keys);
    let now = OffsetDateTime::now_utc();
    let certificate = hsm_certs::tls_alpn_challenge_for(
        &RemoteKey::new(key.clone(), &signer)?,
        name,
        digest,
        now,
    )?;
    Ok(CertifiedKey::new(vec![certificate.der().to_vec().into()], keys.challenge_key(key)))
}
