//! Sessions on the engines that end with this process, so that their keys don't stay when it is
//! killed.
//!
//! An engine ends a session a minute after the connection that it is tied to (`EndWithConnection`).
//! So a process that makes keys of a session keeps one connection for nothing else. When an engine
//! ends, and this connection with it, the next call ties the session to another one.

use std::time::Instant;

use cryptoki_sys::{CK_SLOT_ID, CKR_DEVICE_ERROR};
use keycore_client::Error;
use keycore_wire::{ClientProcess, EndWithConnection, RefusalCode};

use crate::connections::Connection;
use crate::fault::{Fault, Result};
use crate::log::Level;
use crate::login::POLL;
use crate::module::{Library, Module};
use crate::objects::random;

/// What the session of a slot ends with.
#[derive(Default)]
pub(crate) enum Tie {
    /// This process has made no key of the session, or can't have a session of its own.
    #[default]
    None,
    /// The parent has made keys of the session. The next call ties it to this process, too, so that
    /// it doesn't end with the parent.
    Inherited,
    /// A thread is tying it. The newest connection of a process counts, so only one may do this.
    InProgress,
    /// The connection that the session ends with.
    Tied(Box<Connection>),
    /// The session is the parent's, and this process can't begin another one: its keys stay until
    /// it expires. With the number of the login.
    Impossible(u64),
}

/// What a thread finds that is about to make a key.
enum Found {
    Tied,
    /// Another thread is tying the session.
    Wait,
    Untied(Tie),
}

impl Tie {
    /// Takes the connection, to close it.
    pub(crate) fn take(&mut self) -> Option<Connection> {
        match core::mem::take(self) {
            Self::Tied(tied) => Some(*tied),
            _ => None,
        }
    }

    /// Returns the parent's connection, which the child must not touch.
    pub(crate) fn become_a_childs(&mut self) -> Option<Connection> {
        let before = core::mem::take(self);
        if matches!(before, Self::Inherited | Self::InProgress | Self::Tied(_)) {
            *self = Self::Inherited;
        }
        match before {
            Self::Tied(tied) => Some(*tied),
            _ => None,
        }
    }

    /// Takes a tie whose connection was lost: the session has to be tied again. Without keys of the
    /// session, this costs nothing.
    pub(crate) fn take_lost(&mut self) -> Option<Self> {
        let is_lost = match self {
            Self::Inherited => true,
            Self::Tied(tied) => !tied.client.is_connected(),
            _ => false,
        };
        is_lost.then(|| core::mem::replace(self, Self::InProgress))
    }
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
