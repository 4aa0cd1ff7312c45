//! Selection of the engine to kill or freeze.

use std::path::Path;

use hsm_loadtest::Replica;
use keycore_client::EngineAddress;

use super::Error;
use crate::config::HsmSettings;
use crate::signing::engine_keys::engine_addresses;

/// The engine that is killed or frozen.
pub(super) struct ChosenEngine {
    /// The engine's index in the configuration.
    pub(super) number: u16,
    /// The path of the engine's socket.
    pub(super) name: String,
    /// How many engines there are.
    pub(super) total: usize,
    pub(super) replica: Replica,
}

impl ChosenEngine {
    /// Finds the engine with this index in `hsm.engines` or, if that is empty, among the sockets in
    /// the default directory.
    pub(super) fn find(number: u16, settings: &HsmSettings) -> Result<Self, Error> {
        let addresses = engine_addresses(settings);
        if addresses.is_empty() {
            return Err(Error::NoSockets(
                Path::new(crate::signing::engine_keys::DEFAULT_ENGINES).to_owned(),
            ));
        }
        let describe = |(index, address): (usize, &EngineAddress)| format!("{index}: {address}");
        match addresses.get(usize::from(number)) {
            Some(EngineAddress::Unix(socket)) => Ok(Self {
                number,
                name: socket.display().to_string(),
                total: addresses.len(),
                replica: Replica::listening_at(socket, number),
            }),
            Some(remote) => Err(Error::RemoteEngine(number, remote.to_string())),
            None => Err(Error::NoEngine {
                requested: number,
                known: addresses.iter().enumerate().map(describe).collect(),
            }),
        }
    }
}
