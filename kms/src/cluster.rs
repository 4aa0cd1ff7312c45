//! The cluster as the gateway sees it: engines, records and keys. The gateway has no state of its
//! own, only caches.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use keycore_client::{Error as ClientError, Pool};
use keycore_wire::{AuditContext, Hash, KeyId, Operation, SignData, SignInContext, SignMechanism};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use crate::config::Config;
use crate::error::Result;

mod engines;
mod key;
mod lifecycle;
mod records;
mod versions;

pub(crate) use engines::EnginesError;
pub(crate) use key::{Key, Material};

/// The first key of SigV4's derivation; none if the secret is gone or disabled.
type DayKey = Option<Rc<[u8]>>;

/// A day key and when it was asked for. It is locked meanwhile, so that one request asks for all.
type Derivation = Rc<Mutex<Option<(DayKey, Instant)>>>;

/// What all requests share.
pub(crate) struct Gateway {
    pub(crate) config: Config,
    pub(crate) pool: Pool,
    records: records::Cache,
    versions: versions::Cache,
    /// At most two days for each access key, because no other days pass the check of the time.
    day_keys: RefCell<HashMap<(KeyId, String), Derivation>>,
}

impl Gateway {
    /// Begins to connect to the engines, which need not be running yet.
    pub(crate) fn start(config: Config) -> core::result::Result<Rc<Self>, EnginesError> {
        Ok(Rc::new(Self {
            pool: engines::connect(&config.hsm)?,
            config,
            records: records::Cache::new(),
            versions: versions::Cache::new(),
            day_keys: RefCell::default(),
        }))
    }

    /// The cluster, for work that may take so long from now.
    pub(crate) fn within(&self, time: Duration) -> Cluster<'_> {
        let began = Instant::now();
        Cluster { gateway: self, began, deadline: began + time }
    }

    /// Drops the keys that check signatures. Records go too: a store that was restored from a
    /// backup may differ without saying so.
    pub(crate) fn forget(&self) {
        self.day_keys.take();
        self.records.clear();
    }
}

/// The way to the cluster for one request or task.
#[derive(Clone, Copy)]
pub(crate) struct Cluster<'a> {
    pub(crate) gateway: &'a Gateway,
    began: Instant,
    pub(crate) deadline: Instant,
}

impl Cluster<'_> {
    pub(crate) async fn ask<T: Operation>(self, operation: &T) -> Result<T::Reply> {
        Ok(self.gateway.pool.call(operation, self.deadline).await?)
    }

    /// An engine derives it, so that the secret of an access key never is in this process.
    pub(crate) async fn day_key(self, secret: KeyId, day: &str) -> Result<DayKey> {
        let name = (secret, day.to_owned());
        let derivation = Rc::clone(self.gateway.day_keys.borrow_mut().entry(name).or_default());
        let mut known = self.turn(&derivation).await?;
        // A secret that is missing may be on its way from another machine, or be enabled again.
        if let Some((key, asked)) = &*known
            && (key.is_some() || asked.elapsed() < records::MAX_AGE)
        {
            return Ok(key.clone());
        }
        let mechanism = SignMechanism::Hmac(Hash::Sha256);
        let request = SignData { key: secret, mechanism, prehashed: false, data: day.as_bytes() };
        let key = match self.ask(&SignInContext { context: own("DeriveDayKey"), request }).await {
            Ok(signature) => Some(signature.bytes.into()),
            Err(error) if error.is_disagreement() => None,
            Err(error) => return Err(error),
        };
        *known = Some((key.clone(), Instant::now()));
        Ok(key)
    }

    async fn turn<T>(self, lock: &Mutex<T>) -> Result<MutexGuard<'_, T>> {
        Ok(timeout_at(self.deadline, lock.lock())
            .await
            .map_err(|_| ClientError::DeadlineExceeded)?)
    }
}

/// The audit context of what the gateway does for itself.
fn own(action: &str) -> AuditContext<'_> {
    AuditContext { service: "kms", action, ..AuditContext::default() }
}

pub(crate) fn random() -> Result<[u8; 16]> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes)?;
    Ok(bytes)
}
