//! Engine queries that several commands share.

use hsm_certs::ObjectStore;
use keycore_client::Error;
use keycore_wire::{
    FindKey, KeyInfo, KeySelector, MAX_PAGE, ObjectInfo, ObjectsWanted, Operation, RefusalCode,
    SpkiSha256, UserInfo, UserList,
};

use crate::connection::LoggedIn;
use crate::failure::Failure;

/// Returns the private key of this public key; `None` if the user may use no such key.
pub(crate) fn key_by_spki(engine: &LoggedIn, spki: &[u8]) -> Result<Option<KeyInfo>, Failure> {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, spki);
    let hash = SpkiSha256(hash.as_ref().try_into().map_err(|_| Failure::NoRandom)?);
    match engine.call(&FindKey { key: KeySelector::SpkiSha256(hash) }) {
        Err(Failure::Engine(Error::Refused(refusal))) if refusal.code == RefusalCode::NotFound => {
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// All pages of a list.
pub(crate) fn list_objects(
    engine: &LoggedIn,
    which: &ObjectsWanted,
) -> Result<Vec<ObjectInfo>, Failure> {
    let mut objects = Vec::new();
    engine.client.each_page(which, &mut |page| objects.extend(page.objects))?;
    Ok(objects)
}

/// All users, of which `ask` fetches a page.
pub(crate) fn list_users(
    ask: impl Fn(&UserList) -> Result<<UserList as Operation>::Reply, Failure>,
) -> Result<Vec<UserInfo>, Failure> {
    let mut users: Vec<UserInfo> = Vec::new();
    loop {
        let after = users.last().map(|user| user.id);
        let page = ask(&UserList { after, limit: MAX_PAGE })?;
        let more = page.more && !page.users.is_empty();
        users.extend(page.users);
        if !more {
            return Ok(users);
        }
    }
}
