//! A KMS key, and the checks of its state, usage and versions.

use std::rc::Rc;

use hsm_kms_records::{KeyRecord, KeySpec, KeyUsage, Stored, Uuid};
use keycore_wire::{Attribute, KeyId, KeyState, KeyVersions};

use crate::error::{Error, Kind, Result};

/// A key of the KMS and Transit APIs.
pub(crate) struct Key {
    pub(crate) stored: Rc<Stored<KeyRecord>>,
    pub(crate) material: Material,
    pub(crate) spec: KeySpec,
    pub(crate) usage: KeyUsage,
}

impl Key {
    pub(crate) fn id(&self) -> Uuid {
        self.stored.record.id
    }

    pub(crate) fn arn(&self) -> &str {
        &self.material.name
    }

    pub(crate) fn record(&self) -> &KeyRecord {
        &self.stored.record
    }

    /// Returns the newest version, if the key is enabled and has this usage and attribute.
    pub(crate) fn usable_version(&self, usage: KeyUsage, attribute: Attribute) -> Result<KeyId> {
        if self.usage != usage {
            let arn = self.arn();
            let actual = self.usage.name();
            let required = usage.name();
            let reason =
                format!("{arn} has the key usage {actual}, and this operation needs {required}.");
            return Err(Kind::WrongUsage.error(reason));
        }
        self.material.usable_version(attribute)
    }

    /// Returns the number of the oldest version that may decrypt and verify, in any API.
    pub(crate) fn oldest_version_to_decrypt_or_verify(&self) -> u32 {
        self.record().transit.min_decryption_version.max(1)
    }

    /// Returns the versions that may decrypt and verify, newest first.
    pub(crate) fn versions_to_decrypt_or_verify(&self) -> impl Iterator<Item = KeyId> {
        let numbers = self.oldest_version_to_decrypt_or_verify()..=self.material.latest();
        numbers.rev().filter_map(|number| self.material.version_id(number))
    }

    /// Returns the version with this number if it may decrypt and verify. A version below
    /// `min_decryption_version` is an error of the kind `too_old`.
    pub(crate) fn readable_version(&self, number: u32, too_old: Kind) -> Result<KeyId> {
        let version = self.version(number)?;
        let oldest = self.oldest_version_to_decrypt_or_verify();
        if number < oldest {
            let reason =
                format!("Version {number} is too old: min_decryption_version is {oldest}.");
            return Err(too_old.error(reason));
        }
        Ok(version)
    }

    /// Checks that the settings allow a version to encrypt, sign and compute HMACs. The newest
    /// version always may. An unreadable one never may, because its output could not be decrypted
    /// or verified.
    pub(crate) fn check_writable(&self, number: u32) -> Result<()> {
        self.readable_version(number, Kind::Invalid)?;
        let oldest = self.record().transit.min_encryption_version;
        if number < oldest {
            let reason =
                format!("Version {number} is too old: min_encryption_version is {oldest}.");
            return Err(Kind::Invalid.error(reason));
        }
        Ok(())
    }

    fn version(&self, number: u32) -> Result<KeyId> {
        let unknown = || Kind::WrongCiphertext.error(format!("The key has no version {number}."));
        self.material.version_id(number).ok_or_else(unknown)
    }

    /// Checks that the key can be rotated. As in AWS, asymmetric keys of the KMS API can't be,
    /// because clients store their public keys.
    pub(crate) fn check_rotatable(&self) -> Result<()> {
        let current = &self.material.key.current;
        let (kind, reason) = if !current.is_generated() {
            (Kind::Unsupported, "it was imported")
        } else if !self.spec.is_symmetric() && !self.record().transit.is_origin {
            (Kind::Unsupported, "it is not symmetric, and was not created through the Transit API")
        } else if !current.attributes.has(Attribute::Modifiable) {
            (Kind::WrongState, "it is not modifiable")
        } else if current.quorum_management > 1 {
            (Kind::WrongState, "that requires quorum approval")
        } else {
            return Ok(());
        };
        Err(kind.error(format!("{} can't be rotated: {reason}.", self.arn())))
    }
}

/// The versions and state of a key in the engines.
pub(crate) struct Material {
    /// The name used in messages: an ARN, or the id of an external key.
    pub(crate) name: String,
    pub(crate) key: Rc<KeyVersions>,
}

impl Material {
    /// Returns the newest version, if the key is enabled and has this attribute.
    pub(crate) fn usable_version(&self, attribute: Attribute) -> Result<KeyId> {
        self.check_enabled()?;
        if !self.key.current.attributes.has(attribute) {
            return Err(Kind::WrongUsage.error(format!("{} can't {attribute}.", self.name)));
        }
        Ok(self.key.current.id)
    }

    pub(crate) fn check_enabled(&self) -> Result<()> {
        match self.key.state {
            KeyState::Disabled => Err(Kind::Disabled.error(format!("{} is disabled.", self.name))),
            _ => self.check_not_pending_deletion(),
        }
    }

    pub(crate) fn check_not_pending_deletion(&self) -> Result<()> {
        match self.key.state {
            KeyState::PendingDeletion { .. } => {
                Err(Kind::WrongState.error(format!("{} is pending deletion.", self.name)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the number of the version that a ciphertext names. Without this check, a ciphertext
    /// could name any key of the user.
    pub(crate) fn version_number(&self, version: KeyId) -> Result<u32> {
        let found = (1..).zip(&self.key.versions).find(|(_, known)| known.id == version);
        found.map(|(number, _)| number).ok_or_else(|| self.wrong_key_error())
    }

    pub(crate) fn wrong_key_error(&self) -> Error {
        Kind::WrongCiphertext.error(format!("The ciphertext was not encrypted with {}.", self.name))
    }

    /// Returns the number of the newest version. Numbers start at 1.
    pub(crate) fn latest(&self) -> u32 {
        self.key.versions.len().try_into().unwrap_or(u32::MAX)
    }

    fn version_id(&self, number: u32) -> Option<KeyId> {
        Some(self.key.versions.get(number.checked_sub(1)? as usize)?.id)
    }
}
