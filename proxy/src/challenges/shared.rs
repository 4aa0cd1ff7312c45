//! Shares TLS-ALPN-01 responses as objects in the engines, so that the CA may reach any proxy. An
//! object holds only the digest, which is not secret. Each proxy creates its own certificate,
//! because session keys can't be shared.

use std::sync::Arc;
use std::time::Duration;

use hsm_certs::StoredSite;
use keycore_client::Error;
use keycore_wire::{
    DeleteObject, GivenId, GivenLabel, ObjectClass, ObjectContent, ObjectId, ObjectInfo,
    PublicKeyReply, UnixMillis,
};
use rustls::sign::CertifiedKey;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::certificate;
use crate::config::Rate;
use crate::signing::keys::KeySource;
use crate::signing::{CertificateKeys, SharedObjects};
use crate::throttle::SharedBucket;
use crate::unix_time;

/// Rate limit for lookups in the engines. Any client can pose as a CA.
const MAX_LOOKUP_RATE: Rate = Rate::per_second(1_000);

/// The age in seconds after which a published answer is ignored. Otherwise an intruder could leave
/// an answer behind, and use it to obtain a certificate after being locked out.
const MAX_ANSWER_AGE: u64 = 3600;

/// The delay before a missing answer is looked up again. By then the engine has received it, or has
/// noticed that it is cut off. A CA validates only once.
const REPLICATION_DELAY: Duration = Duration::from_millis(1_250);

/// The answers of all proxies with the same crypto user.
pub(super) struct SharedAnswers {
    objects: Arc<dyn SharedObjects>,
    keys: Arc<dyn CertificateKeys>,
    budget: SharedBucket,
    /// This process's key for challenges that other proxies published. Generated on first use.
    key: Arc<Mutex<Option<PublicKeyReply>>>,
}

/// Deletes an answer's object when dropped.
pub(crate) struct Published {
    objects: Arc<dyn SharedObjects>,
    object: ObjectId,
}

impl SharedAnswers {
    pub(super) fn new(keys: &dyn KeySource) -> Option<Self> {
        let budget = SharedBucket::new(MAX_LOOKUP_RATE);
        let key = Arc::default();
        Some(Self { objects: keys.objects()?, keys: keys.certificate_keys()?, budget, key })
    }

    /// Stores the digest of a key authorization. Blocks. `None` if the name is too long.
    pub(super) fn publish(&self, name: &str, digest: [u8; 32]) -> Result<Option<Published>, Error> {
        let Some(label) = label(name) else { return Ok(None) };
        // An object that is replaced keeps its creation time, and would be ignored as too old.
        self.objects.delete_all(&self.objects.all_labelled(&label)?)?;
        let id = GivenId::default();
        let value = digest.to_vec();
        let attributes = Vec::new();
        let content = ObjectContent { class: ObjectClass::Data, id, label, value, attributes };
        let object = self.objects.put(&content)?.id;
        Ok(Some(Published { objects: Arc::clone(&self.objects), object }))
    }

    /// Returns a challenge certificate if any proxy has published a response for this name. Must be
    /// polled on a worker thread.
    pub(super) async fn find(&self, name: &str) -> Option<CertifiedKey> {
        self.budget.take().ok()?;
        let answer = self.look_up(label(name)?).await.ok()??;
        if is_expired(answer.created_at, unix_time::now()) {
            return None;
        }
        let digest = answer.content.value.try_into().ok()?;
        let name = name.parse().ok()?;
        let keys = Arc::clone(&self.keys);
        let mut session_key = Arc::clone(&self.key).lock_owned().await;
        let issue_certificate = move || {
            let certify =
                |key: &PublicKeyReply| certificate::issue(&*keys, key, &name, digest).ok();
            // The key is gone if its session has ended.
            session_key
                .as_ref()
                .and_then(certify)
                .or_else(|| certify(session_key.insert(certificate::generate_key(&*keys)?.ok()?)))
        };
        spawn_blocking(issue_certificate).await.ok()?
    }

    /// Whether the cluster has a site `name` that is renewed by ACME. If that can't be determined,
    /// it is assumed, so that a flood of lookups can't make orders fail.
    pub(super) async fn is_renewed(&self, name: &str) -> bool {
        let Some(label) = StoredSite::label(name) else { return false };
        if self.budget.take().is_err() {
            return true;
        }
        let Ok(object) = self.look_up(label).await else { return true };
        object.and_then(|object| StoredSite::from_content(&object.content)?.renewal).is_some()
    }

    async fn look_up(&self, label: GivenLabel) -> Result<Option<ObjectInfo>, Error> {
        let mut page = self.objects.look_up(label.clone()).await?;
        if page.objects.is_empty() && self.objects.may_lag() {
            sleep(REPLICATION_DELAY).await;
            page = self.objects.look_up(label).await?;
        }
        Ok(page.objects.pop())
    }
}

fn is_expired(created_at: UnixMillis, now: u64) -> bool {
    now.saturating_sub(created_at.0 / 1000) > MAX_ANSWER_AGE
}

fn label(name: &str) -> Option<GivenLabel> {
    format!("acme-tls:{name}").try_into().ok()
}

impl Drop for Published {
    fn drop(&mut self) {
        let objects = Arc::clone(&self.objects);
        let object = self.object;
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // If the deletion fails, the object expires, and the next order replaces it.
            drop(runtime.spawn_blocking(move || objects.delete(DeleteObject { object })));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_answer_expires_after_an_hour() {
        let created_at = UnixMillis(10_000_000);
        assert!(!is_expired(created_at, 9_000), "the engine's clock may be ahead");
        assert!(!is_expired(created_at, 13_600));
        assert!(is_expired(created_at, 13_601));
    }
}
