//! The connection pool of a slot. Each call in progress has at most one connection, and idle
//! connections are reused.

use std::sync::Arc;
use std::time::Instant;

use cryptoki_sys::CK_SLOT_ID;
use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_wire::{MAX_CRYPTO_INPUT, Operation, RefusalCode, UploadMessage};

use crate::fault::Result;
use crate::level::Level;
use crate::module::Module;
use crate::state::connection::Connection;

/// Maximum number of attempts to upload a message.
const MAX_UPLOADS: usize = 3;

impl Module {
    /// Sends a single request, without batching.
    pub(crate) fn call_unbatched<T: Operation>(
        &self,
        slot: CK_SLOT_ID,
        operation: &T,
    ) -> Result<T::Reply> {
        self.with_client(slot, |client, deadline| client.call_until(operation, deadline))
    }

    /// Uploads a message in parts, and sends the request that refers to it on the same connection.
    pub(crate) fn call_with_message<T: Operation>(
        &self,
        slot: CK_SLOT_ID,
        message: &[u8],
        operation: &T,
    ) -> Result<T::Reply> {
        let timeout = self.with(|library| Ok(library.config.timeout))?;
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let send = |client: &mut Client, _| {
            for (offset, part) in
                (0..).step_by(MAX_CRYPTO_INPUT).zip(message.chunks(MAX_CRYPTO_INPUT))
            {
                client.call_until(
                    &UploadMessage { length, offset, part },
                    Instant::now() + timeout,
                )?;
            }
            client.call_until(operation, Instant::now() + timeout)
        };
        let mut attempts = 1;
        loop {
            match self.with_client(slot, send) {
                // The client has failed over to an engine that lacks the earlier parts.
                Err(fault)
                    if fault.refusal == Some(RefusalCode::ChangedMeanwhile)
                        && attempts < MAX_UPLOADS =>
                {
                    attempts += 1;
                }
                other => return other,
            }
        }
    }

    /// Runs `send` with a connection and a deadline, and returns the connection to the pool.
    fn with_client<T>(
        &self,
        slot: CK_SLOT_ID,
        send: impl FnOnce(&mut Client, Instant) -> core::result::Result<T, Error>,
    ) -> Result<T> {
        let deadline = self.deadline()?;
        let mut connection = self.connection(slot, deadline)?;
        let reply = send(&mut connection.client, deadline);
        match reply {
            Ok(_) | Err(Error::Refused(_) | Error::TooLarge { .. }) => {
                self.record_relogin(slot, &mut connection);
                self.release_connection(slot, connection);
                Ok(reply?)
            }
            Err(Error::Login(refusal)) => {
                Err(self.handle_refused_login(slot, connection.login_generation, refusal))
            }
            // The connection is lost.
            Err(error) => Err(error.into()),
        }
    }

    /// Records that the client logged in again during a call, possibly with a new password, so that
    /// processes forked later use the new session.
    fn record_relogin(&self, slot: CK_SLOT_ID, connection: &mut Connection) {
        let Ok((identity, generation)) = self.identity(slot) else { return };
        let session_serial = identity.session_serial();
        if generation == connection.login_generation && session_serial != connection.session {
            connection.session = session_serial;
            self.record_session(slot, generation, &identity);
        }
    }

    /// Returns the deadline of a call that starts now.
    pub(crate) fn deadline(&self) -> Result<Instant> {
        self.with(|library| Ok(Instant::now() + library.config.timeout))
    }

    pub(crate) fn connection(&self, slot: CK_SLOT_ID, deadline: Instant) -> Result<Connection> {
        let now = Instant::now();
        let (pooled, stale, lost_tie, is_poll_due) = self.with(|library| {
            let stale = library.take_stale_connections(now);
            let is_poll_due =
                library.discovery.as_ref().is_none_or(|discovery| discovery.is_due(now));
            let engines =
                library.discovery.as_ref().map(|discovery| Arc::clone(&discovery.engines));
            let slot = library.slot(slot)?;
            let lost_tie = if slot.login.is_logged_in() { slot.tie.take_lost() } else { None };
            let mut pooled = slot.idle.pop();
            if let (Some(pooled), Some(engines)) = (&mut pooled, engines) {
                pooled.client.fail_over_to(&engines);
            }
            Ok((pooled, stale, lost_tie, is_poll_due))
        })?;
        drop(stale);
        if let Some(lost) = lost_tie {
            // The engine keeps session keys only while the session is tied to an open connection
            // (see `SessionTie`). That connection is lost, so open a new one. On failure this call
            // may still succeed, and the next call retries.
            let _ = self.replace_tie(slot, lost, false, deadline);
        }
        let mut connection = pooled.map_or_else(|| self.connect(slot, deadline), Ok)?;
        if is_poll_due {
            match self.poll_machines(&mut connection.client, deadline) {
                Err(Error::Login(refusal)) => {
                    return Err(self.handle_refused_login(
                        slot,
                        connection.login_generation,
                        refusal,
                    ));
                }
                // The application's request may succeed without the machine list.
                _ => self.record_relogin(slot, &mut connection),
            }
        }
        Ok(connection)
    }

    /// Opens a connection for the user of a slot.
    pub(crate) fn connect(&self, slot: CK_SLOT_ID, deadline: Instant) -> Result<Connection> {
        let (identity, generation) = self.identity(slot)?;
        match self.engines()?.connect(Some(&identity), deadline) {
            Ok(client) => {
                if let Some(failure) = identity.login_failure(Instant::now()) {
                    self.log_message(Level::Warn, failure.to_string());
                }
                self.record_session(slot, generation, &identity);
                Ok(Connection::new(client, generation, identity.session_serial()))
            }
            Err(Error::Login(refusal)) => Err(self.handle_refused_login(slot, generation, refusal)),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn release_connection(&self, slot: CK_SLOT_ID, mut connection: Connection) {
        connection.last_used = Instant::now();
        let mut connection = Some(connection);
        // If the library was finalized or the user logged out meanwhile, the connection is closed
        // instead.
        let _ = self.with(|library| {
            let slot = library.slot(slot)?;
            let same_login = |connection: &mut Connection| {
                connection.login_generation == slot.login.generation()
            };
            slot.idle.extend(connection.take_if(same_login));
            Ok(())
        });
    }
}
