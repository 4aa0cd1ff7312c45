//! Ties the engine session of a slot to a connection; see [`Tie`].

use std::time::Instant;

use cryptoki_sys::{CK_SLOT_ID, CKR_DEVICE_ERROR};
use keycore_client::Error;
use keycore_wire::{ClientProcess, EndWithConnection, RefusalCode};

use crate::fault::{Fault, Result};
use crate::level::Level;
use crate::module::Module;
use crate::module::login::POLL;
use crate::module::objects::random;
use crate::state::Library;
use crate::state::tie::Tie;

/// What a thread finds that is about to make a key.
enum Found {
    Tied,
    /// Another thread is tying the session.
    Wait,
    Untied(Tie),
}

impl Module {
    /// Has the session end with this process, before it gets a key.
    pub(crate) fn tie_session(&self, slot: CK_SLOT_ID) -> Result<()> {
        let deadline = self.deadline()?;
        loop {
            let (identity, login) = self.identity(slot)?;
            let session = identity.session_serial();
            let found = self.with(|library| {
                let tie = &mut library.slot(slot)?.tie;
                Ok(match tie {
                    Tie::Tied(tied)
                        if (tied.login, tied.session) == (login, session)
                            && tied.client.is_connected() =>
                    {
                        Found::Tied
                    }
                    Tie::Impossible(of) if *of == login => Found::Tied,
                    Tie::InProgress => Found::Wait,
                    _ => Found::Untied(core::mem::replace(tie, Tie::InProgress)),
                })
            })?;
            match found {
                Found::Tied => return Ok(()),
                Found::Untied(before) => return self.replace_tie(slot, before, true, deadline),
                Found::Wait if Instant::now() < deadline => std::thread::sleep(POLL),
                Found::Wait => {
                    let reason =
                        "another thread is requesting a session key and has received no response";
                    return Err(Fault::new(CKR_DEVICE_ERROR, reason));
                }
            }
        }
    }

    /// Ties the session in place of `before`, which is taken from the slot meanwhile.
    pub(crate) fn replace_tie(
        &self,
        slot: CK_SLOT_ID,
        before: Tie,
        makes_key: bool,
        deadline: Instant,
    ) -> Result<()> {
        // The session of a parent that has no keys in it must not end with this process.
        let alone = matches!(before, Tie::None | Tie::Impossible(_));
        let made = self.tie(slot, alone, makes_key, deadline);
        let (after, result) = match made {
            Ok(tie) => (tie, Ok(())),
            Err(fault) if alone => (Tie::None, Err(fault)),
            Err(fault) => (Tie::Inherited, Err(fault)),
        };
        self.with(|library| {
            library.slot(slot)?.tie = after;
            Ok(())
        })?;
        // The engines know of the new connection by now.
        drop(before);
        result
    }

    /// Ties the session to a new connection; with `alone`, one that no other process uses.
    fn tie(
        &self,
        slot: CK_SLOT_ID,
        alone: bool,
        makes_key: bool,
        deadline: Instant,
    ) -> Result<Tie> {
        if alone && !self.leave_inherited_session(slot, deadline)? {
            let text = "this process continues in its parent's session, so session keys remain \
                 until that session expires";
            self.note(Level::Info, text);
            return Ok(Tie::Impossible(self.identity(slot)?.1));
        }
        let process = self.with(Library::process)?;
        let mut connection = self.connect(slot, deadline)?;
        match connection.client.call_until(&EndWithConnection { process }, deadline) {
            Ok(_) => {}
            // Of an older version: the keys stay until the session expires.
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::UnknownOperation => {}
            // Many other processes keep the session.
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::LimitReached && !alone => {
                return if makes_key {
                    self.tie(slot, true, makes_key, deadline)
                } else {
                    Ok(Tie::None)
                };
            }
            Err(error) => return Err(error.into()),
        }
        Ok(Tie::Tied(Box::new(connection)))
    }
}

impl Library {
    /// What the engines know this process by.
    fn process(&mut self) -> Result<ClientProcess> {
        match self.process {
            Some(process) => Ok(process),
            None => Ok(*self.process.insert(ClientProcess(random()?))),
        }
    }
}
