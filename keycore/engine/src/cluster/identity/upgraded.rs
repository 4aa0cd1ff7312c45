//! The machines that can use an identity key other than the cluster's first, on P-256. An engine of
//! 0.7.0 would refuse remote clients instead.

use keycore_store::Kind;
use keycore_wire::{Contact, RefusalCode, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::cluster::machines;
use crate::denial::Denial;
use crate::options::Now;
use crate::state::Engine;
use crate::store::records::{Content, SINGLETON_ID};
use crate::store::transaction::Transaction;

#[derive(Default, Serialize, Deserialize)]
struct UpgradedMachines(Vec<u16>);

impl Content for UpgradedMachines {
    const KIND: Kind = Kind(54);
}

impl Engine {
    /// Records once that this machine is upgraded, if the cluster has a P-256 key to replace.
    pub(crate) fn confirm_upgrade(&self, now: Now) -> Result<(), Denial> {
        if !has_p256_key(self) || self.contact(now) != Contact::InTouch {
            return Ok(());
        }
        let machine = self.options.machine();
        self.transact(|txn| machines::confirm(txn, machine, |it: &mut UpgradedMachines| &mut it.0))
    }
}

/// Fails if the cluster has a P-256 key, and another machine may be unable to use its successor.
pub(super) fn check_all(engine: &Engine, txn: &mut Transaction<'_>) -> Result<(), Denial> {
    if !has_p256_key(engine) {
        return Ok(());
    }
    let found = txn.load::<UpgradedMachines>(SINGLETON_ID)?;
    let UpgradedMachines(upgraded) = found.map(|found| found.content).unwrap_or_default();
    for other in machines::all(engine) {
        let number = other.machine;
        if number != engine.options.machine() && !other.has_left() && !upgraded.contains(&number) {
            let detail = format!(
                "machine {number} has not confirmed that it can use the cluster's new key; upgrade \
                 and start it, or renew the present key with hsm cluster csr --key-type p256"
            );
            return Err(Denial::new(RefusalCode::InvalidCertificate, detail));
        }
    }
    Ok(())
}

fn has_p256_key(engine: &Engine) -> bool {
    let Some(current) = engine.cluster_identity() else { return false };
    current.previous().unwrap_or(&current).scheme() == SignatureScheme::EcdsaP256Sha256
}
