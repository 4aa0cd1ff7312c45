//! Fetches a user's certificates and public keys before the login.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cryptoki_sys::CK_SLOT_ID;
use keycore_wire::{ListPublicObjects, PublicObjectPage, RefusalCode, UserName};

use crate::fault::Result;
use crate::level::Level;
use crate::module::Module;
use crate::objects::list::Filter;
use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::objects::{Key, ObjectCache};

/// How long a failed listing is not repeated. Applications search many times in a row.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl Module {
    /// Returns the public objects that match `filter`, or `None` if the engines don't show them to
    /// this process. Public keys of key pairs are included if `with_keys` is set.
    pub(super) fn public_objects(
        &self,
        slot: CK_SLOT_ID,
        filter: &Filter,
        with_keys: bool,
    ) -> Result<Option<Vec<UniqueId>>> {
        let (user, failed_at) = self.with(|library| {
            let slot = library.slot(slot)?;
            Ok((slot.login.user().cloned(), slot.public_list_failed_at))
        })?;
        let Some(user) = user else {
            let text = "certificates and public keys can't be found before a login, because the \
                        [[slot]] in pkcs11.toml names no user";
            self.log_message(Level::Info, text);
            return Ok(None);
        };
        if failed_at.is_some_and(|failed_at| failed_at.elapsed() < RETRY_INTERVAL) {
            return Ok(None);
        }
        let listed = self.fetch_public(&user, filter, with_keys).inspect_err(|fault| {
            let advice = match fault.refusal {
                Some(RefusalCode::NotFound) => {
                    format!(
                        ". If the program needs them, run `hsm --user {user} user public-readers \
                         --add uid:UID` with the program's uid"
                    )
                }
                _ => String::new(),
            };
            let text = format!(
                "certificates and public keys can't be found before a login: {fault}{advice}"
            );
            self.log_message(Level::Warn, text);
        });
        self.with(|library| {
            let slot_state = library.slot(slot)?;
            slot_state.public_list_failed_at = listed.is_err().then(Instant::now);
            // Another thread may have logged in meanwhile, even as another user.
            let (Ok(listed), false) = (listed, slot_state.login.is_logged_in()) else {
                return Ok(None);
            };
            library.forget_other_users_objects(slot, &user);
            Ok(Some(add_to_cache(&mut library.slot(slot)?.cache, listed)))
        })
    }

    /// Fetches all pages, on a connection without a login.
    fn fetch_public(
        &self,
        user: &UserName,
        filter: &Filter,
        with_keys: bool,
    ) -> Result<PublicObjectPage> {
        let (id, label) = match filter {
            Filter::WithId(id) => (Some(id.clone()), None),
            Filter::WithLabel(label) => (None, Some(label.clone())),
            Filter::All | Filter::ChangedSince(_) => (None, None),
        };
        let mut request = ListPublicObjects {
            user: user.clone(),
            of_key_pairs: with_keys,
            id,
            label,
            after: None,
        };
        let mut client = self.engines()?.connect(None, self.deadline()?)?;
        let mut all = PublicObjectPage::default();
        loop {
            let page = client.call_until(&request, self.deadline()?)?;
            all.keys.extend(page.keys);
            all.objects.extend(page.objects);
            request.after = page.next;
            if page.next.is_none() && !core::mem::take(&mut request.of_key_pairs) {
                return Ok(all);
            }
        }
    }
}

/// Caches the listed objects, and returns their ids in the order of other searches.
fn add_to_cache(cache: &mut ObjectCache, mut listed: PublicObjectPage) -> Vec<UniqueId> {
    listed.keys.sort_by_key(|details| {
        (details.key.info.retired_until.is_some(), details.key.info.created_at)
    });
    listed.objects.sort_by_key(|object| object.created_at);
    let mut ids = Vec::new();
    for details in listed.keys {
        let id = details.key.info.id;
        let key = match cache.keys.get(id) {
            // Handles of the private key outlive a login, so keep what is known about it.
            Some(known) => {
                let mut public = details.public;
                let listed = details.key.names;
                public.names.id =
                    public.names.id.or(listed.id.filter(|id| id.as_bytes() != known.id));
                public.names.label = public
                    .names
                    .label
                    .or(listed.label.filter(|label| label.as_str() != known.label));
                Key { public, ..Key::clone(known) }
            }
            None => details.into(),
        };
        cache.keys.set_public(Arc::new(key));
        ids.push(UniqueId::Key(id, KeyPart::Public));
    }
    for object in listed.objects {
        ids.push(UniqueId::Stored(object.id));
        cache.stored.set_public(Arc::new(object));
    }
    ids
}
