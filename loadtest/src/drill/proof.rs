//! Proves that the server uses the drill's engine, and that it can use another.

use std::time::Duration;

use super::{Drill, DrillError};
use crate::load::Load;
use crate::schedule::LoadLimit;
use crate::shutdown::ShutdownSignal;

/// How many handshakes may be signed elsewhere. A server may have 64 engines, and may still be
/// reconnecting to this one.
pub(super) const MAX_PROBES: u32 = 200;

const PROBE_INTERVAL: Duration = Duration::from_millis(20);

const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

impl Drill {
    /// Makes handshakes until the engine recognizes a signature as its own. A count of signatures
    /// would not do, because the engine may serve other clients. Returns the problem if a handshake
    /// fails.
    pub(super) async fn check_engine_is_used(
        &self,
        shutdown: &mut ShutdownSignal,
    ) -> Result<Option<String>, DrillError> {
        let failed = |error| DrillError::Lookup(self.number, Box::new(error));
        let mut engine = self.replica.connect(ENGINE_TIMEOUT).map_err(failed)?;
        for _ in 0..MAX_PROBES {
            if !self.handshake_succeeds(shutdown).await? {
                return Ok(Some("a handshake failed before the round".to_owned()));
            }
            if let Some(request) = self.load.target.verifier.take_last_signature()
                && engine.call(&request).map_err(failed)?.is_found
            {
                return Ok(None);
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        Err(DrillError::EngineUnused(self.number))
    }

    /// Freezes the engine for one handshake, and returns the problem if that fails. An engine
    /// restarts so quickly that a proxy that only waits for it would survive the kill too.
    pub(super) async fn check_failover(
        &self,
        shutdown: &mut ShutdownSignal,
    ) -> Result<Option<String>, DrillError> {
        let _frozen = self.replica.process()?.freeze()?;
        match self.handshake_succeeds(shutdown).await {
            Ok(true) => Ok(None),
            Ok(false) => Ok(Some(format!(
                "there is no failover: a handshake failed while engine {} was frozen; check that \
                 the proxy is connected to a second engine",
                self.number
            ))),
            Err(DrillError::Interrupted) => Ok(Some("aborted".to_owned())),
            Err(error) => Err(error),
        }
    }

    async fn handshake_succeeds(&self, shutdown: &mut ShutdownSignal) -> Result<bool, DrillError> {
        let load = Load { extent: LoadLimit::Count(1), concurrency: 1, ..self.load.clone() };
        let mut running = load.start()?;
        tokio::select! {
            result = running.finished() => result?,
            () = shutdown.recv() => return Err(DrillError::Interrupted),
        }
        Ok(running.handle().counts() == (1, 0))
    }
}
