//! Keeps a CA's key able to sign revocation lists until the CA expires.

use clap::Args;
use keycore_wire::{Attribute, Attributes, KeyId, KeyInfo};

use super::versions::with_state;
use crate::cert::Registry;
use crate::connection::UserClient;
use crate::error::CliError;
use crate::key_argument::KeyArgument;

/// The option of each command that permanently stops a key from signing.
#[derive(Args)]
pub(crate) struct CaGuard {
    /// Proceed even if this is the key of an unexpired CA, which can then never sign a revocation
    /// list again
    #[arg(long)]
    abandon_certificates: bool,
}

impl CaGuard {
    /// Returns the id of a key, unless a CA still needs it.
    pub(super) fn resolve_id(
        &self,
        engine: &UserClient,
        key: &KeyArgument,
    ) -> Result<KeyId, CliError> {
        let key = engine.find(key)?;
        self.check(engine, &key).map(|()| key.id)
    }

    /// Refuses if a CA still needs the key.
    pub(super) fn check(&self, engine: &UserClient, key: &KeyInfo) -> Result<(), CliError> {
        if !self.abandon_certificates
            && !key.attributes.has_any(Attributes::TLS_BOUND)
            && let Some(hash) = key.spki_sha256
            && Registry::is_in_use(engine, hash)?
            // A disabled key is listed without usages.
            && with_state(engine, key.clone())?.0.attributes.has(Attribute::Sign)
        {
            return Err(CliError::NotPerformed {
                problem: "this is the key of a CA whose certificates may still be in use, and it \
                          could never sign a revocation list again",
                advice: Some(
                    "see \"Replace a CA's key\" in docs/private-ca.md. To proceed, add \
                     --abandon-certificates: its clients are refused once its last list expires",
                ),
            });
        }
        Ok(())
    }
}
