//! Finds, creates, rotates and deletes keys. Callers are responsible for authorization.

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
use super::{Cluster, Key, Material, internal_context, random};
use crate::clock;
use crate::error::{Kind, Result, ResultExt};

/// The minimum age at which a record without a key is removed. Before that, the key may not have
/// replicated to this machine yet.
const MIN_ORPHAN_AGE: Duration = Duration::from_hours(1);

impl Cluster<'_> {
    pub(crate) async fn key(self, id: Uuid, allow_cached: bool) -> Result<Option<Key>> {
        match self.record(&id.to_string()).await? {
            Some(stored) => self.key_from_record(stored, allow_cached).await,
            None => Ok(None),
        }
    }

    /// Returns the key of a record. If the engines have deleted the key, removes the record too.
    pub(crate) async fn key_from_record(
        self,
        stored: Rc<Stored<KeyRecord>>,
        allow_cached: bool,
    ) -> Result<Option<Key>> {
        let id = stored.record.id;
        let Some(key) = self.versions(&id.label(), allow_cached).await? else {
            Box::pin(self.remove_if_deleted(&stored)).await?;
            return Ok(None);
        };
        let name = self.gateway.config.arn(format_args!("key/{id}"));
        let spec_and_usage = KeySpec::from_key(&key.current);
        Ok(spec_and_usage.map(|(spec, usage)| Key {
            stored,
            material: Material { name, key },
            spec,
            usage,
        }))
    }

    /// Returns a new record for [`Cluster::create_key`], which fills in the first version.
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
        draft.first =
            self.get_or_generate(draft.id.label(), spec.algorithm, usage.attributes()).await?;
        if let Err(error) = self.create(&draft).await {
            if error.kind == Kind::LimitReached {
                self.delete_labelled(&draft.id.label()).await?;
            }
            return Err(error);
        }
        // An engine on another machine sees the key only after replication. The deadline ends this
        // loop.
        loop {
            match self.key(draft.id, false).await? {
                Some(key) => return Ok(key),
                None => tokio::time::sleep(Duration::from_millis(25)).await,
            }
        }
    }

    /// Deletes a new key that was never returned to a client.
    pub(crate) async fn discard(self, key: &Key) -> Result<()> {
        self.delete(&key.stored).await?;
        self.delete_labelled(&key.id().label()).await
    }

    pub(crate) async fn set_state(self, key: &Key, change: StateChange) -> Result<KeyState> {
        let current = &key.material.key.current;
        let expected_revision = key.material.key.revision;
        let changed =
            self.send(&SetKeyState { key: current.id, change, seen: expected_revision }).await;
        self.gateway.versions.remove(&current.label);
        Ok(changed?.state)
    }

    /// Rotates a key. Concurrent requests that saw the same version rotate it once, and all
    /// succeed.
    pub(crate) async fn rotate(self, key: &Key) -> Result<()> {
        let name = format!("rotation of {}", key.material.key.current.id);
        self.rotate_once(key, idempotency_key_of(&name)).await
    }

    /// Performs a due rotation exactly once, even if several gateways try or one crashes midway.
    pub(crate) async fn rotate_as_scheduled(self, key: &Key, schedule: Rotation) -> Result<()> {
        let name = format!("rotation of {} after {}", key.id(), schedule.since.0);
        let created = self.rotate_once(key, idempotency_key_of(&name)).await;
        let is_new = created.none_if(Kind::AlreadyExists)?.is_some();
        let version = key.material.latest() + u32::from(is_new);
        let since = clock::now();
        let mark_rotated = |record: &mut KeyRecord| {
            if record.rotation == Some(schedule) {
                record.rotation = Some(Rotation { since, ..schedule });
                record.automatic_versions.insert(version);
            }
            Ok(())
        };
        self.update(&key.stored, mark_rotated).await
    }

    async fn rotate_once(self, key: &Key, idempotency_key: IdempotencyKey) -> Result<()> {
        let current = &key.material.key.current;
        let rotated = self.send(&RotateAndKeep { idempotency_key, key: current.id }).await;
        self.gateway.versions.remove(&current.label);
        rotated.map(drop)
    }

    /// Returns the SubjectPublicKeyInfo of a version.
    pub(crate) async fn public_key(self, version: KeyId) -> Result<Vec<u8>> {
        Ok(self.send(&PublicKey { key: KeySelector::Id(version) }).await?.spki)
    }

    /// Returns the key with this label, generating it if it doesn't exist.
    pub(crate) async fn get_or_generate(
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
        Ok(self.send(&GenerateKey { idempotency_key, algorithm, template }).await?.id)
    }

    /// Encrypts and decrypts with a test key that is not addressable through any API.
    pub(crate) async fn check_health(self) -> Result<()> {
        let label = "kms/health".parse().expect("a valid label");
        let key = self.get_or_generate(label, KeyAlgorithm::Aes256, Attributes::ENCRYPT).await?;
        let context = internal_context("CheckHealth");
        let mechanism = CipherMechanism::AesGcm { aad: &[] };
        let data = &random()?;
        let request = Encrypt { key, mechanism, iv: &[], data };
        let encrypted = self.send(&EncryptInContext { context, request }).await?;
        let request = Decrypt { key, mechanism, iv: &encrypted.iv, data: &encrypted.bytes };
        match self.send(&DecryptInContext { context, request }).await?.bytes.expose() == data {
            true => Ok(()),
            false => Err(Kind::Internal.error("The test key does not decrypt what it encrypts.")),
        }
    }

    async fn remove_if_deleted(self, stored: &Stored<KeyRecord>) -> Result<()> {
        let KeyRecord { id, first, created_at, transit, .. } = &stored.record;
        let first = self.send(&FindKey { key: KeySelector::Id(*first) }).await;
        if first.none_if(Kind::NotFound)?.is_some()
            || clock::now() < created_at.plus(MIN_ORPHAN_AGE)
        {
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
            self.send(&DeleteKey { key: key.current.id }).await.none_if(Kind::NotFound)?;
            self.gateway.versions.remove(label);
        }
        Ok(())
    }
}
