//! Decides whether an order stores its certificate, or fails so that it is retried.
//!
//! This does not decide what clients get: [`Judge`] does that when the stored chain is loaded.

use std::sync::Arc;

use time::OffsetDateTime;

use super::error::AcmeError;
use super::renewal;
use crate::certs::chain::Chain;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::{KeyState, KnownKeys};
use crate::certs::history::History;
use crate::certs::replacement::{Decision, Judge};
use crate::certs::served::Candidate;
use crate::signing::CertificateKeys;

/// Fails if the `issued` chain must not be stored in place of the `current` one. Blocks.
pub(super) fn check_replacement(
    issued: &Chain,
    current: &Chain,
    history: &History,
    engines: &dyn CertificateKeys,
) -> Result<(), AcmeError> {
    // The CA's clock may be ahead.
    let now = OffsetDateTime::now_utc().max(issued.validity().not_before);
    // In the current certificate's last hour, `Judge` serves even a chain without a valid path,
    // because the trust store may be outdated. Retries may be six hours apart, so that chain
    // must have been stored well before.
    if now + renewal::lifetime(current) / 6 >= current.first_expiry() {
        return Ok(());
    }
    let keys = &KnownKeys::default();
    // The new key has just signed the order's request.
    keys.set(issued.spki_sha256(), KeyState::Signs { until: None });
    let mut failure = None;
    let look_up = |certificate: &LoadedCertificate| {
        if certificate.key != issued.spki_sha256() {
            match engines.has_confined_key(certificate.key) {
                Ok(true) => {}
                Ok(false) => keys.set(certificate.key, KeyState::Unusable("it is gone".into())),
                Err(error) => failure = Some(error),
            }
        }
        Ok(())
    };
    let [mut new, old] = [issued, current]
        .map(|chain| Candidate::from_lookup(Arc::new(LoadedCertificate::without_key(chain))));
    let decision = Judge { history, keys, file: None, now }.decide(&mut new, &old, look_up);
    match (failure, decision) {
        (Some(error), _) => Err(error.into()),
        (None, Decision::Keep { reason, .. }) => Err(AcmeError::Untrusted(reason)),
        (None, Decision::Replace | Decision::AwaitKey(_)) => Ok(()),
    }
}
