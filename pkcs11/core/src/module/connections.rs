//! Connections to the engines: at most one for each call in progress. Those that nobody uses are
//! kept for a while.

use std::sync::Arc;
use std::time::Instant;

use cryptoki_sys::CK_SLOT_ID;
use keycore_client::Error;
use keycore_wire::Operation;

use crate::fault::Result;
use crate::module::Module;
use crate::state::connection::Connection;

impl Module {
    /// Sends a request on a connection of its own.
    pub(crate) fn call_alone<T: Operation>(
        &self,
        slot: CK_SLOT_ID,
        operation: &T,
    ) -> Result<T::Reply> {
        let deadline = self.deadline()?;
        let mut connection = self.connection(slot, deadline)?;
        let answer = connection.client.call_until(operation, deadline);
        match answer {
            Ok(_) | Err(Error::Refused(_) | Error::TooLarge { .. }) => {
                self.note_renewal(slot, &mut connection);
                self.give_back(slot, connection);
                Ok(answer?)
            }
            Err(Error::Login(refusal)) => {
                Err(self.login_was_refused(slot, connection.login, refusal))
            }
            // The connection is lost.
            Err(error) => Err(error.into()),
        }
    }

    /// The client may have logged in anew during a call, perhaps with a new password. Processes that
    /// are forked later go on with that.
    fn note_renewal(&self, slot: CK_SLOT_ID, connection: &mut Connection) {
        let Ok((identity, login)) = self.identity(slot) else { return };
        let session = identity.session_serial();
        if login == connection.login && session != connection.session {
            connection.session = session;
            self.note_session(slot, login, &identity);
        }
    }

    /// When a call that begins now has to be answered.
    pub(crate) fn deadline(&self) -> Result<Instant> {
        self.with(|library| Ok(Instant::now() + library.config.timeout))
    }

    pub(crate) fn connection(&self, slot: CK_SLOT_ID, deadline: Instant) -> Result<Connection> {
        let now = Instant::now();
        let (kept, old, lost_tie, asks) = self.with(|library| {
            let old = library.take_old_connections(now);
            let asks = library.found.as_ref().is_none_or(|found| found.is_due(now));
            let engines = library.found.as_ref().map(|found| Arc::clone(&found.engines));
            let slot = library.slot(slot)?;
            let lost_tie = if slot.login.is_logged_in() { slot.tie.take_lost() } else { None };
            let mut kept = slot.idle.pop();
            if let (Some(kept), Some(engines)) = (&mut kept, engines) {
                kept.client.fail_over_to(&engines);
            }
            Ok((kept, old, lost_tie, asks))
        })?;
        drop(old);
        if let Some(lost) = lost_tie {
            // If it fails, this call may succeed all the same, and the next one tries again.
            let _ = self.replace_tie(slot, lost, false, deadline);
        }
        let mut connection = kept.map_or_else(|| self.connect(slot, deadline), Ok)?;
        if asks {
            match self.learn_machines(&mut connection.client, deadline) {
                Err(Error::Login(refusal)) => {
                    return Err(self.login_was_refused(slot, connection.login, refusal));
                }
                // The program's own request may succeed without the list.
                _ => self.note_renewal(slot, &mut connection),
            }
        }
        Ok(connection)
    }

    /// Opens a connection for the user of a slot.
    pub(crate) fn connect(&self, slot: CK_SLOT_ID, deadline: Instant) -> Result<Connection> {
        let (identity, login) = self.identity(slot)?;
        match self.engines()?.connect(Some(&identity), deadline) {
            Ok(client) => {
                self.note_session(slot, login, &identity);
                Ok(Connection::new(client, login, identity.session_serial()))
            }
            Err(Error::Login(refusal)) => Err(self.login_was_refused(slot, login, refusal)),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn give_back(&self, slot: CK_SLOT_ID, mut connection: Connection) {
        connection.last_used = Instant::now();
        let mut connection = Some(connection);
        // The library may have been finalized meanwhile, or the user logged out. Then the
        // connection ends here.
        let _ = self.with(|library| {
            let slot = library.slot(slot)?;
            let same_login = |connection: &mut Connection| connection.login == slot.login.number();
            slot.idle.extend(connection.take_if(same_login));
            Ok(())
        });
    }
}
