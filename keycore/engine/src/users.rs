//! Creating, listing, changing and deleting users.

pub(crate) mod admin_reset;
pub(crate) mod login;
pub(crate) mod registered_keys;
pub(crate) mod second_factor;
pub(crate) mod sessions;

use keycore_wire::{
    IdempotencyKey, MAX_PAGE, RefusalCode, Role, Secret, UserChangePassword, UserCreate,
    UserDelete, UserId, UserInfo, UserList, UserLogout, UserPage, UserSetPeerUid,
};

use crate::approval::reachability::{self, ApproverLoss};
use crate::crypto::password::{self, PasswordHash};
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::Session;
use crate::state::Engine;
use crate::store::read::PlainRecord;
use crate::store::records::{Content, PublicKeyPart, StoredObject, User, WrongPasswords};
use crate::store::seal::TagKind;
use crate::store::snapshot::{CachedUser, user_record};
use crate::store::transaction::Transaction;
use crate::store::user_index::{admins, check_exists, find, find_created, name_tag, new_id, put};
use crate::store::{device_records, machine_uids, user_lists};
use crate::users::login::VerifiedUser;

/// Creates a user.
pub(crate) fn create(
    engine: &Engine,
    permission: &Permission,
    request: &UserCreate,
    now: Now,
) -> Result<UserInfo, Denial> {
    let actor = permission.actor()?;
    let created_by = (actor, request.idempotency_key);
    let machine = engine.options.machine();
    if let Some(created) = engine.transact(|txn| CreatedUser::find(txn, machine, created_by))? {
        return replay_create(request, created);
    }
    let password = request.password.as_ref().map(Secret::expose);
    let mut new = User {
        password: password
            .map(|new| password::hash(new, engine.options.password_cost))
            .transpose()?,
        created_by: Some(created_by),
        ..User::new(request.name.clone(), request.role, now)
    };
    if new.password.is_none() && request.peer_uid.is_none() {
        return Err(no_credential());
    }
    let id = new_id()?;
    let already_created = engine.transact_as(permission, |txn| {
        if let Some(created) = CreatedUser::find(txn, machine, created_by)? {
            return Ok(Some(created));
        }
        check_exists(txn, actor)?;
        let tag = name_tag(txn.keys(), &new.name);
        if txn.is_taken(User::KIND, &tag)? {
            return Err(Denial::new(
                RefusalCode::AlreadyExists,
                "a user with this name already exists",
            ));
        }
        // Reset the uid, which an earlier attempt of this transaction may have set.
        new.peer_uid = None;
        machine_uids::set(txn, machine, id, &mut new, request.peer_uid)?;
        if txn.count::<User>(None)? >= engine.options.max_users {
            return Err(Denial::new(
                RefusalCode::LimitReached,
                "the cluster has reached its user limit",
            ));
        }
        put(txn, id, None, &new)?;
        Ok(None)
    })?;
    match already_created {
        Some(created) => replay_create(request, created),
        None => Ok(UserInfo { peer_uid: request.peer_uid, ..CachedUser::from(&new).info(id) }),
    }
}

/// Returns a page of users.
pub(crate) fn list(
    engine: &Engine,
    _permission: &Permission,
    request: UserList,
) -> Result<UserPage, Denial> {
    let limit = usize::from(request.limit.clamp(1, MAX_PAGE));
    let machine = engine.options.machine();
    engine.transact(|txn| {
        let mut found = txn.scan::<User>(None, request.after.map(user_record), limit + 1)?;
        let more = found.len() > limit;
        found.truncate(limit);
        let info = |user: &PlainRecord<User>| {
            machine_uids::info(txn, machine, UserId(user.id.0), &user.content)
        };
        Ok(UserPage { users: found.iter().map(info).collect::<Result<_, _>>()?, more })
    })
}

/// Deletes a user, unless it owns keys or objects or is the last admin.
pub(crate) fn delete(
    engine: &Engine,
    permission: &Permission,
    request: &UserDelete,
) -> Result<(), Denial> {
    let actor = permission.actor()?;
    engine.transact_as(permission, |txn| {
        check_exists(txn, actor)?;
        let user = find(txn, &request.name)?.ok_or_else(Denial::no_user)?;
        let keys = txn.keys().group_tag(TagKind::KeyOwner, &user.id.0);
        if txn.count::<PublicKeyPart>(Some(&keys))? > 0 {
            return Err(Denial::new(
                RefusalCode::OwnsKeys,
                "the user still owns keys; delete them first",
            ));
        }
        let objects = txn.keys().group_tag(TagKind::ObjectOwner, &user.id.0);
        if txn.count::<StoredObject>(Some(&objects))? > 0 {
            return Err(Denial::new(
                RefusalCode::OwnsKeys,
                "the user still owns objects, such as certificates; delete them first",
            ));
        }
        if user.content.role == Role::Admin && admins(txn)?.len() < 2 {
            return Err(Denial::new(RefusalCode::LastAdmin, "the last admin can't be deleted"));
        }
        let id = UserId(user.id.0);
        match user.content.role {
            Role::Admin => reachability::check_reachable_without(txn, id)?,
            Role::CryptoUser => reachability::check_keys_of(txn, id, ApproverLoss::User(id))?,
            Role::ApplianceUser => {}
        }
        machine_uids::delete_for_user(txn, id)?;
        device_records::delete_binding(txn, id)?;
        user_lists::delete_for_user(txn, id)?;
        if let Some(record) = txn.load_sealed(WrongPasswords::KIND, user.id)? {
            txn.delete::<WrongPasswords>(user.id, record.version);
        }
        txn.delete::<User>(user.id, user.version);
        Ok(())
    })
}

/// Changes the acting user's own password. Returns the session that this connection continues with;
/// all other connections of the user are logged out.
pub(crate) fn change_own_password(
    engine: &Engine,
    permission: &Permission,
    request: &UserChangePassword,
    session: &Session,
    now: Now,
) -> Result<Session, Denial> {
    let actor = permission.actor()?;
    let Some(current) = &request.current else {
        return Err(Denial::bad_credentials("no current password was given"));
    };
    let name = {
        let snapshot = engine.snapshot();
        let user = snapshot
            .users
            .get(&actor)
            .ok_or_else(|| Denial::session_ended("the user was deleted"))?;
        (*user.name).clone()
    };
    let new = password::hash(request.new.expose(), engine.options.password_cost)?;
    let VerifiedUser { id, credential, .. } =
        login::check_password(engine, &name, current.expose(), now)?;
    if id != actor {
        return Err(Denial::session_ended("the user was deleted"));
    }
    let mut new = Some(new);
    let credential = engine.transact(|txn| {
        let user = txn.load::<User>(user_record(id))?.ok_or_else(Denial::no_user)?;
        if user.content.credential != credential {
            return Err(Denial::bad_credentials("the password was changed meanwhile"));
        }
        set_password(txn, user, &mut new, engine, request.new.expose())
    })?;
    Ok((*session).with_credential(credential))
}

/// Sets another user's password, which also unlocks the account.
pub(crate) fn change_others_password(
    engine: &Engine,
    permission: &Permission,
    request: &UserChangePassword,
) -> Result<(), Denial> {
    let actor = permission.actor()?;
    let name = request.name.as_ref().ok_or_else(Denial::no_user)?;
    let mut new = Some(password::hash(request.new.expose(), engine.options.password_cost)?);
    engine.transact_as(permission, |txn| {
        check_exists(txn, actor)?;
        let user = find(txn, name)?.ok_or_else(Denial::no_user)?;
        set_password(txn, user, &mut new, engine, request.new.expose()).map(|_| ())
    })
}

/// Sets or removes the uid whose processes on this machine may log in as this user. Ends the user's
/// sessions, which processes of the old uid may have.
pub(crate) fn set_peer_uid(
    engine: &Engine,
    permission: &Permission,
    request: &UserSetPeerUid,
) -> Result<UserInfo, Denial> {
    let actor = permission.actor()?;
    let machine = engine.options.machine();
    engine.transact_as(permission, |txn| {
        check_exists(txn, actor)?;
        let mut user = find(txn, &request.name)?.ok_or_else(Denial::no_user)?;
        let id = UserId(user.id.0);
        machine_uids::set(txn, machine, id, &mut user.content, request.peer_uid)?;
        user.content.credential += 1;
        if user.content.password.is_none() && request.peer_uid.is_none() {
            let uids = machine_uids::all_for_user(txn, id, &user.content)?;
            if uids.iter().all(|(other, _)| *other == machine) {
                return Err(no_credential());
            }
        }
        put(txn, id, Some(user.version), &user.content)?;
        let known = CachedUser::from(&user.content).info(id);
        Ok(UserInfo { peer_uid: request.peer_uid, ..known })
    })
}

/// Ends all sessions of a user, on every replica.
pub(crate) fn log_out(
    engine: &Engine,
    permission: &Permission,
    request: &UserLogout,
) -> Result<(), Denial> {
    let actor = permission.actor()?;
    engine.transact(|txn| {
        check_exists(txn, actor)?;
        let mut user = find(txn, &request.name)?.ok_or_else(Denial::no_user)?;
        user.content.credential += 1;
        put(txn, UserId(user.id.0), Some(user.version), &user.content)
    })
}

/// In the transaction, sets a password. Returns the new `credential` counter.
fn set_password(
    txn: &mut Transaction<'_>,
    mut user: PlainRecord<User>,
    prepared: &mut Option<PasswordHash>,
    engine: &Engine,
    new: &[u8],
) -> Result<u64, Denial> {
    user.content.password = Some(match prepared.take() {
        Some(hash) => hash,
        None => password::hash(new, engine.options.password_cost)?,
    });
    user.content.credential += 1;
    user.content.attempts = 0;
    put(txn, UserId(user.id.0), Some(user.version), &user.content)?;
    Ok(user.content.credential)
}

/// Returns the denial for a change that would leave the user without a way to log in.
fn no_credential() -> Denial {
    Denial::new(RefusalCode::NoCredential, "a user needs a password or a peer uid")
}

/// A user that an earlier attempt of the request created.
struct CreatedUser {
    user: PlainRecord<User>,
    /// The reply to the request.
    info: UserInfo,
    /// The uids that log in as the user. The request may have been executed on another machine.
    uids: Vec<(u16, u32)>,
}

impl CreatedUser {
    fn find(
        txn: &mut Transaction<'_>,
        machine: u16,
        created_by: (UserId, IdempotencyKey),
    ) -> Result<Option<Self>, Denial> {
        let Some(user) = find_created(txn, created_by)? else { return Ok(None) };
        let id = UserId(user.id.0);
        let info = machine_uids::info(txn, machine, id, &user.content)?;
        let uids = machine_uids::all_for_user(txn, id, &user.content)?;
        Ok(Some(Self { user, info, uids }))
    }
}

/// Answers a repeated request: with the user that it created, or with a refusal if it differs from
/// the first one.
fn replay_create(request: &UserCreate, created: CreatedUser) -> Result<UserInfo, Denial> {
    let user = &created.user.content;
    // The password is compared only if it was not changed since. Otherwise the admin who created a
    // user could guess the user's own password without a limit.
    let has_initial_credentials = user.credential == User::FIRST_CREDENTIAL;
    let same_password = match (&user.password, &request.password) {
        _ if !has_initial_credentials => true,
        (Some(stored), Some(password)) => password::verify(stored, password.expose())?,
        (None, None) => true,
        _ => false,
    };
    let same_uid = match request.peer_uid {
        Some(requested) => created.uids.iter().any(|(_, uid)| *uid == requested),
        None => created.uids.is_empty(),
    };
    if same_password && same_uid && (&user.name, user.role) == (&request.name, request.role) {
        Ok(created.info)
    } else {
        Err(Denial::new(
            RefusalCode::AlreadyExists,
            "this idempotency key was used to create another user",
        ))
    }
}
