//! Lists a user's own and shared keys, with their given names and public keys.

use keycore_store::{RecordId, Revision};
use keycore_wire::{
    GivenId, GivenLabel, KeyId, KeyLabel, KeysWanted, ListNamedKeys, MAX_PAGE, NamedKey,
    NamedKeyPage, Role, UserId,
};

use crate::approval::key::may_use;
use crate::denial::Denial;
use crate::keys::sharing::for_sharee;
use crate::keys::{given_names, label_tag};
use crate::page::Page;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::key_index::{self, key_record, pair_record};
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
    let user = permission.actor()?;
    let others = match request.which {
        KeysWanted::WithLabel(_) => other_crypto_users(engine, user),
        _ => Vec::new(),
    };
    engine.transact(|records| {
        let own = records.keys().group_tag(TagKind::KeyOwner, &user.0);
        let shared = records.keys().group_tag(TagKind::KeyShares, &user.0);
        let shares = records.count::<KeyShare>(Some(&shared))?;
        let total = records.count::<PublicKeyPart>(Some(&own))? + shares;
        let mut list = KeyLister { records, permission, user, after: request.after };
        let results = match &request.which {
            KeysWanted::All => list.all()?,
            KeysWanted::ChangedSince(since) => list.changed(Revision(*since))?,
            KeysWanted::One(id) => list.visible([*id])?,
            KeysWanted::WithId(id) => list.with_id(id)?,
            KeysWanted::WithLabel(label) => {
                list.with_label(label, if shares == 0 { &[] } else { &others })?
            }
            KeysWanted::OfSession => list.session_keys()?,
        };
        let mut page = Page::new(request.limit);
        let mut revision = records.revision();
        for ListEntry { version, id, key } in results {
            let key = match key {
                Some(key) => key,
                None => load(records, id)?,
            };
            if !page.add(named(records, user, key)?) {
                break;
            }
            if matches!(request.which, KeysWanted::ChangedSince(_)) {
                revision = version;
            }
        }
        if !page.more {
            revision = records.revision();
        }
        Ok(NamedKeyPage { keys: page.entries, more: page.more, revision: revision.0, total })
    })
}

/// Finds the keys that match a list request, starting after the previous page.
struct KeyLister<'a, 'b> {
    records: &'a mut Transaction<'b>,
    permission: &'a Permission,
    user: UserId,
    after: Option<KeyId>,
}

impl KeyLister<'_, '_> {
    fn all(&mut self) -> Result<Vec<ListEntry>, Denial> {
        let Self { records, user, after, .. } = self;
        let own = records.keys().group_tag(TagKind::KeyOwner, &user.0);
        let shared = records.keys().group_tag(TagKind::KeyShares, &user.0);
        let mut results: Vec<_> = records
            .scan::<PublicKeyPart>(Some(&own), after.map(key_record), SCAN_LIMIT)?
            .into_iter()
            .map(|key| ListEntry::loaded(key.version, key.content))
            .collect();
        let cursor = after.map(|after| pair_record(after, *user));
        let shares = records.scan::<KeyShare>(Some(&shared), cursor, SCAN_LIMIT)?;
        results.extend(
            shares.into_iter().map(|share| ListEntry::unloaded(share.version, share.content.key)),
        );
        results.sort_by_key(|listed| listed.id);
        Ok(results)
    }

    fn changed(&mut self, since: Revision) -> Result<Vec<ListEntry>, Denial> {
        let Self { records, user, after, .. } = self;
        let own = records.keys().group_tag(TagKind::KeyOwner, &user.0);
        let shared = records.keys().group_tag(TagKind::KeyShares, &user.0);
        let mut results: Vec<_> = records
            .scan_changed::<PublicKeyPart>(&own, since, after.map(key_record), SCAN_LIMIT)?
            .into_iter()
            .map(|key| ListEntry::loaded(key.version, key.content))
            .collect();
        let cursor = after.map(|after| pair_record(after, *user));
        let shares = records.scan_changed::<KeyShare>(&shared, since, cursor, SCAN_LIMIT)?;
        results.extend(
            shares.into_iter().map(|share| ListEntry::unloaded(share.version, share.content.key)),
        );
        // Leave changes made since this transaction began to the next list. Otherwise the returned
        // revision could skip changes that this list lacks.
        results.retain(|listed| listed.version <= records.revision());
        results.sort_by_key(|listed| (listed.version, listed.id));
        Ok(results)
    }

    /// Finds keys by their given id, and the key with this key id if it has no given id.
    fn with_id(&mut self, id: &GivenId) -> Result<Vec<ListEntry>, Denial> {
        let mut results = self.by_name(TagKind::KeyGivenId, id.as_bytes())?;
        if let Ok(own_id) = <[u8; 16]>::try_from(id.as_bytes())
            && given_names::load(self.records, KeyId(own_id))?.id.is_none()
        {
            results.push(KeyId(own_id));
        }
        self.visible(results)
    }

    /// Finds keys by their given label, or by their own label if they have no given one. Own labels
    /// are unique per owner, so shared keys are found with one lookup for each of `others`.
    fn with_label(
        &mut self,
        label: &GivenLabel,
        others: &[UserId],
    ) -> Result<Vec<ListEntry>, Denial> {
        let mut results = self.by_name(TagKind::KeyGivenLabel, label.as_str().as_bytes())?;
        let Ok(label) = label.as_str().parse::<KeyLabel>() else { return self.visible(results) };
        for scope in self.scopes().chain(others.iter().map(|other| other.0)) {
            let tag = label_tag(self.records.keys(), &scope, &label);
            let key = self.records.find(&tag, |key: &PublicKeyPart| key.info.label == label)?;
            if let Some(key) = key
                && given_names::load(self.records, key.content.info.id)?.label.is_none()
            {
                results.push(key.content.info.id);
            }
        }
        self.visible(results)
    }

    fn session_keys(&mut self) -> Result<Vec<ListEntry>, Denial> {
        let Some(session) = self.permission.session_id() else { return Ok(Vec::new()) };
        let stored = self.records.load::<SessionKeys>(RecordId(session))?;
        self.visible(stored.map(|stored| stored.content.keys).unwrap_or_default())
    }

    /// Returns the scopes to search: the session, then the user.
    fn scopes(&self) -> impl Iterator<Item = [u8; 16]> + use<> {
        self.permission.session_id().into_iter().chain([self.user.0])
    }

    fn by_name(&mut self, kind: TagKind, name: &[u8]) -> Result<Vec<KeyId>, Denial> {
        let after = self.after.map(|after| after.0);
        let mut results = Vec::new();
        for scope in self.scopes() {
            results.extend(name_index::find(self.records, kind, scope, name, after, SCAN_LIMIT)?);
        }
        Ok(results.into_iter().map(KeyId).collect())
    }

    /// Loads the keys that the user may use, except those of other sessions.
    fn visible(&mut self, ids: impl IntoIterator<Item = KeyId>) -> Result<Vec<ListEntry>, Denial> {
        let mut ids: Vec<_> = ids.into_iter().filter(|id| Some(*id) > self.after).collect();
        ids.sort_unstable();
        let mut results = Vec::with_capacity(ids.len());
        for id in ids {
            let Some(key) = key_index::load(self.records, id)? else { continue };
            let is_in_session =
                key.content.session.is_none_or(|id| self.permission.session_id() == Some(id));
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
fn load(records: &mut Transaction<'_>, id: KeyId) -> Result<PublicKeyPart, Denial> {
    let key = key_index::load(records, id)?;
    let missing = || Denial::internal("a share in the store refers to a missing key");
    Ok(key.ok_or_else(missing)?.content)
}

/// Returns the key as this user may see it.
fn named(
    records: &mut Transaction<'_>,
    user: UserId,
    key: PublicKeyPart,
) -> Result<NamedKey, Denial> {
    if !may_use(&key, user) {
        return Err(Denial::internal("a share in the store is not valid"));
    }
    let names = given_names::load(records, key.info.id)?;
    let PublicKeyPart { info, spki, .. } = key;
    let info = if info.owner == user { info } else { for_sharee(info) };
    Ok(NamedKey { info, names, spki })
}

fn other_crypto_users(engine: &Engine, user: UserId) -> Vec<UserId> {
    let snapshot = engine.snapshot();
    let others = snapshot.users.iter().filter(|(_, known)| known.role == Role::CryptoUser);
    others.map(|(id, _)| *id).filter(|id| *id != user).collect()
}
