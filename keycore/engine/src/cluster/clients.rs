//! Admits, lists and removes the remote clients of a cluster. `state/admission.rs` enforces the
//! result.

use keycore_audit::Peer;
use keycore_wire::{
    AdmitClient, ClientInfo, ClientName, ClientPage, ListClients, MAX_PAGE, RefusalCode,
    RemoveClient, Role, TRUST_ANCHOR_USER, UserId,
};

use crate::denial::Denial;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::client_records::{AdmissionRequired, ClientRecord, record_id};
use crate::store::read::PlainRecord;
use crate::store::records::{SINGLETON_ID, User};
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Maximum number of clients, including removed ones. Every engine keeps them in memory.
const MAX_CLIENTS: u64 = 100_000;

/// Returns a page of clients.
pub(crate) fn list(
    engine: &Engine,
    _permission: &Permission,
    request: ListClients,
) -> Result<ClientPage, Denial> {
    let limit = usize::from(MAX_PAGE);
    let (required, mut found) = engine.transact(|txn| {
        let required = txn.load::<AdmissionRequired>(SINGLETON_ID)?;
        Ok((required, txn.scan::<ClientRecord>(None, request.after.map(record_id), limit + 1)?))
    })?;
    let more = found.len() > limit;
    found.truncate(limit);
    let identity = engine.cluster_identity();
    let previous = identity.as_ref().and_then(|identity| identity.previous());
    let snapshot = engine.snapshot();
    let mut clients = Vec::new();
    for PlainRecord { content, .. } in found {
        let ClientRecord { name, certificate, trust_anchor, user, is_removed, is_replaced } =
            content;
        let user = snapshot.users.get(&user).map(|user| (*user.name).clone());
        clients.push(ClientInfo { name, certificate, trust_anchor, user, is_removed, is_replaced });
    }
    Ok(ClientPage {
        previous_anchor: previous.map(|it| it.trust_anchor().to_vec()).unwrap_or_default(),
        trust_anchor: identity.map(|it| it.trust_anchor().to_vec()).unwrap_or_default(),
        enforced_by: required.is_some().then(|| machine_numbers(engine)),
        clients,
        more,
    })
}

/// Admits a client, unless an earlier request has.
pub(crate) fn admit(
    engine: &Engine,
    permission: &Permission,
    request: &AdmitClient,
    peer: Option<Peer>,
) -> Result<(), Denial> {
    check_is_trust_anchor(engine, permission, peer)?;
    engine.transact(|txn| {
        let user = user_index::find(txn, &request.user)?.ok_or_else(Denial::no_user)?;
        if user.content.role != Role::CryptoUser || request.user.as_str() == TRUST_ANCHOR_USER {
            let detail = format!("a client can't log in as {}", request.user);
            return Err(Denial::new(RefusalCode::PermissionDenied, detail));
        }
        let client = ClientRecord {
            name: request.name.clone(),
            certificate: request.certificate,
            trust_anchor: request.trust_anchor,
            user: UserId(user.id.0),
            is_removed: false,
            is_replaced: false,
        };
        let id = record_id(request.certificate);
        match txn.load::<ClientRecord>(id)? {
            Some(existing) if existing.content == client => Ok(()),
            Some(PlainRecord { content: existing, .. }) => {
                let state = if existing.is_removed { "was removed" } else { "is admitted" };
                let detail = format!("this certificate {state} as {}", existing.name);
                Err(Denial::new(RefusalCode::AlreadyExists, detail))
            }
            None if txn.count::<ClientRecord>(None)? >= MAX_CLIENTS => {
                let detail = format!("a cluster records at most {MAX_CLIENTS} clients");
                Err(Denial::new(RefusalCode::LimitReached, detail))
            }
            None => txn.put(id, None, &client, Vec::new(), None),
        }
    })
}

/// Removes the clients with a name, and ends the sessions of their users.
pub(crate) fn remove(
    engine: &Engine,
    permission: &Permission,
    request: &RemoveClient,
    peer: Option<Peer>,
) -> Result<(), Denial> {
    check_is_trust_anchor(engine, permission, peer)?;
    engine.transact(|txn| {
        let mut users = Vec::new();
        for PlainRecord { id, version, content: client } in find_named(txn, &request.name)? {
            if !users.contains(&client.user) {
                users.push(client.user);
            }
            if !client.is_removed {
                let removed = ClientRecord { is_removed: true, ..client };
                txn.put(id, Some(version), &removed, Vec::new(), None)?;
            }
        }
        if users.is_empty() {
            return Err(Denial::new(RefusalCode::NotFound, "no client has this name"));
        }
        for id in users {
            if let Some(mut user) = txn.load::<User>(user_record(id))? {
                user.content.credential += 1;
                user_index::put(txn, id, Some(user.version), &user.content)?;
            }
        }
        Ok(())
    })
}

/// Records which of its certificates the calling machine uses.
pub(crate) fn confirm_certificate(
    engine: &Engine,
    _permission: &Permission,
    peer: Option<Peer>,
) -> Result<(), Denial> {
    let not_admitted = || Denial::new(RefusalCode::PermissionDenied, "this is no admitted client");
    let own = engine.client_record(peer).ok_or_else(not_admitted)?;
    engine.transact(|txn| {
        let mut admitted = find_named(txn, &own.name)?;
        admitted.retain(|client| !client.content.is_removed);
        if admitted.iter().all(|client| client.content.certificate != own.certificate) {
            return Err(not_admitted());
        }
        for PlainRecord { id, version, content: client } in admitted {
            let is_replaced = client.trust_anchor != own.trust_anchor;
            // Another certificate from the same anchor is that of an unused join file.
            let is_removed = !is_replaced && client.certificate != own.certificate;
            if is_removed || is_replaced != client.is_replaced {
                let changed = ClientRecord { is_removed, is_replaced, ..client };
                txn.put(id, Some(version), &changed, Vec::new(), None)?;
            }
        }
        Ok(())
    })
}

/// Makes all engines refuse the clients that have no record.
pub(crate) fn require_admission(
    engine: &Engine,
    permission: &Permission,
    peer: Option<Peer>,
) -> Result<(), Denial> {
    check_is_trust_anchor(engine, permission, peer)?;
    engine.transact(|txn| {
        if txn.load::<AdmissionRequired>(SINGLETON_ID)?.is_some() {
            return Ok(());
        }
        txn.put(SINGLETON_ID, None, &AdmissionRequired::default(), Vec::new(), None)
    })
}

/// Returns the numbers of all machines. Without a shared store, this is the only one.
fn machine_numbers(engine: &Engine) -> Vec<u16> {
    let machines = engine.machines();
    if machines.is_empty() {
        return vec![engine.options.machine()];
    }
    machines.iter().map(|status| status.machine).collect()
}

fn find_named(
    txn: &mut Transaction<'_>,
    name: &ClientName,
) -> Result<Vec<PlainRecord<ClientRecord>>, Denial> {
    let mut named = Vec::new();
    let mut after = None;
    loop {
        let page = txn.scan::<ClientRecord>(None, after, usize::from(MAX_PAGE))?;
        let Some(last) = page.last() else { return Ok(named) };
        after = Some(last.id);
        named.extend(page.into_iter().filter(|client| client.content.name == *name));
    }
}

/// Admitting a client gives it another user's keys. So the user's name is not enough: the process
/// must also have the engine's own uid, which only root can assume.
fn check_is_trust_anchor(
    engine: &Engine,
    permission: &Permission,
    peer: Option<Peer>,
) -> Result<(), Denial> {
    let actor = permission.actor()?;
    let has_own_uid =
        matches!(peer, Some(Peer::Local { uid, .. }) if Some(uid) == engine.options.uid);
    let snapshot = engine.snapshot();
    match snapshot.users.get(&actor) {
        Some(user) if has_own_uid && user.name.as_str() == TRUST_ANCHOR_USER => Ok(()),
        _ => Err(Denial::new(
            RefusalCode::PermissionDenied,
            "only hsm setup on a key machine can change the admitted clients",
        )),
    }
}
