//! Finds or generates the keys of certificates in the engines.

use hsm_certs::{Days, RemoteKey, Validity};
use keycore_wire::{
    Attributes, FindKey, GenerateKey, KeyAlgorithm, KeyInfo, KeyLabel, KeySelector, KeyTemplate,
    RefusalCode,
};
use time::OffsetDateTime;

use super::pem::sha256;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::setup::context::Context;
use crate::setup::steps::session::Session;

/// Finds the user's key with this name, or generates one: P-384, or P-256 if a device lacks that.
pub(crate) fn ensure_key<'a>(
    session: &'a Session,
    name: &str,
    usage: Attributes,
    context: &Context,
) -> Result<RemoteKey<'a>, CliError> {
    match ensure_key_of(hsm_certs::DEFAULT_KEY_ALGORITHM, session, name, usage, context) {
        Err(CliError::Engine(refusal)) if hsm_certs::is_key_type_refused(&refusal) => {
            let algorithm = hsm_certs::FALLBACK_KEY_ALGORITHM;
            let key = ensure_key_of(algorithm, session, name, usage, context)?;
            context.warn(format_args!(
                "key {} is P-256, which is no longer recommended, because P-384 failed: {refusal}",
                key.info().label
            ));
            Ok(key)
        }
        outcome => outcome,
    }
}

/// Like [`ensure_key`], with another algorithm for a new key.
pub(crate) fn ensure_key_of<'a>(
    algorithm: KeyAlgorithm,
    session: &'a Session,
    name: &str,
    usage: Attributes,
    context: &Context,
) -> Result<RemoteKey<'a>, CliError> {
    let label = label(name);
    if find(session, KeySelector::Label(label.clone()))?.is_some() {
        context.kept(format_args!("key {label}"));
    } else {
        let outcome = session.borrow_mut().call(&GenerateKey {
            idempotency_key: idempotency_key()?,
            algorithm,
            template: KeyTemplate::new(label.clone(), usage),
        });
        context.record_creation(RefusalCode::AlreadyExists, outcome, format!("key {label}"))?;
    }
    Ok(RemoteKey::load(session, KeySelector::Label(label))?)
}

pub(crate) fn find(session: &Session, key: KeySelector) -> Result<Option<KeyInfo>, CliError> {
    match session.borrow_mut().call(&FindKey { key }).map_err(CliError::from) {
        Err(failure) if failure.is_refusal(RefusalCode::NotFound) => Ok(None),
        existing => existing.map(Some),
    }
}

pub(crate) fn valid_for(days: u32) -> Result<Validity, hsm_certs::Error> {
    Ok(Validity::starting(OffsetDateTime::now_utc(), Days::new(days)?))
}

/// Converts a DNS name to a label. A name over 64 characters is truncated and gets a hash suffix.
pub(crate) fn label(name: &str) -> KeyLabel {
    name.parse()
        .or_else(|_| format!("{name:.55}-{}", short_hash(name.as_bytes())).parse())
        .expect("DNS names are printable ASCII")
}

pub(crate) fn short_hash(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&sha256(bytes)[..4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_get_distinct_labels() {
        assert_eq!(label("www.example.org").as_str(), "www.example.org");
        let long = "a.".repeat(100);
        assert_ne!(label(&format!("{long}org")), label(&format!("{long}net")));
    }
}
