//! Changes the unseal method of a running cluster to a secret or a passphrase. `custodians.rs`
//! handles the change to custodians.

use keycore_secmem::SecretBytes;
use keycore_wire::{
    ChangeUnseal, ClusterStatus, MAX_UNSEAL_PART, NewUnseal, RefusalCode, UnsealMethod,
};
use zeroize::Zeroizing;

use super::custodians;
use super::{new_method, unsuitable_secret};
use crate::cluster::lifecycle;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::clock::is_in_contact;
use crate::store::handover::Handover;
use crate::store::read::PlainRecord;
use crate::store::records::SINGLETON_ID;
use crate::store::transaction::Transaction;
use crate::store::unseal_secret::UnsealSecret;
use crate::store::user_index;
use crate::store::wrapped_ring::NewUnsealMethod;

/// Wraps the keyring with a new key. Running replicas get the new wrapping key through the store;
/// replicas that start later need the new secret.
pub(crate) fn change(
    engine: &Engine,
    permission: &Permission,
    request: &ChangeUnseal,
    now: Now,
) -> Result<NewUnseal, Denial> {
    engine.self_tests.check_rng_health()?;
    let secret = match &request.secret {
        None => None,
        Some(submitted) if submitted.expose().len() > MAX_UNSEAL_PART => {
            return Err(unsuitable_secret(&format!(
                "an unseal secret has at most {MAX_UNSEAL_PART} bytes"
            )));
        }
        Some(submitted) => {
            let bytes = SecretBytes::copy_from(&mut Zeroizing::new(submitted.expose().to_vec()))
                .map_err(|error| Denial::internal(format!("no locked memory: {error}")))?;
            Some(UnsealSecret::new(bytes).map_err(|error| unsuitable_secret(&error.to_string()))?)
        }
    };
    if matches!(request.method, UnsealMethod::Custodians { .. }) {
        return Err(Denial::malformed(
            "a change to custodians must be prepared, and confirmed once the shares are saved: \
             upgrade hsm to this engine's version",
        ));
    }
    if secret.is_none() {
        return Err(Denial::malformed("the methods secret and passphrase require a secret"));
    }
    let method = new_method(request.method, secret.as_ref(), engine.options.unseal_cost)?;
    let admin = permission.actor()?;
    // Once the method has changed, the reply must not fail. So do everything fallible first.
    let before = lifecycle::status(engine, permission)?;
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        custodians::discard_prepared(txn)?;
        rewrap_with(txn, &method, now)
    })?;
    let status = lifecycle::status(engine, permission)
        .unwrap_or_else(|_| updated_status(before, request.method));
    Ok(NewUnseal { status: Box::new(status), shares: Vec::new() })
}

/// In the transaction, wraps the keyring by another method, and hands the wrapping key to the
/// running replicas.
pub(super) fn rewrap_with(
    txn: &mut Transaction<'_>,
    method: &NewUnsealMethod,
    now: Now,
) -> Result<(), Denial> {
    check_no_handover(txn)?;
    let ring = txn.keys().ring();
    let old =
        ring.wrapping.as_ref().ok_or_else(|| Denial::internal("the ring was never wrapped"))?;
    let new = method.wrapping(old.version);
    let handover = Handover::new(ring.cluster(), old, &new, now)
        .map_err(|error| Denial::internal(error.to_string()))?;
    txn.put(SINGLETON_ID, None, &handover, Vec::new(), None)?;
    txn.put_cluster(|version| method.wrap(&ring, version))
}

/// Returns the earlier status, updated with the new method.
fn updated_status(mut before: ClusterStatus, method: UnsealMethod) -> ClusterStatus {
    if let Some(unseal) = &mut before.unseal {
        unseal.method = method;
    }
    before
}

/// Refuses while an earlier change of the method or of the cluster key is being handed over. A
/// replica that has not applied it yet could not follow a second one.
fn check_no_handover(txn: &mut Transaction<'_>) -> Result<(), Denial> {
    match txn.load::<Handover>(SINGLETON_ID)? {
        None => Ok(()),
        Some(found) => Err(handover_in_progress(&found.content)),
    }
}

/// Returns the denial for a change of the cluster key record during a handover.
pub(crate) fn handover_in_progress(handover: &Handover) -> Denial {
    let subject = if handover.changes_unseal_method() { "unseal method" } else { "cluster key" };
    let detail =
        format!("replicas are being notified of a new {subject}; try again in half a minute");
    Denial::new(RefusalCode::Overloaded, detail)
}

impl Engine {
    /// Deletes the handover record once the handover is complete.
    pub(crate) fn end_handover(&self, now: Now) -> Result<(), Denial> {
        self.transact(|txn| {
            if let Some(found) = txn.load::<Handover>(SINGLETON_ID)?
                && self.is_handed_over(&found, now)
            {
                txn.delete::<Handover>(SINGLETON_ID, found.version);
            }
            Ok(())
        })
    }

    /// Whether all running replicas have applied this handover. Clocks differ between machines, so
    /// the record's timestamp can't be used with a shared store. Instead the engine measures the
    /// time since it first saw the record, and checks the revisions that the other machines have
    /// applied.
    fn is_handed_over(&self, found: &PlainRecord<Handover>, now: Now) -> bool {
        let Some(sharing) = &self.sharing else { return found.content.is_over(now) };
        self.handover.is_over(found.version, now)
            && sharing.link().machines().iter().all(|observed| {
                !is_in_contact(observed) || observed.machine.applied >= found.version
            })
    }
}
