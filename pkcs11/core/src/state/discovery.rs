//! Where the engines are: those of the settings, and those of the cluster's other machines.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use cryptoki_sys::{CKR_DEVICE_ERROR, CKR_GENERAL_ERROR};
use keycore_client::blocking::{Engines, OpenDescriptors};
use keycore_client::{Endpoint, EngineAddress, Members, RemoteAccess, TlsFiles, with_directories};
use keycore_wire::MachineList;

use crate::config::Config;
use crate::fault::{Fault, Result};

/// Where the engines are, and what is known of each.
#[derive(Clone)]
pub(crate) struct Found {
    pub(crate) place: Place,
    configured: Vec<Endpoint>,
    /// `None` without a certificate for other machines.
    access: Option<RemoteAccess>,
    members: Members,
    /// When to ask for the machines.
    pub(crate) due: Instant,
    pub(crate) engines: Arc<Engines>,
}

impl Found {
    /// Reads the files of TLS, and keeps the machines that were learned `before`.
    pub(crate) fn at(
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
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.access.is_some() && self.due <= now
    }

    pub(crate) fn learn(
        &mut self,
        from: &Endpoint,
        list: &MachineList,
        descriptors: Arc<OpenDescriptors>,
    ) {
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
pub(crate) struct Place {
    addresses: Vec<EngineAddress>,
    files_of: [Option<SystemTime>; 3],
}

impl Place {
    pub(crate) fn of(config: &Config) -> Result<Self> {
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
