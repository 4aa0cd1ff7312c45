//! Finds and generates the keys of ACME accounts.
//!
//! An unrestricted key has the label `acme.account-key`, and a restricted one a label derived from
//! it. A restricted P-256 key may have a P-384 successor. A key rollover keeps the old key, which
//! may have accounts at other CAs.

use std::sync::Arc;

use keycore_client::Error;
use keycore_wire::{
    AcmeJwk, Attribute, Attributes, KeyAlgorithm, KeyId, KeyLabel, KeyTemplate, PublicKeyReply,
};

use super::error::AcmeError;
use super::{fingerprint, jws};
use crate::signing::CertificateKeys;

/// The key of an account, in the engines. All proxies of the same crypto user share the key, and so
/// the account.
#[derive(Clone)]
pub(super) struct AccountKey {
    pub(super) id: KeyId,
    pub(super) label: KeyLabel,
    pub(super) jwk: AcmeJwk,
    /// The thumbprint that key authorizations contain.
    pub(super) thumbprint: Arc<str>,
    /// Whether no copy of the key can exist outside the engines.
    pub(super) is_confined: bool,
    is_in_device: bool,
    pub(super) kind: KeyKind,
}

impl AccountKey {
    /// Finds the key of this kind for the `configured` label. Blocks.
    pub(super) fn find(
        keys: &dyn CertificateKeys,
        configured: &KeyLabel,
        kind: KeyKind,
    ) -> Result<Option<Self>, AcmeError> {
        let label = match kind {
            KeyKind::Unrestricted => configured.clone(),
            KeyKind::Restricted => restricted_label(configured)?,
            KeyKind::Successor => match keys.find(&restricted_label(configured)?)? {
                Some(old) if old.info.algorithm == KeyAlgorithm::P256 => {
                    old.info.acme_successor_label()
                }
                _ => return Ok(None),
            },
        };
        keys.find(&label)?.map(|key| Self::from_public_key(key, kind)).transpose()
    }

    /// Returns the preferred key, or else the best other one, or else a new one. Blocks.
    pub(super) fn find_or_generate(
        keys: &dyn CertificateKeys,
        configured: &KeyLabel,
        preferred: KeyKind,
    ) -> Result<Self, AcmeError> {
        let others = KeyKind::BEST_FIRST.into_iter().filter(|kind| *kind != preferred);
        for kind in [preferred].into_iter().chain(others) {
            if let Some(key) = Self::find(keys, configured, kind)? {
                return Ok(key);
            }
        }
        let label = restricted_label(configured)?;
        let key = match generate_p384(keys, &label)? {
            Generated::Key(key) => *key,
            Generated::Unavailable(reason) => {
                tracing::warn!(%label, %reason, "the account key is P-256, which is no longer \
                    recommended");
                keys.make_account_key(&label, KeyAlgorithm::P256)?
            }
        };
        Self::from_public_key(key, KeyKind::Restricted)
    }

    /// Returns the key to which this key's account should move, and generates it if necessary.
    /// Blocks.
    pub(super) fn replacement(
        &self,
        keys: &dyn CertificateKeys,
        configured: &KeyLabel,
    ) -> Result<Replacement, AcmeError> {
        let leaves_device = || AcmeError::AccountLeavesDevice(self.label.clone());
        if self.is_in_device && !generates_in_device(keys)? {
            return Err(leaves_device());
        }
        let label = restricted_label(configured)?;
        let mut key = keys.find(&label)?;
        let mut kind = KeyKind::Restricted;
        let mut p256_reason = None;
        let missing = match &key {
            None => Some((label.clone(), KeyKind::Restricted)),
            Some(old) if old.info.algorithm == KeyAlgorithm::P256 => {
                Some((old.info.acme_successor_label(), KeyKind::Successor))
            }
            Some(_) => None,
        };
        if let Some((new_label, new_kind)) = missing {
            match generate_p384(keys, &new_label)? {
                Generated::Key(new) => (key, kind) = (Some(*new), new_kind),
                Generated::Unavailable(reason) => p256_reason = Some(reason),
            }
        }
        let key = match key {
            Some(key) => key,
            None => keys.make_account_key(&label, KeyAlgorithm::P256)?,
        };
        let key = Self::from_public_key(key, kind)?;
        if self.is_in_device && !key.is_in_device {
            return Err(leaves_device());
        }
        Ok(Replacement { key: (key.id != self.id).then_some(key), p256_reason })
    }

    /// Whether it signs with `SignAcme`, which the engines refuse for an unrestricted key.
    pub(super) fn is_restricted(&self) -> bool {
        self.kind != KeyKind::Unrestricted
    }

    /// Whether there is no better key for its accounts.
    pub(super) fn is_final(&self) -> bool {
        self.is_restricted() && !self.is_old()
    }

    fn is_old(&self) -> bool {
        matches!(self.jwk, AcmeJwk::P256(_))
    }

    /// Returns a note if the key's type is no longer recommended.
    pub(super) fn old_type_note(&self) -> Option<String> {
        self.is_old().then(|| {
            format!(
                "keys that are no longer recommended: the ACME account key {} (p256). Run \
                 `hsm-proxy acme restrict`",
                self.label
            )
        })
    }

    /// Returns the warning about an account key that may exist outside the engines.
    pub(super) fn imported_or_extractable_warning(label: &KeyLabel) -> String {
        format!(
            "acme.account-key: the key {label} was imported or is extractable. Anyone with a copy \
             can use the account and pass http-01 challenges without an audit record. If you did \
             not create it, run hsm user recover and set another account-key"
        )
    }

    /// Returns a warning if the key signs any request.
    pub(super) fn unrestricted_warning(&self) -> Option<String> {
        (!self.is_restricted()).then(|| {
            format!(
                "acme: the account key {} is not restricted, so an intruder in the proxy could get \
                 certificates for any key. Run hsm-proxy acme restrict",
                self.label
            )
        })
    }

    fn from_public_key(key: PublicKeyReply, kind: KeyKind) -> Result<Self, AcmeError> {
        let PublicKeyReply { info, spki } = key;
        let is_confined = info.is_confined();
        let is_in_device = info.is_confined_to_device();
        let Some(jwk) = AcmeJwk::from_spki(&spki) else {
            return Err(AcmeError::AccountKeyType(info.label));
        };
        if !info.attributes.has(Attribute::Sign) || !(is_confined || kind == KeyKind::Unrestricted)
        {
            return Err(AcmeError::WrongKey(info.label.into()));
        }
        let thumbprint = jws::thumbprint(&jwk).into();
        Ok(Self {
            id: info.id,
            label: info.label,
            jwk,
            thumbprint,
            is_confined,
            is_in_device,
            kind,
        })
    }
}

/// The keys that one `acme.account-key` can have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyKind {
    /// An imported or older key, which signs any request.
    Unrestricted,
    Restricted,
    /// The restricted P-384 key that replaces a restricted P-256 key.
    Successor,
}

impl KeyKind {
    const BEST_FIRST: [Self; 3] = [Self::Successor, Self::Restricted, Self::Unrestricted];
}

/// The best key that an account can get.
pub(super) struct Replacement {
    /// `None` if the account has it already.
    pub(super) key: Option<AccountKey>,
    /// The reason why it is a P-256 key.
    pub(super) p256_reason: Option<String>,
}

enum Generated {
    Key(Box<PublicKeyReply>),
    Unavailable(String),
}

/// Returns the restricted key with this label, which is generated unless it exists. Blocks.
fn generate_p384(keys: &dyn CertificateKeys, label: &KeyLabel) -> Result<Generated, Error> {
    match keys.make_account_key(label, KeyAlgorithm::P384) {
        Ok(key) => Ok(Generated::Key(Box::new(key))),
        Err(error) if hsm_certs::is_key_type_refused(&error) => {
            Ok(Generated::Unavailable(error.to_string()))
        }
        Err(error) => Err(error),
    }
}

/// Whether the user's new signing keys are in a device. Only admins can list bindings, and an
/// account key can't be deleted, so this generates a temporary key. Blocks.
fn generates_in_device(keys: &dyn CertificateKeys) -> Result<bool, Error> {
    let label = "hsm-proxy-acme-temporary".parse().expect("a valid label");
    if let Some(left_over) = keys.find(&label)? {
        keys.delete(left_over.info.id)?;
    }
    let key = keys.make(KeyAlgorithm::P256, KeyTemplate::new(label, Attributes::SIGN))?;
    keys.delete(key.info.id)?;
    Ok(key.info.is_confined_to_device())
}

fn restricted_label(configured: &KeyLabel) -> Result<KeyLabel, AcmeError> {
    let label = format!("{configured}-restricted");
    let short = || format!("hsm-proxy-acme-{}-restricted", fingerprint(label.as_bytes())).parse();
    label.parse().or_else(|_| short()).map_err(|_| AcmeError::WrongKey(label))
}
