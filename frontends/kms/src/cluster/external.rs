//! The material of keys with `Origin=EXTERNAL`. Callers are responsible for authorization.
//!
//! Such a key can exist without material, so it also has a placeholder in the engines: a key
//! without usages, which can be scheduled for deletion like any other.

use std::time::Duration;

use hsm_kms_records::{ExternalKey, Fingerprint, ImportToken, KeyEntry, KeySpec, Uuid};
use keycore_wire::{
    Attribute, Attributes, DeleteKey, IdempotencyKey, KeyAlgorithm, KeyForm, KeyInfo, KeyTemplate,
    UnixMillis, UnwrapKey, WrapMechanism,
};

use super::{Cluster, Key, random};
use crate::clock;
use crate::error::{Error, Kind, Result, ResultExt};

const TOKEN_LIFETIME: Duration = Duration::from_hours(24);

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
        let token = ImportToken::new(id, mechanism, clock::now().plus(TOKEN_LIFETIME));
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
        let wrapping_key = self.get_or_generate(token.label(), algorithm, usage).await?;
        self.await_label(&token.label()).await?;
        Ok((token, self.public_key(wrapping_key).await?))
    }

    /// Imports material. If the key has it already, only the settings change.
    pub(crate) async fn import_material(self, key: &Key, import: &Import<'_>) -> Result<()> {
        let fingerprint = self.inspect(key, import).await?;
        let has_expired = key.external()?.has_expired(clock::now());
        if has_expired {
            self.delete_labelled(&key.id().label()).await?;
        }
        // The expiry is recorded first, so that a crash leaves no material that never expires.
        let record = self.update_external(key, |external| {
            if *external.fingerprint.get_or_insert(fingerprint) != fingerprint {
                return Err(incorrect("differs from the material that this key had before"));
            }
            external.valid_to = import.valid_to;
            if let Some(description) = import.description {
                external.description = Some(description.to_owned());
            }
            Ok(())
        });
        record.await?;
        let label = key.id().label();
        let template = KeyTemplate::new(label.clone(), key.usage.attributes());
        let stored = self.unwrap_key(key.spec, import, template).await;
        if stored.none_if(Kind::AlreadyExists)?.is_some() {
            return self.await_label(&label).await;
        }
        if self.versions(&label, false).await?.is_some() {
            return Ok(());
        }
        if key.external()?.fingerprint.is_none() {
            let forget = self.update_external(key, |external| {
                external.fingerprint = None;
                external.valid_to = None;
                Ok(())
            });
            forget.await?;
        }
        Err(incorrect("is a key pair that another key has already"))
    }

    /// Deletes the material. The key stays, and accepts the same material again.
    pub(crate) async fn delete_material(self, key: &Key) -> Result<()> {
        let valid_to = key.external()?.valid_to;
        self.delete_labelled(&key.id().label()).await?;
        let update = self.update_external(key, |external| {
            // Another value belongs to a concurrent import.
            external.valid_to.take_if(|end| Some(*end) == valid_to);
            Ok(())
        });
        update.await
    }

    /// Deletes the material and the import tokens of a key, as far as they have expired.
    pub(crate) async fn delete_expired(self, key: &Key) -> Result<()> {
        let external = key.external()?;
        let now = clock::now();
        if external.has_expired(now) {
            self.delete_material(key).await?;
            tracing::info!(key = %key.id(), "deleted expired key material");
        }
        let mut expired = external.tokens.clone();
        expired.retain(|token| token.valid_to <= now);
        self.delete_wrapping_keys(&expired).await?;
        let update = self.update_external(key, |external| {
            external.tokens.retain(|token| !expired.contains(token));
            Ok(())
        });
        update.await
    }

    /// Unwraps the material as a session key without usages, to learn its type and fingerprint
    /// before any client can use it.
    async fn inspect(self, key: &Key, import: &Import<'_>) -> Result<Fingerprint> {
        let mut template = KeyTemplate::new(Uuid::from_random(random()?).label(), Attributes::NONE);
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
        self.send(&DeleteKey { key: probe.id }).await.none_if(Kind::NotFound)?;
        if probe.algorithm != key.spec.algorithm {
            return Err(incorrect(&format!("is {}, not {}", probe.algorithm, key.spec.name)));
        }
        Ok(Fingerprint::from(&probe))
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
        self.send(&request).await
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

fn incorrect(problem: &str) -> Error {
    Kind::WrongKeyMaterial.error(format!("The key material {problem}."))
}
