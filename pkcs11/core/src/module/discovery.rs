//! Finds the engines, and polls them for the machines of the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_client::blocking::{Client, Engines};
use keycore_client::{Error, Members};
use keycore_wire::{ListMachines, RefusalCode};

use crate::fault::Result;
use crate::module::Module;
use crate::state::discovery::{Found, Place};

/// How long engines of an older version are not asked for the machines: they log each refusal.
const UNSUPPORTED: Duration = Duration::from_hours(1);

impl Module {
    /// The engines. Looks for them again each time, because they may be started after the program.
    /// This takes microseconds, and only a new connection needs it.
    pub(crate) fn engines(&self) -> Result<Arc<Engines>> {
        let (config, found) =
            self.with(|library| Ok((Arc::clone(&library.config), library.found.clone())))?;
        let place = Place::of(&config);
        if let Some(found) = found.as_ref().filter(|it| place.as_ref().ok() == Some(&it.place)) {
            return Ok(Arc::clone(&found.engines));
        }
        let looked =
            place.and_then(|place| Found::at(place, &config, found.as_ref(), self.descriptors()));
        match (looked, found) {
            (Ok(looked), _) => {
                self.with(|library| Ok(Arc::clone(&library.found.insert(looked).engines)))
            }
            // A file is being written, for example.
            (Err(_), Some(found)) => Ok(found.engines),
            (Err(fault), None) => Err(fault),
        }
    }

    /// Asks for the machines of the cluster, unless another thread does. The library has no thread
    /// of its own, so this is part of a call of the program.
    pub(super) fn learn_machines(
        &self,
        client: &mut Client,
        deadline: Instant,
    ) -> core::result::Result<(), Error> {
        let now = Instant::now();
        let turn =
            self.with_found(|found| found.is_due(now).then(|| found.due = now + Members::INTERVAL));
        if turn.flatten().is_none() {
            return Ok(());
        }
        let descriptors = self.descriptors();
        match client.call_until(&ListMachines, deadline) {
            Ok(list) => self.with_found(|found| found.learn(client.endpoint(), &list, descriptors)),
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::UnknownOperation => {
                self.with_found(|found| found.due = now + UNSUPPORTED)
            }
            Err(error) => return Err(error),
        };
        if let Some(engines) = self.with_found(|found| Arc::clone(&found.engines)) {
            client.fail_over_to(&engines);
        }
        Ok(())
    }

    /// `None` if the library was finalized meanwhile.
    fn with_found<T>(&self, change: impl FnOnce(&mut Found) -> T) -> Option<T> {
        self.with(|library| Ok(library.found.as_mut().map(change))).ok().flatten()
    }
}
