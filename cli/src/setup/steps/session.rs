//! The lifetime of a login to the engines.

use std::cell::RefCell;

use keycore_client::blocking::Client;
use keycore_wire::Logout;

use crate::error::CliError;

/// A connection that is logged in. In a cell, because rcgen signs through shared references.
pub(crate) type Session = RefCell<Client>;

/// Runs `work` with a client that has logged in, and then logs out.
pub(crate) fn with_session<T>(
    client: Client,
    work: impl FnOnce(&Session) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let session = RefCell::new(client);
    let outcome = work(&session);
    if !outcome.as_ref().is_err_and(CliError::is_lost_connection) {
        // Ignore errors: the session expires anyway.
        let _ = session.borrow_mut().call(&Logout);
    }
    outcome
}
