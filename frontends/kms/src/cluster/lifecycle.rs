//! Finds, creates, rotates and deletes keys. Callers are responsible for authorization.

use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{
    Alias, ImportToken, KeyEntry, KeyRecord, KeySpec, Record, Rotation, Stored, Uuid,
    idempotency_key_of,
};
use keycore_wire::{
    AddKeyVersion, Attribute, AttributeChange, Attributes, CipherMechanism, CreateKey, Decrypt,
    DecryptInContext, DeleteKey, Encrypt, EncryptInContext, FindKey, GenerateKey, IdempotencyKey,
    KeyAlgorithm, KeyId, KeyInfo, KeyLabel, KeyOptions, KeySelector, KeySource, KeyState,
    KeyTemplate, KeyVersions, PublicKey, RotateAndKeep, RotateAndKeepUsable, SetAttribute,
    SetKeyState, StateChange, UsageOption,
};

use super::records::check_size;
use super::{Cluster, Key, Material, RECOVERY_PERIOD, internal_context, random};
use crate::clock;
use crate::config::Mount;
use crate::error::{Kind, Result, ResultExt};

/// The minimum age at which a record without a key is removed. Before that, the key may not have
/// replicated to this machine yet.
const MIN_ORPHAN_AGE: Duration = Duration::from_hours(1);

pub(super) const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(25);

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
        stored: Rc<Stored<KeyEntry>>,
        allow_cached: bool,
    ) -> Result<Option<Key>> {
        let KeyEntry { key: KeyRecord { id, transit, .. }, options, .. } = &stored.record;
        let external = options.external.as_ref();
        let mut found = self.versions(&id.label(), allow_cached).await?;
        // The engines don't refuse an old version that stays usable, so a stale entry would let the
        // gateway use one that the settings exclude.
        let oldest = transit.min_encryption_version.max(transit.min_decryption_version);
        if let Some(key) = &found
            && self.first_number(&stored.record, key)? + key.versions.len() as u32 <= oldest
        {
            found = Box::pin(self.versions(&id.label(), false)).await?;
        }
        let mut is_missing = external.is_some_and(|external| external.has_expired(clock::now()));
        if found.is_none() && external.is_some() {
            found = Box::pin(self.versions(&id.placeholder_label(), false)).await?;
            is_missing = true;
        }
        let Some(key) = found else {
            Box::pin(self.remove_if_deleted(&stored)).await?;
            return Ok(None);
        };
        let spec_and_usage = match external {
            Some(external) => external.spec_and_usage(),
            None => KeySpec::from_key(&key.current),
        };
        let name = self.gateway.config.arn(format_args!("key/{id}"));
        let first_number = self.first_number(&stored.record, &key)?;
        let material = Material { name, key, first_number, is_missing };
        Ok(spec_and_usage.map(|(spec, usage)| Key { stored, material, spec, usage }))
    }

    /// Returns a new record for [`Cluster::create_key`], which fills in the first version.
    pub(crate) fn draft() -> Result<KeyEntry> {
        Ok(KeyRecord::new(Uuid::from_random(random()?), KeyId([0xff; 16]), clock::now()).into())
    }

    /// Creates a key. An external one gets only its placeholder.
    pub(crate) async fn create_key(
        self,
        mut draft: KeyEntry,
        spec: KeySpec,
        usage: Attributes,
    ) -> Result<Key> {
        check_size(&draft.creation().content)?;
        let id = draft.key.id;
        let (label, algorithm, usage, options) = match draft.options.external {
            Some(_) => (id.placeholder_label(), KeyAlgorithm::Aes256, Attributes::NONE, &[][..]),
            None => (id.label(), spec.algorithm, usage, spec.options()),
        };
        draft.key.first =
            self.get_or_generate_with(label.clone(), algorithm, usage, options).await?;
        if let Err(error) = self.create(&draft).await {
            if error.kind == Kind::LimitReached {
                self.delete_labelled(&label).await?;
            }
            return Err(error);
        }
        // An engine on another machine sees the key only after replication. The deadline ends this
        // loop.
        loop {
            match self.key(id, false).await? {
                Some(key) => return Ok(key),
                None => tokio::time::sleep(REPLICATION_POLL_INTERVAL).await,
            }
        }
    }

    /// Deletes a new key that was never returned to a client.
    pub(crate) async fn discard(self, key: &Key) -> Result<()> {
        self.delete(&key.stored).await?;
        self.delete_labelled(&key.id().label()).await
    }

    /// Changes the state of a key. A placeholder shares the deletion of the material, in an order
    /// that never leaves usable material with a placeholder that is about to be deleted.
    pub(crate) async fn set_state(self, key: &Key, change: StateChange) -> Result<KeyState> {
        let label = key.id().placeholder_label();
        let mut placeholder = None;
        if key.options().external.is_some() && key.material.key.current.label != label {
            placeholder = self.versions(&label, false).await?;
        }
        if let (Some(placeholder), StateChange::CancelDeletion) = (&placeholder, change) {
            self.set_engine_state(placeholder, change).await?;
        }
        let state = self.set_engine_state(&key.material.key, change).await?;
        if let (Some(placeholder), StateChange::ScheduleDeletion { .. }) = (&placeholder, change) {
            self.set_engine_state(placeholder, change).await?;
        }
        if key.material.key.current.label == label {
            self.align_placeholder(key).await?;
        }
        Ok(state)
    }

    /// Makes the material and the placeholder of an external key agree about its deletion.
    ///
    /// Material can arrive while the placeholder's deletion is being scheduled. Both operations
    /// call this last, so at least one sees the other. Also, `hsm key cancel-deletion` changes only
    /// the material, and the key would then vanish with it. Maintenance covers crashes and lagging
    /// replicas.
    pub(crate) async fn align_placeholder(self, key: &Key) -> Result<()> {
        let material = self.versions(&key.id().label(), false).await?;
        let Some(material) =
            material.filter(|found| !matches!(found.state, KeyState::PendingDeletion { .. }))
        else {
            return Ok(());
        };
        let label = key.id().placeholder_label();
        let Some(placeholder) = self.versions(&label, false).await? else {
            let first =
                self.get_or_generate(label.clone(), KeyAlgorithm::Aes256, Attributes::NONE).await?;
            let update = self.update(&key.stored, |entry| {
                entry.key.first = first;
                Ok(())
            });
            update.await?;
            return self.await_label(&label).await;
        };
        let KeyState::PendingDeletion { at } = placeholder.state else { return Ok(()) };
        // The later change of state stays in effect.
        if material.revision > placeholder.revision {
            return self
                .set_engine_state(&placeholder, StateChange::CancelDeletion)
                .await
                .map(drop);
        }
        let remaining = at.0.saturating_sub(self.engine_time().await?.0).div_ceil(1000);
        let after_secs = remaining.try_into().unwrap_or(u32::MAX);
        let change = StateChange::ScheduleDeletion { after_secs };
        self.set_engine_state(&material, change).await.map(drop)
    }

    async fn set_engine_state(self, key: &KeyVersions, change: StateChange) -> Result<KeyState> {
        let request = SetKeyState { key: key.current.id, change, seen: key.revision };
        let changed = self.send(&request).await;
        self.gateway.versions.remove(&key.current.label);
        Ok(changed?.state)
    }

    /// Makes a trim permanent: the versions below `number` lose their usages and HMAC secrets.
    pub(crate) async fn complete_trim(self, key: &Key, number: u32) -> Result<()> {
        key.check_trimmable()?;
        let numbers = key.options().min_available_version..number;
        let trimmed = || key.material.versions().filter(|(old, _)| numbers.contains(old));
        for (old, version) in trimmed() {
            // Lookups never show an old version as destroyable, but the reply to a change does.
            // This change has no effect, because no KMS key unwraps.
            let change = AttributeChange::Set(Attribute::Unwrap, false);
            let info = self.send(&SetAttribute { key: version.id, change }).await?;
            if !info.attributes.has(Attribute::Destroyable) {
                let reason = format!("Version {old} can't be trimmed: it is not destroyable.");
                return Err(Kind::WrongState.error(reason));
            }
        }
        // Only a write reliably detects that the trim was cancelled since the record was read.
        let confirm = self.update(&key.stored, |entry| {
            match entry.options.pending_trim == key.options().pending_trim {
                true => Ok(()),
                false => Err(Kind::Throttled.error("The trim was changed concurrently.")),
            }
        });
        if confirm.await.none_if(Kind::Throttled)?.is_none() {
            return Ok(());
        }
        for (old, version) in trimmed() {
            for usage in
                [Attribute::Encrypt, Attribute::Sign, Attribute::Decrypt, Attribute::Verify]
            {
                let change = AttributeChange::Set(usage, false);
                self.send(&SetAttribute { key: version.id, change }).await?;
            }
            self.delete_labelled(&key.id().hmac_label(old)).await?;
        }
        let update = self.update(&key.stored, |KeyEntry { options, .. }| {
            options.min_available_version = options.min_available_version.max(number);
            if options.pending_trim.take_if(|(pending, _)| *pending <= number).is_some() {
                let due_at = clock::now().plus(RECOVERY_PERIOD);
                options.pending_trim = options.next_trim.take().map(|next| (next, due_at));
            }
            Ok(())
        });
        update.await?;
        tracing::info!(key = %key.id(), "made a trim permanent");
        Ok(())
    }

    /// Rotates a key. Concurrent requests that saw the same version rotate it once, and all
    /// succeed. `mount` is that of a Transit request.
    pub(crate) async fn rotate(self, key: &Key, mount: Option<&Mount>) -> Result<()> {
        let name = format!("rotation of {}", key.material.key.current.id);
        self.rotate_once(key, mount, idempotency_key_of(&name)).await
    }

    /// Performs a due rotation exactly once, even if several gateways try or one crashes midway.
    ///
    /// The engines' clock decides. Otherwise gateways whose clocks disagree would take turns, and
    /// use up the key's versions.
    pub(crate) async fn rotate_as_scheduled(self, key: &Key, schedule: Rotation) -> Result<()> {
        let since = self.engine_time().await?;
        if clock::is_in_future(schedule.since, since) {
            let restart = self.update(&key.stored, |KeyEntry { key: record, .. }| {
                if record.rotation == Some(schedule) {
                    record.rotation = Some(Rotation { since, ..schedule });
                }
                Ok(())
            });
            return restart.await;
        }
        if since < schedule.due_at() || key.material.key.state != KeyState::Enabled {
            return Ok(());
        }
        let name = format!("rotation of {} after {}", key.id(), schedule.since.0);
        let created = self.rotate_once(key, None, idempotency_key_of(&name)).await;
        let is_new = created.none_if(Kind::AlreadyExists)?.is_some();
        let version = key.material.latest() + u32::from(is_new);
        let mark_rotated = |KeyEntry { key: record, .. }: &mut KeyEntry| {
            if record.rotation == Some(schedule) {
                record.rotation = Some(Rotation { since, ..schedule });
                record.automatic_versions.insert(version);
            }
            Ok(())
        };
        self.update(&key.stored, mark_rotated).await?;
        tracing::info!(key = %key.id(), "rotated a key as scheduled");
        Ok(())
    }

    async fn rotate_once(
        self,
        key: &Key,
        mount: Option<&Mount>,
        idempotency_key: IdempotencyKey,
    ) -> Result<()> {
        let stays_usable = mount.is_some_and(|mount| mount.settings.use_old_versions)
            || self.has_mount_that_uses_old_versions(key).await?;
        Box::pin(self.make_room_for_version(key)).await?;
        let current = &key.material.key.current;
        let key = current.id;
        let rotated = match current.attributes.has(Attribute::Local) {
            _ if stays_usable => self.send(&RotateAndKeepUsable { idempotency_key, key }).await,
            true => self.send(&RotateAndKeep { idempotency_key, key }).await,
            false => self.send(&AddKeyVersion { idempotency_key, key, material: None }).await,
        };
        self.gateway.versions.remove(&current.label);
        rotated.map(drop)
    }

    async fn has_mount_that_uses_old_versions(self, key: &Key) -> Result<bool> {
        let mounts = self.gateway.config.transit_mounts.iter();
        let mounts: Vec<_> = mounts.filter(|mount| mount.settings.use_old_versions).collect();
        if mounts.is_empty() {
            return Ok(false);
        }
        let aliases = self.group::<Alias>(&key.id().to_string()).await?;
        Ok(aliases.keys().any(|alias| mounts.iter().any(|mount| mount.has_alias(alias))))
    }

    /// Whether a version has this usage. [`Key`] has only the attributes of the newest. Fails if
    /// the key is not enabled.
    pub(crate) async fn has_usage(
        self,
        key: &Key,
        version: KeyId,
        usage: Attribute,
    ) -> Result<bool> {
        if self.send(&FindKey { key: KeySelector::Id(version) }).await?.attributes.has(usage) {
            return Ok(true);
        }
        // A key that is not enabled shows no usages, and the state in `key` may be cached.
        if let Some(current) = self.versions(&key.material.key.current.label, false).await? {
            Material::new(key.arn().to_owned(), current).check_enabled()?;
        }
        Ok(false)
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
        self.get_or_generate_with(label, algorithm, usage, &[]).await
    }

    /// Like [`Self::get_or_generate`], for a key with options.
    pub(super) async fn get_or_generate_with(
        self,
        label: KeyLabel,
        algorithm: KeyAlgorithm,
        usage: Attributes,
        options: &[UsageOption],
    ) -> Result<KeyId> {
        if let Some(key) = self.versions(&label, true).await? {
            return Ok(key.current.id);
        }
        let idempotency_key = idempotency_key_of(label.as_str());
        let template = KeyTemplate::new(label, usage);
        let request = GenerateKey { idempotency_key, algorithm, template };
        if options.is_empty() {
            return Ok(self.send(&request).await?.id);
        }
        Ok(self.create_with(KeySource::Generate(request), options).await?.id)
    }

    /// Creates a key with options, which `GenerateKey` and `UnwrapKey` have no field for.
    pub(super) async fn create_with(
        self,
        source: KeySource<'_>,
        options: &[UsageOption],
    ) -> Result<KeyInfo> {
        let options = KeyOptions { usage: options.to_vec(), ..KeyOptions::default() };
        Ok(self.send(&CreateKey { source, options }).await?.key.info)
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

    async fn remove_if_deleted(self, stored: &Stored<KeyEntry>) -> Result<()> {
        let KeyRecord { id, first, created_at, transit, .. } = &stored.record.key;
        let found = self.send(&FindKey { key: KeySelector::Id(*first) }).await;
        // A wrong clock may have written the creation time, so nothing waits for a distant one.
        let age = Duration::from_millis(clock::now().0.abs_diff(created_at.0));
        if found.none_if(Kind::NotFound)?.is_some()
            || age < MIN_ORPHAN_AGE
            || !self.is_deleted(*first).await?
        {
            return Ok(());
        }
        for version in stored.record.options.first_number.unwrap_or(1)..=transit.last_hmac_version {
            self.delete_labelled(&id.hmac_label(version)).await?;
        }
        if let Some(external) = &stored.record.options.external {
            self.delete_wrapping_keys(&external.tokens).await?;
        }
        let aliases = self.page::<Alias>(Alias::in_group(&id.to_string()), None, usize::MAX);
        for alias in aliases.await?.0 {
            self.delete(&alias).await?;
        }
        tracing::info!(key = %id, "removing the aliases, tags and policy of a deleted key");
        self.delete(stored).await
    }

    /// Confirms that a key does not exist. A lookup can't, because it may reach a lagging replica.
    pub(super) async fn is_deleted(self, key: KeyId) -> Result<bool> {
        // This change has no effect, because neither KMS keys nor timers unwrap.
        let change = AttributeChange::Set(Attribute::Unwrap, false);
        Ok(self.send(&SetAttribute { key, change }).await.none_if(Kind::NotFound)?.is_none())
    }

    /// Waits until a new key has replicated. The deadline ends this loop.
    pub(super) async fn await_label(self, label: &KeyLabel) -> Result<()> {
        while self.versions(label, false).await?.is_none() {
            tokio::time::sleep(REPLICATION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn delete_wrapping_keys(self, tokens: &[ImportToken]) -> Result<()> {
        for token in tokens {
            self.delete_labelled(&token.label()).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_labelled(self, label: &KeyLabel) -> Result<()> {
        if let Some(key) = self.versions(label, false).await? {
            self.delete_key(&key.current).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_key(self, key: &KeyInfo) -> Result<()> {
        self.delete_by_id(key.id).await?;
        self.gateway.versions.remove(&key.label);
        Ok(())
    }

    pub(super) async fn delete_by_id(self, key: KeyId) -> Result<()> {
        self.send(&DeleteKey { key }).await.none_if(Kind::NotFound).map(drop)
    }
}
