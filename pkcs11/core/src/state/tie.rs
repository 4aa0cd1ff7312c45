//! Sessions on the engines that end with this process, so that their keys don't stay when it is
//! killed.
//!
//! An engine ends a session a minute after the connection that it is tied to (`EndWithConnection`).
//! So a process that makes keys of a session keeps one connection for nothing else. When an engine
//! ends, and this connection with it, the next call ties the session to another one.

use crate::state::connection::Connection;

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
