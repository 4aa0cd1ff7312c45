//! Listing the sessions that are connected to this replica, and ending one of them on all replicas.

use std::sync::Arc;

use keycore_wire::{
    MAX_SESSION_PAGE, RefusalCode, SessionEnd, SessionFilter, SessionList, SessionPage, UserId,
    UserName,
};

use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::Session;
use crate::state::Engine;
use crate::users::login;

/// Returns a page of sessions. Listing other users' sessions requires an admin, which the
/// permission table has already checked.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: &SessionList,
    now: Now,
) -> Result<SessionPage, Denial> {
    let actor = permission.actor()?;
    let snapshot = engine.snapshot();
    let user_filter: Option<UserId> = match &request.of {
        SessionFilter::Own => Some(actor),
        SessionFilter::All => None,
        SessionFilter::User(name) => {
            let user = snapshot.users.iter().find(|(_, user)| *user.name == *name);
            Some(*user.ok_or_else(Denial::no_user)?.0)
        }
    };
    let mut sessions = engine.sessions.list(
        user_filter,
        &snapshot,
        now,
        engine.session_limits(now),
        permission.session_id(),
    );
    drop(snapshot);
    sessions.retain(|session| request.after.is_none_or(|after| session.handle > after));
    let limit = usize::from(request.limit.clamp(1, MAX_SESSION_PAGE));
    let more = sessions.len() > limit;
    sessions.truncate(limit);
    Ok(SessionPage { sessions, more })
}

/// Ends a session on every replica, as its own logout would. Returns the session and its user's
/// name.
pub(crate) fn end(
    engine: &Engine,
    permission: &Permission,
    request: SessionEnd,
    now: Now,
) -> Result<(Session, Option<Arc<UserName>>), Denial> {
    let user_filter =
        if permission.require_admin().is_ok() { None } else { Some(permission.actor()?) };
    let (session, name) = {
        let snapshot = engine.snapshot();
        let session = engine
            .sessions
            .find(request.session, user_filter, &snapshot, now, engine.session_limits(now))
            .ok_or_else(|| {
                Denial::new(
                    RefusalCode::NotFound,
                    "no such session with a connection to this engine",
                )
                .because(format!("no session {} of this user's to end here", request.session))
            })?;
        (session, snapshot.users.get(&session.user).map(|user| Arc::clone(&user.name)))
    };
    login::revoke(engine, permission, &session, now)?;
    Ok((session, name))
}
