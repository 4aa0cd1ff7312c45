//! Lists a user's own and shared keys, with their application-assigned names and public keys.

use keycore_store::{RecordId, Revision};
use keycore_wire::{
    GivenId, GivenLabel, KeyFilter, KeyId, KeyLabel, ListNamedKeys, MAX_PAGE, NamedKey,
    NamedKeyPage, Role, UserId,
};
use serde::Serialize;

use crate::approval::key::may_use;
use crate::denial::Denial;
use crate::keys::sharing::for_sharee;
use crate::keys::{extension, given_names, label_tag};
use crate::page::Page;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::key_index::{self, key_record, key_user_record};
use crate::store::name_index;
use crate::store::records::{KeyShare, PublicKeyPart, SessionKeys};
use crate::store::seal::TagKind;
use crate::store::transaction::Transaction;

/// One more than a page holds, to detect whether more entries follow.
const SCAN_LIMIT: usize = MAX_PAGE as usize + 1;

/// A key that matches a list request.
struct ListEntry {
    /// The version of the record by which it was found.
    version: Revision,
    id: KeyId,
    /// The key's public record, if it is already loaded.
    key: Option<PublicKeyPart>,
}

/// Returns a page of keys.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: &ListNamedKeys,
) -> Result<NamedKeyPage, Denial> {
    let viewer = Viewer {
        user: permission.actor()?,
        session: permission.session_id(),
        finds_public_names: false,
    };
    let (page, revision, total) = list_as(engine, viewer, request, |_, key| Ok(key))?;
    Ok(NamedKeyPage { keys: page.entries, more: page.more, revision, total })
}

/// The user and the session whose keys are listed.
#[derive(Clone, Copy)]
pub(super) struct Viewer {
    pub(super) user: UserId,
    pub(super) session: Option<[u8; 16]>,
    /// Whether ids and labels also match those of public keys.
    pub(super) finds_public_names: bool,
}

/// Returns a page with an `entry` for each key, the revision up to which it is complete, and the
/// length of the unfiltered list.
pub(super) fn list_as<T: Serialize>(
    engine: &Engine,
    viewer: Viewer,
    request: &ListNamedKeys,
    entry: impl Fn(&mut Transaction<'_>, NamedKey) -> Result<T, Denial>,
) -> Result<(Page<T>, u64, u64), Denial> {
    let user = viewer.user;
    let others = match request.which {
        KeyFilter::WithLabel(_) => other_crypto_users(engine, user),
        _ => Vec::new(),
    };
    engine.transact(|txn| {
        let owner_tag = txn.keys().group_tag(TagKind::KeyOwner, &user.0);
        let shared = txn.keys().group_tag(TagKind::KeyShares, &user.0);
        let shares = txn.count::<KeyShare>(Some(&shared))?;
        let total = txn.count::<PublicKeyPart>(Some(&owner_tag))? + shares;
        let mut list = KeyLister { txn, viewer, user, after: request.after };
        let results = match &request.which {
            KeyFilter::All => list.all()?,
            KeyFilter::ChangedSince(since) => list.changed(Revision(*since))?,
            KeyFilter::One(id) => list.load_accessible([*id])?,
            KeyFilter::WithId(id) => list.find_by_id(id)?,
            KeyFilter::WithLabel(label) => {
                list.find_by_label(label, if shares == 0 { &[] } else { &others })?
            }
            KeyFilter::OfSession => list.session_keys()?,
        };
        let mut page = Page::new(request.limit);
        let mut revision = txn.revision();
        for ListEntry { version, id, key } in results {
            let key = match key {
                Some(key) => key,
                None => load(txn, id)?,
            };
            let key = to_named_key(txn, user, key)?;
            if !page.add(entry(txn, key)?) {
                break;
            }
            if matches!(request.which, KeyFilter::ChangedSince(_)) {
                revision = version;
            }
        }
        if !page.more {
            revision = txn.revision();
        }
        Ok((page, revision.0, total))
    })
}

/// Finds the keys that match a list request, starting after the previous page.
struct KeyLister<'a, 'b> {
    txn: &'a mut Transaction<'b>,
    viewer: Viewer,
    user: UserId,
    after: Option<KeyId>,
}

impl KeyLister<'_, '_> {
    fn all(&mut self) -> Result<Vec<ListEntry>, Denial> {
        let Self { txn, user, after, .. } = self;
        let owner_tag = txn.keys().group_tag(TagKind::KeyOwner, &user.0);
        let shared = txn.keys().group_tag(TagKind::KeyShares, &user.0);
        let mut results: Vec<_> = txn
            .scan::<PublicKeyPart>(Some(&owner_tag), after.map(key_record), SCAN_LIMIT)?
            .into_iter()
            .map(|key| ListEntry::loaded(key.version, key.content))
            .collect();
        let cursor = after.map(|after| key_user_record(after, *user));
        let shares = txn.scan::<KeyShare>(Some(&shared), cursor, SCAN_LIMIT)?;
        results.extend(
            shares.into_iter().map(|share| ListEntry::unloaded(share.version, share.content.key)),
        );
        results.sort_by_key(|listed| listed.id);
        Ok(results)
    }

    fn changed(&mut self, since: Revision) -> Result<Vec<ListEntry>, Denial> {
        let Self { txn, user, after, .. } = self;
        let owner_tag = txn.keys().group_tag(TagKind::KeyOwner, &user.0);
        let shared = txn.keys().group_tag(TagKind::KeyShares, &user.0);
        let mut results: Vec<_> = txn
            .scan_changed::<PublicKeyPart>(&owner_tag, since, after.map(key_record), SCAN_LIMIT)?
            .into_iter()
            .map(|key| ListEntry::loaded(key.version, key.content))
            .collect();
        let cursor = after.map(|after| key_user_record(after, *user));
        let shares = txn.scan_changed::<KeyShare>(&shared, since, cursor, SCAN_LIMIT)?;
        results.extend(
            shares.into_iter().map(|share| ListEntry::unloaded(share.version, share.content.key)),
        );
        // Leave changes made since this transaction began to the next list. Otherwise the returned
        // revision could skip changes that this list lacks.
        results.retain(|listed| listed.version <= txn.revision());
        results.sort_by_key(|listed| (listed.version, listed.id));
        Ok(results)
    }

    /// Finds keys by their application-assigned id. A key without one is matched by its key id.
    fn find_by_id(&mut self, id: &GivenId) -> Result<Vec<ListEntry>, Denial> {
        let mut results = self.by_name(TagKind::KeyGivenId, id.as_bytes())?;
        if let Ok(own_id) = <[u8; 16]>::try_from(id.as_bytes())
            && given_names::load(self.txn, KeyId(own_id))?.id.is_none()
        {
            results.push(KeyId(own_id));
        }
        self.load_accessible(results)
    }

    /// Finds keys by their application-assigned label. A key without one is matched by its key
    /// label. Key labels are unique per owner, so shared keys take one lookup for each user in
    /// `others`.
    fn find_by_label(
        &mut self,
        label: &GivenLabel,
        others: &[UserId],
    ) -> Result<Vec<ListEntry>, Denial> {
        let mut results = self.by_name(TagKind::KeyGivenLabel, label.as_str().as_bytes())?;
        let Ok(label) = label.as_str().parse::<KeyLabel>() else {
            return self.load_accessible(results);
        };
        for scope in self.scopes().chain(others.iter().map(|other| other.0)) {
            let tag = label_tag(self.txn.keys(), &scope, &label);
            let key = self.txn.find(&tag, |key: &PublicKeyPart| key.info.label == label)?;
            if let Some(key) = key
                && given_names::load(self.txn, key.content.info.id)?.label.is_none()
            {
                results.push(key.content.info.id);
            }
        }
        self.load_accessible(results)
    }

    fn session_keys(&mut self) -> Result<Vec<ListEntry>, Denial> {
        let Some(session) = self.viewer.session else { return Ok(Vec::new()) };
        let stored = self.txn.load::<SessionKeys>(RecordId(session))?;
        self.load_accessible(stored.map(|stored| stored.content.keys).unwrap_or_default())
    }

    /// Returns the scopes to search: the session, then the user.
    fn scopes(&self) -> impl Iterator<Item = [u8; 16]> + use<> {
        self.viewer.session.into_iter().chain([self.user.0])
    }

    fn by_name(&mut self, kind: TagKind, name: &[u8]) -> Result<Vec<KeyId>, Denial> {
        let after = self.after.map(|after| after.0);
        let mut results = Vec::new();
        let public = self.viewer.finds_public_names.then(|| extension::public_scope(self.user));
        for scope in self.scopes().chain(public) {
            results.extend(name_index::find(self.txn, kind, scope, name, after, SCAN_LIMIT)?);
        }
        Ok(results.into_iter().map(KeyId).collect())
    }

    /// Loads the keys that the user may use, except those of other sessions.
    fn load_accessible(
        &mut self,
        ids: impl IntoIterator<Item = KeyId>,
    ) -> Result<Vec<ListEntry>, Denial> {
        let mut ids: Vec<_> = ids.into_iter().filter(|id| Some(*id) > self.after).collect();
        ids.sort_unstable();
        ids.dedup();
        let mut results = Vec::with_capacity(ids.len());
        for id in ids {
            let Some(key) = key_index::load(self.txn, id)? else { continue };
            let is_in_session =
                key.content.session.is_none_or(|id| self.viewer.session == Some(id));
            if may_use(&key.content, self.user) && is_in_session {
                results.push(ListEntry::loaded(key.version, key.content));
            }
        }
        Ok(results)
    }
}

impl ListEntry {
    fn unloaded(version: Revision, id: KeyId) -> Self {
        Self { version, id, key: None }
    }

    fn loaded(version: Revision, key: PublicKeyPart) -> Self {
        Self { version, id: key.info.id, key: Some(key) }
    }
}

/// Reads a shared key. If it was deleted since its share was read, the transaction runs again.
fn load(txn: &mut Transaction<'_>, id: KeyId) -> Result<PublicKeyPart, Denial> {
    let key = key_index::load(txn, id)?;
    let missing = || Denial::internal("a share in the store refers to a missing key");
    Ok(key.ok_or_else(missing)?.content)
}

/// Returns the key as this user may see it.
fn to_named_key(
    txn: &mut Transaction<'_>,
    user: UserId,
    key: PublicKeyPart,
) -> Result<NamedKey, Denial> {
    if !may_use(&key, user) {
        return Err(Denial::internal("a share in the store is not valid"));
    }
    let names = given_names::load(txn, key.info.id)?;
    let PublicKeyPart { info, spki, .. } = key;
    let info = if info.owner == user { info } else { for_sharee(info) };
    Ok(NamedKey { info, names, spki })
}

fn other_crypto_users(engine: &Engine, user: UserId) -> Vec<UserId> {
    let snapshot = engine.snapshot();
    let others = snapshot.users.iter().filter(|(_, known)| known.role == Role::CryptoUser);
    others.map(|(id, _)| *id).filter(|id| *id != user).collect()
}
