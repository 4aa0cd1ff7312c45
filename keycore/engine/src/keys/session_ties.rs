//! Ends sessions, and deletes their keys, when the processes that use them are gone. The in-memory
//! part is in `session/tie.rs`.

use aws_lc_rs::rand;
use keycore_store::RecordId;
use keycore_wire::{EndWithConnection, RefusalCode, SessionHandle};

use crate::denial::Denial;
use crate::keys::expiry::ENGINE_CALLER;
use crate::keys::session_keys;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::audit_writer;
use crate::session::tie::{Tie, TieId};
use crate::state::Engine;
use crate::store::read::PlainRecord;
use crate::store::records::{Revocation, SessionKeys, SessionTies};

/// Maximum number of processes that one session can be tied to.
const MAX_PROCESSES: usize = 64;

/// Ties the requesting session to its connection.
pub(crate) fn tie(
    engine: &Engine,
    permission: &Permission,
    request: EndWithConnection,
) -> Result<Tie, Denial> {
    let session = permission.login_session().ok_or_else(Denial::not_logged_in)?;
    let mut connection = [0; 16];
    rand::fill(&mut connection)?;
    let id = RecordId(session.id);
    engine.transact(|txn| {
        session_keys::begin(txn, &session)?;
        let (version, mut ties) = match txn.load::<SessionTies>(id)? {
            Some(PlainRecord { version, content, .. }) => (Some(version), content.ties),
            None => (None, Vec::new()),
        };
        ties.retain(|(process, _)| *process != request.process);
        if ties.len() >= MAX_PROCESSES {
            let detail = format!(
                "a session can be tied to at most {MAX_PROCESSES} processes: start another session"
            );
            return Err(Denial::new(RefusalCode::LimitReached, detail));
        }
        ties.push((request.process, connection));
        txn.put(id, version, &SessionTies { ties }, Vec::new(), None)
    })?;
    Ok(Tie::new(TieId { session: session.id, connection }, &engine.closed_ties))
}

impl Engine {
    /// Ends the sessions whose last tied connection has closed.
    pub(crate) fn end_untied_sessions(&self, now: Now) -> Result<(), Denial> {
        let due = self.closed_ties.take_due(now);
        for (index, tie) in due.iter().enumerate() {
            if let Err(denial) = self.untie(tie, now) {
                self.closed_ties.requeue(&due[index..]);
                return Err(denial);
            }
        }
        Ok(())
    }

    /// Removes a tie from the store, and ends the session if that was its last one.
    fn untie(&self, tie: &TieId, now: Now) -> Result<(), Denial> {
        let id = RecordId(tie.session);
        let ended = self.transact(|txn| {
            let Some(PlainRecord { version, content, .. }) = txn.load::<SessionTies>(id)? else {
                return Ok(None);
            };
            let mut ties = content.ties;
            let before = ties.len();
            ties.retain(|(_, connection)| *connection != tie.connection);
            if ties.len() == before {
                return Ok(None); // Its process has tied the session to another connection.
            }
            if !ties.is_empty() {
                txn.put(id, Some(version), &SessionTies { ties }, Vec::new(), None)?;
                return Ok(None);
            }
            let Some(keys) = txn.load::<SessionKeys>(id)? else { return Ok(None) };
            if txn.load::<Revocation>(id)?.is_none() {
                let revocation = Revocation { expires_at: keys.content.expires_at };
                txn.put(id, None, &revocation, Vec::new(), None)?;
            }
            session_keys::end(txn, id).map(Some)
        })?;
        let Some(keys) = ended else { return Ok(()) };
        let session = SessionHandle(tie.session);
        let detail = format!("session {session}: its client is gone; {keys} keys deleted");
        self.audit.append(&audit_writer::entry("SessionEnd", &ENGINE_CALLER, now, None, &detail))
    }
}
