//! Where the engines are: those of the settings, and those of the cluster's other machines.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cryptoki_sys::{CKR_DEVICE_ERROR, CKR_GENERAL_ERROR};
use keycore_client::blocking::{Client, Engines, OpenDescriptors};
use keycore_client::{
    Endpoint, EngineAddress, Error, Members, RemoteAccess, TlsFiles, with_directories,
};
use keycore_wire::{ListMachines, MachineList, RefusalCode};

use crate::config::Config;
use crate::fault::{Fault, Result};
use crate::module::Module;

/// How long engines of an older version are not asked for the machines: they log each refusal.
const UNSUPPORTED: Duration = Duration::from_hours(1);

/// Where the engines are, and what is known of each.
#[derive(Clone)]
pub(crate) struct Found {
    place: Place,
    configured: Vec<Endpoint>,
    /// `None` without a certificate for other machines.
    access: Option<RemoteAccess>,
    members: Members,
    /// When to ask for the machines.
    due: Instant,
    pub(crate) engines: Arc<Engines>,
}

impl Found {
    /// Reads the files of TLS, and keeps the machines that were learned `before`.
    fn at(
        place: Place,
        config: &Config,
        before: Option<&Self>,
        descriptors: Arc<OpenDescriptors>,
    ) -> Result<Self> {
        let (files, name) = (config.tls_files(), config.tls_name.as_ref());
        let configured = files
            .endpoints_certified_for(name, place.addresses.clone())
            .map_err(|error| Fault::new(CKR_GENERAL_ERROR, error.to_string()))?;
        // Local engines need no files, and a forked worker may not be allowed to read them.
        let access = files.access(name).ok().or_else(|| before?.access.clone());
        let members = before.map(|before| before.members.clone()).unwrap_or_default();
        let engines = match &access {
            Some(access) => {
                Engines::at_distances(members.engines(&configured, access, None), descriptors)
            }
            None => Engines::new(configured.clone(), descriptors),
        };
        Ok(Self { place, configured, access, members, due: Instant::now(), engines })
    }

    /// Whether it is time to ask for the machines.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.access.is_some() && self.due <= now
    }

    fn learn(&mut self, from: &Endpoint, list: &MachineList, descriptors: Arc<OpenDescriptors>) {
        let Some(access) = &self.access else { return };
        let before = self.members.engines(&self.configured, access, None);
        self.members.learn(from, list);
        let engines = self.members.engines(&self.configured, access, None);
        // The old ones know which engines have failed.
        if engines != before {
            self.engines = Engines::at_distances(engines, descriptors);
        }
    }
}

/// Everything that may change while the process runs: sockets, and certificates that are renewed.
#[derive(Clone, PartialEq, Eq)]
struct Place {
    addresses: Vec<EngineAddress>,
    files_of: [Option<SystemTime>; 3],
}

impl Place {
    fn of(config: &Config) -> Result<Self> {
        let addresses = with_directories(config.engines.clone()).map_err(|none| {
            let advice = "start hsm-engine, or name its socket in the settings or in $HSM_ENGINES";
            Fault::new(CKR_DEVICE_ERROR, format!("{none}: {advice}"))
        })?;
        let TlsFiles { ca, certificate, key } = config.tls_files();
        let changed = |path: std::path::PathBuf| path.metadata().ok()?.modified().ok();
        let files_of = [ca, certificate, key].map(|path| path.and_then(changed));
        Ok(Self { addresses, files_of })
    }
}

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
