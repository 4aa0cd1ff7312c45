//! Changes the unseal method to custodians, in two steps. First the shares are created and handed
//! out, while the old method is still in force. Then an admin confirms with enough shares that the
//! custodians have them, and the method changes. So the cluster can be unsealed at any moment, even
//! after a crash.
//!
//! Between the two steps the store keeps no secret: the wrapping key is derived from the shares in
//! the confirmation.

use core::time::Duration;

use keycore_backup::{Share, SharePurpose};
use keycore_wire::{
    ClusterStatus, ConfirmCustodians, PrepareCustodians, PreparedCustodians, UnixMillis,
    UnsealMethod,
};

use super::change::rewrap_with;
use super::{new_method, wrong_share_or_secret};
use crate::cluster::lifecycle;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::records::SINGLETON_ID;
use crate::store::transaction::Transaction;
use crate::store::user_index;
use crate::store::wrapped_ring::PreparedShares;

/// Time allowed for distributing new shares to the custodians and confirming them.
const CONFIRM_TIMEOUT: Duration = Duration::from_hours(24);

impl PreparedShares {
    fn expires_at(&self) -> UnixMillis {
        self.made_at.plus(CONFIRM_TIMEOUT)
    }
}

/// Creates shares. They replace shares that were prepared before.
pub(crate) fn prepare(
    engine: &Engine,
    permission: &Permission,
    request: PrepareCustodians,
    now: Now,
) -> Result<PreparedCustodians, Denial> {
    engine.self_tests.check_rng_health()?;
    let PrepareCustodians { needed, of } = request;
    let mut created =
        new_method(UnsealMethod::Custodians { needed, of }, None, engine.options.unseal_cost)?;
    let method = created.prepared().map_err(|error| Denial::internal(error.to_string()))?;
    let prepared = PreparedShares { made_at: now.wall, method };
    let admin = permission.actor()?;
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        let before = txn.load::<PreparedShares>(SINGLETON_ID)?.map(|found| found.version);
        txn.put(SINGLETON_ID, before, &prepared, Vec::new(), None)
    })?;
    Ok(PreparedCustodians {
        shares: core::mem::take(&mut created.shares),
        expires_at: prepared.expires_at(),
    })
}

/// Changes the method to custodians, if these shares were prepared.
pub(crate) fn confirm(
    engine: &Engine,
    permission: &Permission,
    request: &ConfirmCustodians,
    now: Now,
) -> Result<ClusterStatus, Denial> {
    let shares = parse(&request.shares)?;
    let [first, ..] = &shares[..] else { return Err(Denial::malformed("no share was given")) };
    let split = first.split_id();
    // If there are more shares than needed, all of them must be consistent.
    let secret =
        Share::combine(&shares).map_err(|error| wrong_share_or_secret(error.to_string()))?;
    let admin = permission.actor()?;
    let internal = |error: crate::error::UnsealError| Denial::internal(error.to_string());
    let forged = || wrong_share_or_secret("one of the shares is forged");
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        let wrapped = txn.cluster()?;
        if wrapped.split_id() == Some(split) {
            // The change was made already, and the reply was lost.
            return if wrapped.is_opened_by(&*secret).map_err(internal)? {
                Ok(())
            } else {
                Err(forged())
            };
        }
        let prepared = txn.load::<PreparedShares>(SINGLETON_ID)?;
        let prepared = prepared.filter(|found| {
            found.content.method.split_id() == Some(split) && now.wall < found.content.expires_at()
        });
        let Some(prepared) = prepared else {
            return Err(Denial::cluster_state(
                "these shares can no longer be confirmed: they expired after a day, newer shares \
                 were prepared, or another method was chosen; start again",
            ));
        };
        let method =
            prepared.content.method.complete(&secret).map_err(internal)?.ok_or_else(forged)?;
        if shares.iter().any(|share| !method.has_share(share.index())) {
            return Err(forged());
        }
        txn.delete::<PreparedShares>(SINGLETON_ID, prepared.version);
        rewrap_with(txn, &method, now)
    })?;
    lifecycle::status(engine, permission)
}

fn parse(shares: &[keycore_wire::Secret]) -> Result<Vec<Share>, Denial> {
    let parsed = shares.iter().map(|share| match share.expose() {
        text if text.len() <= Share::MAX_TEXT => Share::parse(SharePurpose::Unseal, text),
        _ => Err(keycore_backup::ShareError::Unreadable(SharePurpose::Unseal)),
    });
    parsed.collect::<Result<_, _>>().map_err(|error| wrong_share_or_secret(error.to_string()))
}

/// In the transaction, discards the prepared shares, if there are any.
pub(super) fn discard_prepared(txn: &mut Transaction<'_>) -> Result<(), Denial> {
    if let Some(prepared) = txn.load::<PreparedShares>(SINGLETON_ID)? {
        txn.delete::<PreparedShares>(SINGLETON_ID, prepared.version);
    }
    Ok(())
}

impl Engine {
    /// Deletes prepared shares that can't be confirmed any more.
    pub(crate) fn expire_prepared_shares(&self, now: Now) -> Result<(), Denial> {
        self.transact(|txn| {
            let clock = self.clock.trust_at(now, txn);
            match txn.load::<PreparedShares>(SINGLETON_ID)? {
                Some(found) if clock.is_over(found.content.expires_at(), found.version) => {
                    discard_prepared(txn)
                }
                _ => Ok(()),
            }
        })
    }
}
