//! A signing key wrapper that enforces the signing budget.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use rustls::SignatureScheme;
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::sign::{Signer, SigningKey};

use super::in_progress;

/// Wraps a site's key. Checks the signing budget before each signature, and afterwards records the
/// duration and any failure in the current handshake.
pub(crate) struct BudgetedKey(pub(crate) Arc<dyn SigningKey>);

impl SigningKey for BudgetedKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(BudgetedSigner(self.0.choose_scheme(offered)?)))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.0.public_key()
    }

    fn algorithm(&self) -> rustls::SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl fmt::Debug for BudgetedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Debug)]
struct BudgetedSigner(Box<dyn Signer>);

impl Signer for BudgetedSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let handshake = in_progress::current();
        if handshake.as_ref().is_some_and(|handshake| !handshake.may_sign()) {
            return Err(rustls::Error::General(
                "the site's signing budget is exhausted".to_owned(),
            ));
        }
        let start = Instant::now();
        let signature = self.0.sign(message);
        if let Some(handshake) = handshake {
            handshake.record_signature_time(start, self.0.scheme());
            if signature.is_err() {
                handshake.mark_signing_failed();
            }
        }
        signature
    }

    fn scheme(&self) -> SignatureScheme {
        self.0.scheme()
    }
}
