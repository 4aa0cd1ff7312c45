//! The machines whose engines are newer than 0.7.0. Those of 0.7.0 would refuse remote clients
//! after the cluster's first identity key is replaced, and can't read a key list with an ML-KEM
//! key.

use keycore_store::Kind;
use keycore_wire::{Contact, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::denial::Denial;
use crate::options::Now;
use crate::state::{Engine, machines};
use crate::store::records::{Content, SINGLETON_ID};
use crate::store::transaction::Transaction;

#[derive(Default, Serialize, Deserialize)]
struct UpgradedMachines(Vec<u16>);

impl Content for UpgradedMachines {
    const KIND: Kind = Kind(54);
}

impl Engine {
    /// Records once that this machine is upgraded, if another machine may need to know.
    pub(crate) fn confirm_upgrade(&self, now: Now) -> Result<(), Denial> {
        if !(self.is_shared() || self.has_p256_identity()) || self.contact(now) != Contact::InTouch
        {
            return Ok(());
        }
        let machine = self.options.machine();
        self.transact(|txn| machines::confirm(txn, machine, |it: &mut UpgradedMachines| &mut it.0))
    }

    /// Returns the number of another machine that has not confirmed its upgrade, if there is one.
    pub(crate) fn unconfirmed_machine(
        &self,
        txn: &mut Transaction<'_>,
    ) -> Result<Option<u16>, Denial> {
        let found = txn.load::<UpgradedMachines>(SINGLETON_ID)?;
        let UpgradedMachines(upgraded) = found.map(|found| found.content).unwrap_or_default();
        let present = self.machines().into_iter().filter(|other| !other.has_left());
        let mut numbers = present.map(|other| other.machine);
        Ok(numbers.find(|number| *number != self.options.machine() && !upgraded.contains(number)))
    }

    /// Returns whether the cluster still has its first identity key, which is on P-256.
    pub(crate) fn has_p256_identity(&self) -> bool {
        let Some(current) = self.cluster_identity() else { return false };
        current.previous().unwrap_or(&current).scheme() == SignatureScheme::EcdsaP256Sha256
    }
}
