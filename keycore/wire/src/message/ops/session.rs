use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::ids::{ClientProcess, SessionHandle};
use crate::message::request::Done;
use crate::message::words::{About, Described, Target, plain};
use crate::names::UserName;
use crate::session::{Role, UnixMillis};

/// Most entries of one [`SessionPage`].
pub const MAX_SESSION_PAGE: u16 = 64;

/// Most peers that one entry names.
pub const MAX_SESSION_PEERS: usize = 16;

/// Lists the sessions that have a connection to this replica, in the order of their handles, a page
/// at a time. Needs a login. Only admins can list the sessions of others.
///
/// Engines don't store logins. So a session without a connection is in no replica's list, but is
/// still valid.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionList {
    /// Whose sessions are listed.
    pub of: SessionsOf,
    /// The last handle of the previous page, or none for the first page.
    pub after: Option<SessionHandle>,
    /// Most entries that the client wants. It gets at most [`MAX_SESSION_PAGE`].
    pub limit: u16,
}

impl SessionList {
    /// Whether it asks for sessions of other users than `user`, who asks.
    pub(crate) fn is_about_others(&self, user: Option<&UserName>) -> bool {
        match &self.of {
            SessionsOf::Own => false,
            SessionsOf::User(name) => Some(name) != user,
            SessionsOf::All => true,
        }
    }
}

/// Whose sessions are listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionsOf {
    /// Those of the user who asks.
    Own,
    /// Those of this user.
    User(UserName),
    /// Those of all users.
    All,
}

/// Ends one session on every replica. Users can end their own sessions, an admin can end anybody's.
///
/// Refused with `NotFound` if the session has no connection to this replica, even if the user may
/// end it. Ask each replica.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SessionEnd {
    /// The key.
    pub session: SessionHandle,
}

impl Described for SessionEnd {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).saying(format_args!("session {}", self.session))
    }
}

/// Has the session end soon after the processes that use it, so that its keys don't stay until it
/// expires when a process crashes.
///
/// The session is tied to this connection. When the client closes it, or dies, the process has a
/// minute to send this on another connection, to any replica. If no process has the session tied to
/// a connection any more, it ends on every replica, as by [`Logout`](crate::Logout). A connection
/// that an engine has ended is not the client's doing: the session goes on, and the process sends
/// this again at its next request, however late that is.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct EndWithConnection {
    /// The process that sends this. Several may share a session: it ends after the last of them.
    pub process: ClientProcess,
}

/// A session that has a connection to the replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionInfo {
    /// Its name. Nobody can log in with it.
    pub handle: SessionHandle,
    /// The user.
    pub user: UserName,
    /// What the user may do.
    pub role: Role,
    /// When it began, by the clock of the engine that logged it in.
    pub issued_at: UnixMillis,
    /// When it expires.
    pub expires_at: UnixMillis,
    /// When this replica last received a request in the session, not counting pings.
    pub last_used_at: UnixMillis,
    /// Whether it is the session that sent this request.
    pub current: bool,
    /// Its connections to this replica.
    pub connections: u32,
    /// The peers of these connections, each once; at most [`MAX_SESSION_PEERS`].
    pub peers: Vec<SessionPeer>,
}

/// The peer of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionPeer {
    /// A process on the same machine, as the kernel reports it (SO_PEERCRED, unix(7)).
    Process {
        /// User id.
        uid: u32,
        /// Group id.
        gid: u32,
        /// Process id; 0 if the process runs in another container than the engine.
        pid: u32,
    },
    /// Another machine, over TLS.
    Remote {
        /// The address that it connects from.
        address: SocketAddr,
        /// SHA-256 of its client certificate in DER.
        certificate: [u8; 32],
    },
}

/// One page of sessions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionPage {
    /// The sessions.
    pub sessions: Vec<SessionInfo>,
    /// Whether more entries follow the last one.
    pub more: bool,
}

plain! {
    EndWithConnection => Done;
    SessionList => SessionPage;
}
