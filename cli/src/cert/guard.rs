//! Records that a key belongs to a CA, which makes `hsm key` refuse to end its signing.
//!
//! A failure is only a warning, because the command's result is valid without the record, and may
//! have consumed approvals.

use hsm_certs::{Certificate, ObjectStore};

use super::registry::Registry;
use crate::connection::UserClient;
use crate::error::CliError;
use crate::query::{is_owner, key_by_spki};

/// Guards the key of `ca` until that certificate expires. Returns a warning if that fails.
pub(super) fn guard_key(engine: &UserClient, ca: &Certificate) -> Option<String> {
    match owner_store(engine, ca) {
        Ok(Some(store)) => guard_own_key(store, ca),
        // Only the owner can rotate or delete the key, and can't see this user's objects.
        Ok(None) => Some(
            "only the owner of the CA's key can guard it against rotation and deletion; if that is \
             a user of this cluster, any hsm cert crl of that user does so"
                .to_owned(),
        ),
        Err(error) => Some(not_guarded(&error)),
    }
}

/// Like [`guard_key`], with the objects of the key's owner.
pub(crate) fn guard_own_key(store: &dyn ObjectStore, ca: &Certificate) -> Option<String> {
    Registry::guard(store, ca).err().map(|error| not_guarded(&error))
}

/// Returns the user's objects, if the user owns the key of `ca`.
fn owner_store<'a>(
    engine: &'a UserClient,
    ca: &Certificate,
) -> Result<Option<&'a dyn ObjectStore>, CliError> {
    match key_by_spki(engine, &ca.public_key()?.spki())? {
        Some(key) if is_owner(engine, &key)? => Ok(Some(engine.direct()?)),
        _ => Ok(None),
    }
}

fn not_guarded(error: &CliError) -> String {
    format!(
        "can't guard the CA's key against rotation and deletion: {error}. The next hsm cert crl \
         tries again"
    )
}
