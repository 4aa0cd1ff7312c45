//! Selection of the engine to kill or freeze.

use std::path::Path;
use std::time::Duration;

use hsm_loadtest::Replica;
use keycore_client::{Endpoint, EngineAddress, Identity};

use super::Error;
use super::signature_counts::engines_in_use;
use crate::config::{Config, HsmSettings};
use crate::signing::engine_keys::{EngineKeys, engine_addresses};

/// How often the proxy is asked for a second engine. It may briefly avoid one on a busy machine.
const MAX_POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The engine that is killed or frozen.
pub(super) struct ChosenEngine {
    /// The engine's index in the configuration.
    pub(super) number: u16,
    /// The path of the engine's socket.
    pub(super) name: String,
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
                replica: Replica::listening_at(socket, number),
            }),
            Some(remote) => Err(Error::RemoteEngine(number, remote.to_string())),
            None => Err(Error::NoEngine {
                requested: number,
                known: addresses.iter().enumerate().map(describe).collect(),
            }),
        }
    }

    /// Checks that another engine can sign, has this one's devices, and is used by the proxy.
    pub(super) fn check_failover(&self, config: &Config) -> Result<(), Error> {
        let mut reasons = Vec::new();
        let keys = unauthenticated_keys(config, &mut reasons);
        let mut usable = keys.query_devices();
        usable.retain(|(_, device)| device.problem.is_none());
        let devices_of = |engine: &str| -> Vec<_> {
            usable.iter().filter(|(it, _)| it == engine).map(|(_, device)| &device.name).collect()
        };
        let needed = devices_of(&self.name);
        for (engine, finding) in keys.query_health().filter(|(engine, _)| *engine != self.name) {
            let missing = needed.iter().find(|device| !devices_of(&engine).contains(device));
            let cause = match (finding, missing) {
                (Some(finding), _) => finding.cause,
                (None, Some(device)) => format!("it can't use the device {device}"),
                (None, None) if is_in_use(&engine, config) => return Ok(()),
                (None, None) => "the proxy does not use it".to_owned(),
            };
            reasons.push(format!("{engine}: {cause}"));
        }
        if reasons.is_empty() {
            reasons.push(format!("engine {} is the only one", self.number));
        }
        Err(Error::NoFailover(reasons.join("; ")))
    }
}

/// Returns a client for the engines that this user can reach, and adds why it can't reach others.
/// The engines' user may not be allowed to read the proxy's password and TLS key.
fn unauthenticated_keys(config: &Config, reasons: &mut Vec<String>) -> EngineKeys {
    let settings = HsmSettings { password_file: None, ..config.hsm.clone() };
    EngineKeys::from_settings(&settings, config.timeouts.sign).unwrap_or_else(|error| {
        reasons.push(error.to_string());
        let local = engine_addresses(&settings).into_iter().filter_map(|address| match address {
            EngineAddress::Unix(socket) => Some(Endpoint::Unix(socket)),
            _ => None,
        });
        let identity = Identity::with_process_uid(settings.user.clone());
        EngineKeys::new(local.collect(), identity, config.timeouts.sign)
    })
}

/// Whether the proxy uses the engine. That is assumed if it has no status report.
fn is_in_use(engine: &str, config: &Config) -> bool {
    // The proxy may know a socket by another path.
    let is_same = |name: &String| Path::new(name).file_name() == Path::new(engine).file_name();
    for _ in 0..MAX_POLLS {
        if engines_in_use(config.proxy.admin_listen).is_none_or(|all| all.iter().any(is_same)) {
            return true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    false
}
