//! The material of keys with `Origin=EXTERNAL`. Callers are responsible for authorization.
//!
//! Such a key can exist without material, so it also has a placeholder in the engines: a key
//! without usages, which can be scheduled for deletion like any other.

use std::cell::Cell;
use std::time::Duration;

use hsm_kms_records::{ExternalKey, Fingerprint, ImportToken, KeyEntry, KeySpec, Uuid};
use keycore_wire::{
    Attribute, Attributes, Hash, IdempotencyKey, KeyAlgorithm, KeyForm, KeyId, KeyInfo, KeySource,
    KeyTemplate, SetUnwrapFamily, SignData, SignInContext, SignMechanism, UnixMillis, UnwrapFamily,
    UnwrapKey, WrapMechanism,
};

use super::lifecycle::REPLICATION_POLL_INTERVAL;
use super::{Cluster, Key, internal_context, random};
use crate::clock;
use crate::error::{Error, Kind, Result, ResultExt};

pub(super) const TOKEN_LIFETIME: Duration = Duration::from_hours(24);

/// The limit of valid import tokens per key. Each has its own RSA key in the engines.
const MAX_TOKENS: usize = 8;

/// Wrapped key material, and the settings to store with it.
pub(crate) struct Import<'a> {
    pub(crate) token: ImportToken,
    pub(crate) wrapped: &'a [u8],
    pub(crate) valid_to: Option<UnixMillis>,
    pub(crate) description: Option<&'a str>,
}

impl Cluster<'_> {
    /// Issues an import token, and returns it with the SubjectPublicKeyInfo of its wrapping key.
    /// At the limit, it replaces the oldest token.
    pub(crate) async fn issue_import_token(
        self,
        key: &Key,
        mechanism: WrapMechanism,
        algorithm: KeyAlgorithm,
    ) -> Result<(ImportToken, Vec<u8>)> {
        let tokens = &key.external()?.tokens;
        let evicted = &tokens[..tokens.len().saturating_sub(MAX_TOKENS - 1)];
        self.delete_wrapping_keys(evicted).await?;
        let id = Uuid::from_random(random()?);
        let token = ImportToken { id, mechanism, valid_to: clock::now().plus(TOKEN_LIFETIME) };
        // The token is recorded first, so that a crash leaves no key that nothing refers to.
        let record = self.update_external(key, |external| {
            external.tokens.retain(|other| *other != token && !evicted.contains(other));
            external.tokens.push(token);
            match external.tokens.len() {
                ..=MAX_TOKENS => Ok(()),
                _ => Err(Kind::Throttled.error("Too many concurrent imports; try again.")),
            }
        });
        record.await?;
        let usage = Attributes::of(&[Attribute::Unwrap]);
        let wrapping_key =
            self.get_or_generate_with(token.label(), algorithm, usage, key.spec.options()).await?;
        self.await_label(&token.label()).await?;
        // The family is fixed before the sender gets the public key, so that no other client of
        // the gateway's user can unwrap the sender's temporary key.
        if let Some(family) = UnwrapFamily::of(mechanism.into()) {
            self.send(&SetUnwrapFamily::new(wrapping_key, family)).await?;
        }
        Ok((token, self.public_key(wrapping_key).await?))
    }

    /// Imports material. If the key has it already, only the settings change.
    pub(crate) async fn import_material(self, key: &Key, import: &Import<'_>) -> Result<()> {
        let fingerprint = self.inspect(key, import).await?;
        let had_expired = Cell::new(false);
        // The expiry is recorded first, so that a crash leaves no material that never expires.
        let record = self.update_external(key, |external| {
            if *external.fingerprint.get_or_insert(fingerprint) != fingerprint {
                return Err(incorrect("differs from the material that this key had before"));
            }
            had_expired.set(had_expired.get() || external.has_expired(clock::now()));
            external.valid_to = import.valid_to;
            if let Some(description) = import.description {
                external.description = Some(description.to_owned());
            }
            Ok(())
        });
        record.await?;
        // Maintenance may be about to delete the expired copy, so it is replaced.
        if let Some(expired) = key.stored_material().filter(|_| had_expired.get()) {
            self.align_placeholder(key).await?;
            self.delete_key(expired).await?;
        }
        let label = key.id().label();
        let template = KeyTemplate::new(label.clone(), key.usage.attributes());
        let stored = self.unwrap_key(key.spec, import, template).await;
        // A secret key can conflict only with its label. A key pair also conflicts with its copies.
        if stored.none_if(Kind::AlreadyExists)?.is_some() || mac_mechanism(key.spec).is_some() {
            self.await_label(&label).await?;
        } else if self.versions(&label, false).await?.is_none() {
            if key.external()?.fingerprint.is_none() {
                let forget = self.update_external(key, |external| {
                    external.fingerprint = None;
                    Ok(())
                });
                forget.await?;
            }
            return Err(incorrect("is a key pair that another key has already"));
        }
        self.align_placeholder(key).await
    }

    /// Deletes the material. The key stays, and accepts the same material again.
    pub(crate) async fn delete_material(self, key: &Key) -> Result<()> {
        self.align_placeholder(key).await?;
        self.delete_labelled(&key.id().label()).await
    }

    /// Deletes the material, unless its expiry is no longer `valid_to`.
    pub(crate) async fn delete_expired(self, key: &Key, valid_to: UnixMillis) -> Result<()> {
        let Some(material) = key.stored_material() else { return Ok(()) };
        self.align_placeholder(key).await?;
        // The record may be outdated, and only a write reliably detects that. An import after this
        // write stores the material under a new id.
        let is_still_expired = Cell::new(false);
        let update = self.update_external(key, |external| {
            is_still_expired.set(external.valid_to == Some(valid_to));
            Ok(())
        });
        update.await?;
        if is_still_expired.get() {
            self.delete_key(material).await?;
            tracing::info!(key = %key.id(), "deleted expired key material");
        }
        Ok(())
    }

    /// Deletes an import token with its wrapping key.
    pub(crate) async fn delete_token(self, key: &Key, id: Uuid) -> Result<()> {
        let mut tokens = key.external()?.tokens.clone();
        tokens.retain(|token| token.id == id);
        self.delete_wrapping_keys(&tokens).await?;
        let update = self.update_external(key, |external| {
            external.tokens.retain(|token| token.id != id);
            Ok(())
        });
        update.await
    }

    /// Unwraps the material as a session key, to learn its type and fingerprint before any client
    /// can use it.
    async fn inspect(self, key: &Key, import: &Import<'_>) -> Result<Fingerprint> {
        let usage = Attributes::NONE.set(Attribute::Sign, mac_mechanism(key.spec).is_some());
        let mut template = KeyTemplate::new(Uuid::from_random(random()?).label(), usage);
        template.attributes = template.attributes.set(Attribute::Token, false);
        let probe = self.unwrap_key(key.spec, import, template).await.map_err(|error| {
            match error.kind {
                Kind::WrongCiphertext => error.with_message(
                    "EncryptedKeyMaterial is not a valid key, wrapped with this import token's \
                     public key and algorithm. A private key must be PKCS #8 in DER.",
                ),
                // A concurrent request is inspecting the same key pair.
                Kind::AlreadyExists => Kind::Throttled.error("An import is running; try again."),
                _ => error,
            }
        })?;
        let fingerprint = self.fingerprint(key.spec, &probe).await;
        self.delete_key(&probe).await?;
        fingerprint
    }

    async fn fingerprint(self, spec: KeySpec, probe: &KeyInfo) -> Result<Fingerprint> {
        if probe.algorithm != spec.algorithm {
            return Err(incorrect(&format!("is {}, not {}", probe.algorithm, spec.name)));
        }
        match mac_mechanism(spec) {
            // The engines' check value has 24 bits, so a client could find other material with it.
            Some(mechanism) => self.mac_fingerprint(probe.id, mechanism).await,
            None => probe
                .spki_sha256
                .map(Fingerprint::from)
                .ok_or_else(|| Kind::Internal.error("The key pair has no public key.")),
        }
    }

    async fn mac_fingerprint(self, key: KeyId, mechanism: SignMechanism) -> Result<Fingerprint> {
        let request = SignData { key, mechanism, prehashed: false, data: Fingerprint::MESSAGE };
        let request = SignInContext { context: internal_context("IdentifyKeyMaterial"), request };
        // Another engine sees the key only after replication. The deadline ends this loop.
        loop {
            match self.send(&request).await.none_if(Kind::NotFound)? {
                Some(mac) => return Ok(Fingerprint::from_mac(&mac.bytes)),
                None => tokio::time::sleep(REPLICATION_POLL_INTERVAL).await,
            }
        }
    }

    async fn unwrap_key(
        self,
        spec: KeySpec,
        import: &Import<'_>,
        template: KeyTemplate,
    ) -> Result<KeyInfo> {
        let unwrapping = self.versions(&import.token.label(), false).await?.ok_or_else(|| {
            Kind::InvalidImportToken.error("The import token was replaced; get a new one.")
        })?;
        let request = UnwrapKey {
            idempotency_key: IdempotencyKey(random()?),
            unwrapping: unwrapping.current.id,
            mechanism: import.token.mechanism,
            form: match spec.algorithm {
                KeyAlgorithm::Aes256 => KeyForm::Aes,
                KeyAlgorithm::GenericSecret(_) => KeyForm::GenericSecret,
                _ => KeyForm::Pkcs8,
            },
            wrapped: import.wrapped,
            template,
        };
        // The session key of `inspect` gets no options, because its type is not known yet.
        if spec.options().is_empty() || !request.template.attributes.has(Attribute::Token) {
            return self.send(&request).await;
        }
        self.create_with(KeySource::Unwrap(request), spec.options()).await
    }

    async fn update_external(
        self,
        key: &Key,
        edit: impl Fn(&mut ExternalKey) -> Result<()>,
    ) -> Result<()> {
        let edit = |entry: &mut KeyEntry| entry.options.external.as_mut().map_or(Ok(()), &edit);
        self.update(&key.stored, edit).await
    }
}

/// Returns the MAC that identifies the material of a secret key; `None` for a key pair.
fn mac_mechanism(spec: KeySpec) -> Option<SignMechanism> {
    match spec.algorithm {
        KeyAlgorithm::Aes256 => Some(SignMechanism::AesCmac),
        KeyAlgorithm::GenericSecret(_) => Some(SignMechanism::Hmac(Hash::Sha256)),
        _ => None,
    }
}

fn incorrect(problem: &str) -> Error {
    Kind::WrongKeyMaterial.error(format!("The key material {problem}."))
}
