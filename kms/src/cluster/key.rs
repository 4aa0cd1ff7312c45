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

    /// The versions that may decrypt and verify, the newest first.
    pub(crate) fn readable_versions(&self) -> impl Iterator<Item = KeyId> {
        let retired = self.record().transit.min_decryption_version.saturating_sub(1) as usize;
        self.material.key.versions.iter().skip(retired).rev().map(|version| version.id)
    }

    /// As at AWS, the KMS API rotates symmetric keys only: its clients keep a key's public half.
    pub(crate) fn check_rotatable(&self) -> Result<()> {
        let current = &self.material.key.current;
        let (kind, why) = if !current.attributes.has(Attribute::Local) {
            (Kind::NotOffered, "it was imported")
        } else if !self.spec.is_symmetric() && !self.record().transit.is_origin {
            (Kind::NotOffered, "it is not symmetric, and was not made by the Transit API")
        } else if !current.attributes.has(Attribute::Modifiable) {
            (Kind::WrongState, "it is not modifiable")
        } else if current.quorum_management > 1 {
            (Kind::WrongState, "that takes the approval of a quorum")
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

    /// A ciphertext names its version. Without this check it could name any key of the user.
    pub(crate) fn check_version(&self, version: KeyId) -> Result<KeyId> {
        match self.key.versions.iter().any(|known| known.id == version) {
            true => Ok(version),
            false => Err(self.foreign_ciphertext()),
        }
    }

    pub(crate) fn foreign_ciphertext(&self) -> Error {
        Kind::WrongCiphertext.because(format!("The ciphertext was not made by {}.", self.name))
    }

    /// The number of the newest version; the first has 1.
    pub(crate) fn latest(&self) -> u32 {
        self.key.versions.len().try_into().unwrap_or(u32::MAX)
    }

    pub(crate) fn numbered(&self, number: u32) -> Option<KeyId> {
        Some(self.key.versions.get(number.checked_sub(1)? as usize)?.id)
    }
}
