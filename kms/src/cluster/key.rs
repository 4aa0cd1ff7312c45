//! A key as the APIs see it, and what its state and its usage allow.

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

    /// The newest version, if the key is enabled and can be used so.
    pub(crate) fn ready(&self, usage: KeyUsage, attribute: Attribute) -> Result<KeyId> {
        if self.usage != usage {
            let (arn, has, needs) = (self.arn(), self.usage.name(), usage.name());
            let why = format!("{arn} has the key usage {has}, and this operation needs {needs}.");
            return Err(Kind::WrongUsage.because(why));
        }
        self.material.ready(attribute)
    }

    /// The number of the oldest version that may decrypt and verify, in any API.
    pub(crate) fn oldest_readable(&self) -> u32 {
        self.record().transit.min_decryption_version.max(1)
    }

    /// The versions that may decrypt and verify, the newest first.
    pub(crate) fn readable_versions(&self) -> impl Iterator<Item = KeyId> {
        let numbers = self.oldest_readable()..=self.material.latest();
        numbers.rev().filter_map(|number| self.material.numbered(number))
    }

    /// Returns the version with this number if it may decrypt and verify. A version below
    /// `min_decryption_version` is an error of the kind `too_old`.
    pub(crate) fn readable_version(&self, number: u32, too_old: Kind) -> Result<KeyId> {
        let version = self.version(number)?;
        let oldest = self.oldest_readable();
        if number < oldest {
            let why = format!("Version {number} is too old: min_decryption_version is {oldest}.");
            return Err(too_old.because(why));
        }
        Ok(version)
    }

    /// Checks that the settings let a version encrypt, sign and make HMACs. The newest version
    /// always may, and an unreadable one never: nobody could decrypt or verify its output.
    pub(crate) fn check_writable(&self, number: u32) -> Result<()> {
        self.readable_version(number, Kind::Invalid)?;
        let oldest = self.record().transit.min_encryption_version;
        if number < oldest {
            let why = format!("Version {number} is too old: min_encryption_version is {oldest}.");
            return Err(Kind::Invalid.because(why));
        }
        Ok(())
    }

    fn version(&self, number: u32) -> Result<KeyId> {
        let unknown = || Kind::WrongCiphertext.because(format!("The key has no version {number}."));
        self.material.numbered(number).ok_or_else(unknown)
    }

    /// As at AWS, the KMS API rotates symmetric keys only: its clients keep a key's public half.
    pub(crate) fn check_rotatable(&self) -> Result<()> {
        let current = &self.material.key.current;
        let (kind, why) = if !current.attributes.has(Attribute::Local) {
            (Kind::NotOffered, "it was imported")
        } else if !self.spec.is_symmetric() && !self.record().transit.is_origin {
            (Kind::NotOffered, "it is not symmetric, and was not created through the Transit API")
        } else if !current.attributes.has(Attribute::Modifiable) {
            (Kind::WrongState, "it is not modifiable")
        } else if current.quorum_management > 1 {
            (Kind::WrongState, "that requires quorum approval")
        } else {
            return Ok(());
        };
        Err(kind.because(format!("{} can't be rotated: {why}.", self.arn())))
    }
}

/// What the engines have of a key.
pub(crate) struct Material {
    /// What messages call it: an ARN, or the id of an external key.
    pub(crate) name: String,
    pub(crate) key: Rc<KeyVersions>,
}

impl Material {
    /// The newest version, if the key is enabled and has this usage.
    pub(crate) fn ready(&self, attribute: Attribute) -> Result<KeyId> {
        self.check_enabled()?;
        if !self.key.current.attributes.has(attribute) {
            return Err(Kind::WrongUsage.because(format!("{} can't {attribute}.", self.name)));
        }
        Ok(self.key.current.id)
    }

    pub(crate) fn check_enabled(&self) -> Result<()> {
        match self.key.state {
            KeyState::Disabled => {
                Err(Kind::Disabled.because(format!("{} is disabled.", self.name)))
            }
            _ => self.check_not_pending(),
        }
    }

    pub(crate) fn check_not_pending(&self) -> Result<()> {
        match self.key.state {
            KeyState::PendingDeletion { .. } => {
                Err(Kind::WrongState.because(format!("{} is pending deletion.", self.name)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the number of the version that a ciphertext names. Without this check, a ciphertext
    /// could name any key of the user.
    pub(crate) fn number_of(&self, version: KeyId) -> Result<u32> {
        let found = (1..).zip(&self.key.versions).find(|(_, known)| known.id == version);
        found.map(|(number, _)| number).ok_or_else(|| self.foreign_ciphertext())
    }

    pub(crate) fn foreign_ciphertext(&self) -> Error {
        Kind::WrongCiphertext
            .because(format!("The ciphertext was not encrypted with {}.", self.name))
    }

    /// The number of the newest version; the first has 1.
    pub(crate) fn latest(&self) -> u32 {
        self.key.versions.len().try_into().unwrap_or(u32::MAX)
    }

    fn numbered(&self, number: u32) -> Option<KeyId> {
        Some(self.key.versions.get(number.checked_sub(1)? as usize)?.id)
    }
}
