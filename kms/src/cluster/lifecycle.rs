//! Finds, makes, rotates and removes keys. Callers have checked the permission.

use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{
    Alias, KeyRecord, KeySpec, KeyUsage, Record, Rotation, Stored, Uuid, idempotency_key_of,
};
use keycore_wire::{
    Attributes, CipherMechanism, Decrypt, DecryptInContext, DeleteKey, Encrypt, EncryptInContext,
    FindKey, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyId, KeyLabel, KeySelector, KeyState,
    KeyTemplate, PublicKey, RotateAndKeep, SetKeyState, StateChange,
};

use super::records::check_size;
use super::{Cluster, Key, Material, own, random};
use crate::clock;
use crate::error::{Except, Kind, Result};

/// A record without a key is left alone while it is this young: an engine on another machine may
/// not have heard of the key yet.
const YOUNG: Duration = Duration::from_hours(1);

impl Cluster<'_> {
    pub(crate) async fn key(self, id: Uuid, may_be_cached: bool) -> Result<Option<Key>> {
        match self.record(&id.to_string()).await? {
            Some(stored) => self.key_of(stored, may_be_cached).await,
            None => Ok(None),
        }
    }

    /// The key of a record. If the engines have deleted it, the record goes, too.
    pub(crate) async fn key_of(
        self,
        stored: Rc<Stored<KeyRecord>>,
        may_be_cached: bool,
    ) -> Result<Option<Key>> {
        let id = stored.record.id;
        let Some(key) = self.versions(&id.label(), may_be_cached).await? else {
            Box::pin(self.remove_if_deleted(&stored)).await?;
            return Ok(None);
        };
        let name = self.gateway.config.arn(format_args!("key/{id}"));
        let sort = KeySpec::of(&key.current);
        Ok(sort.map(|(spec, usage)| Key { stored, material: Material { name, key }, spec, usage }))
    }

    /// A record for [`Cluster::create_key`], which fills in the first version.
    pub(crate) fn draft() -> Result<KeyRecord> {
        Ok(KeyRecord::new(Uuid::from_random(random()?), KeyId([0xff; 16]), clock::now()))
    }

    pub(crate) async fn create_key(
        self,
        mut draft: KeyRecord,
        spec: KeySpec,
        usage: KeyUsage,
    ) -> Result<Key> {
        check_size(&draft.creation().content)?;
        draft.first = self.provide(draft.id.label(), spec.algorithm, usage.attributes()).await?;
        if let Err(error) = self.create(&draft).await {
            if error.kind == Kind::LimitReached {
                self.delete_labelled(&draft.id.label()).await?;
            }
            return Err(error);
        }
        // Ends at the deadline. An engine on another machine hears of the key a moment later.
        loop {
            match self.key(draft.id, false).await? {
                Some(key) => return Ok(key),
                None => tokio::time::sleep(Duration::from_millis(25)).await,
            }
        }
    }

    /// Deletes a key that no client has been told of.
    pub(crate) async fn discard(self, key: &Key) -> Result<()> {
        self.delete(&key.stored).await?;
        self.delete_labelled(&key.id().label()).await
    }

    pub(crate) async fn set_state(self, key: &Key, change: StateChange) -> Result<KeyState> {
        let (current, seen) = (&key.material.key.current, key.material.key.revision);
        let changed = self.ask(&SetKeyState { key: current.id, change, seen }).await;
        self.gateway.versions.remove(&current.label);
        Ok(changed?.state)
    }

    /// Requests that meet at the same version rotate it once, and all succeed.
    pub(crate) async fn rotate(self, key: &Key) -> Result<()> {
        let name = format!("rotation of {}", key.material.key.current.id);
        self.rotate_once(key, idempotency_key_of(&name)).await
    }

    /// Makes the rotation that is due: once, however many gateways try, and wherever one dies.
    pub(crate) async fn rotate_as_scheduled(self, key: &Key, schedule: Rotation) -> Result<()> {
        let name = format!("rotation of {} after {}", key.id(), schedule.since.0);
        let made = self.rotate_once(key, idempotency_key_of(&name)).await;
        let is_new = made.except(Kind::AlreadyExists)?.is_some();
        let (version, since) = (key.material.latest() + u32::from(is_new), clock::now());
        let note = |record: &mut KeyRecord| {
            if record.rotation == Some(schedule) {
                record.rotation = Some(Rotation { since, ..schedule });
                record.automatic_versions.insert(version);
            }
            Ok(())
        };
        self.change(&key.stored, note).await
    }

    async fn rotate_once(self, key: &Key, idempotency_key: IdempotencyKey) -> Result<()> {
        let current = &key.material.key.current;
        let rotated = self.ask(&RotateAndKeep { idempotency_key, key: current.id }).await;
        self.gateway.versions.remove(&current.label);
        rotated.map(drop)
    }

    /// The SubjectPublicKeyInfo of a version.
    pub(crate) async fn public_key(self, version: KeyId) -> Result<Vec<u8>> {
        Ok(self.ask(&PublicKey { key: KeySelector::Id(version) }).await?.spki)
    }

    /// The key with this label, which is made if there is none.
    pub(crate) async fn provide(
        self,
        label: KeyLabel,
        algorithm: KeyAlgorithm,
        usage: Attributes,
    ) -> Result<KeyId> {
        if let Some(key) = self.versions(&label, true).await? {
            return Ok(key.current.id);
        }
        let idempotency_key = idempotency_key_of(label.as_str());
        let template = KeyTemplate::new(label, usage);
        Ok(self.ask(&GenerateKey { idempotency_key, algorithm, template }).await?.id)
    }

    /// Encrypts and decrypts with a test key, which no API can name.
    pub(crate) async fn prove_health(self) -> Result<()> {
        let label = "kms/health".parse().expect("a valid label");
        let key = self.provide(label, KeyAlgorithm::Aes256, Attributes::ENCRYPT).await?;
        let (context, mechanism) = (own("CheckHealth"), CipherMechanism::AesGcm { aad: &[] });
        let data = &random()?;
        let request = Encrypt { key, mechanism, iv: &[], data };
        let sealed = self.ask(&EncryptInContext { context, request }).await?;
        let request = Decrypt { key, mechanism, iv: &sealed.iv, data: &sealed.bytes };
        match self.ask(&DecryptInContext { context, request }).await?.bytes.expose() == data {
            true => Ok(()),
            false => Err(Kind::Internal.because("The test key does not decrypt what it encrypts.")),
        }
    }

    async fn remove_if_deleted(self, stored: &Stored<KeyRecord>) -> Result<()> {
        let KeyRecord { id, first, created_at, transit, .. } = &stored.record;
        let first = self.ask(&FindKey { key: KeySelector::Id(*first) }).await;
        if first.except(Kind::NotFound)?.is_some() || clock::now() < created_at.plus(YOUNG) {
            return Ok(());
        }
        for version in 1..=transit.last_hmac_version {
            self.delete_labelled(&id.hmac_label(version)).await?;
        }
        let aliases = self.page::<Alias>(Alias::in_group(&id.to_string()), None, usize::MAX);
        for alias in aliases.await?.0 {
            self.delete(&alias).await?;
        }
        tracing::info!(key = %id, "removing the aliases, tags and policy of a deleted key");
        self.delete(stored).await
    }

    async fn delete_labelled(self, label: &KeyLabel) -> Result<()> {
        if let Some(key) = self.versions(label, false).await? {
            self.ask(&DeleteKey { key: key.current.id }).await.except(Kind::NotFound)?;
            self.gateway.versions.remove(label);
        }
        Ok(())
    }
}
