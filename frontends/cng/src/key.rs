//! The state behind a key handle: a draft until it is finalized, then a key pair on the engines.
//!
//! Harmless flags are ignored, because applications pass many and fail with a strict provider.

use std::sync::Arc;

use keycore_wire::MAX_GIVEN_NAME;
use windows_sys::Win32::Foundation::{
    NTE_BAD_FLAGS, NTE_BAD_KEY_STATE, NTE_BAD_KEYSET, NTE_EXISTS, NTE_PERM,
};
use windows_sys::Win32::Security::Cryptography::{
    AT_KEYEXCHANGE, NCRYPT_MACHINE_KEY_FLAG, NCRYPT_OVERWRITE_KEY_FLAG,
    NCRYPT_USE_PER_BOOT_KEY_FLAG, NCRYPT_USE_VIRTUAL_ISOLATION_FLAG,
};

use crate::algorithm::{ANY_CURVE, Algorithm};
use crate::caller_properties::CallerProperties;
use crate::error::{Error, Result};
use crate::key_pair::KeyPair;
use crate::token::check_caller;

/// A key that a caller has open.
pub(crate) struct Key {
    /// `None` if it is ephemeral.
    pub(crate) name: Option<String>,
    /// Whether the caller treats it as a machine key. All keys belong to the crypto user
    /// regardless.
    pub(crate) is_machine_key: bool,
    pub(crate) state: State,
    pub(crate) caller_properties: CallerProperties,
}

pub(crate) enum State {
    /// Between `NCryptCreatePersistedKey` and `NCryptFinalizeKey`.
    Draft(Draft),
    Finalized(Arc<KeyPair>),
}

/// The parameters of a key that is not generated yet.
#[derive(Clone, Copy)]
pub(crate) struct Draft {
    pub(crate) algorithm: Algorithm,
    /// Whether the algorithm name leaves the curve unspecified.
    pub(crate) accepts_any_curve: bool,
    pub(crate) decrypts: bool,
    overwrites: bool,
}

impl Key {
    /// `NCryptOpenKey`.
    pub(crate) fn open(name: String, flags: u32) -> Result<Self> {
        check_caller()?;
        let Some(pair) =
            KeyPair::find_by_name(&name)?.into_iter().next().filter(|_| !name.is_empty())
        else {
            // Applications call this to test whether a name is free.
            let reason = format!("no RSA or ECDSA key is named {name:?}");
            return Err(Error::expected(NTE_BAD_KEYSET, reason));
        };
        Ok(Self::new(Some(name), flags, State::Finalized(Arc::new(pair))))
    }

    /// `NCryptCreatePersistedKey`. The key is not generated until it is finalized.
    pub(crate) fn create(
        algorithm: &str,
        name: Option<String>,
        legacy_spec: u32,
        flags: u32,
    ) -> Result<Self> {
        if flags & (NCRYPT_USE_VIRTUAL_ISOLATION_FLAG | NCRYPT_USE_PER_BOOT_KEY_FLAG) != 0 {
            let reason =
                "keys are stored in the engines; Windows virtual isolation is not supported";
            return Err(Error::new(NTE_BAD_FLAGS, reason));
        }
        let draft = Draft {
            algorithm: Algorithm::from_name(algorithm)?,
            accepts_any_curve: algorithm.eq_ignore_ascii_case(ANY_CURVE),
            decrypts: legacy_spec == AT_KEYEXCHANGE,
            overwrites: flags & NCRYPT_OVERWRITE_KEY_FLAG != 0,
        };
        if let Some(name) = &name {
            if !(1..=MAX_GIVEN_NAME).contains(&name.len()) {
                let reason = format!("the name of a key has 1 to {MAX_GIVEN_NAME} bytes in UTF-8");
                return Err(Error::parameter(reason));
            }
            check_caller()?;
            draft.keys_to_overwrite(name)?;
        }
        Ok(Self::new(name, flags, State::Draft(draft)))
    }

    /// `NCryptFinalizeKey`. An overwritten key is deleted only after the new one exists.
    pub(crate) fn finalize(&mut self) -> Result<()> {
        let draft = *self.draft()?;
        check_caller()?;
        let name = self.name.as_deref();
        let replaced =
            name.map(|name| draft.keys_to_overwrite(name)).transpose()?.unwrap_or_default();
        let generated = KeyPair::generate(name, draft.algorithm, draft.decrypts)?;
        // Delete in reverse order, so that the key that the name resolves to is deleted last.
        if let Err(error) = replaced.iter().rev().try_for_each(KeyPair::delete_if_exists) {
            // After a refusal the name still resolves to the old key, so the new one would be
            // orphaned. After any other error the old key may be gone, so keep the new one.
            if error.status == NTE_PERM
                && let Err(error) = generated.delete()
            {
                error.log("deleting the new key after a failed overwrite");
            }
            return Err(error);
        }
        self.state = State::Finalized(Arc::new(generated));
        Ok(())
    }

    /// `NCryptDeleteKey`.
    pub(crate) fn delete(&self) -> Result<()> {
        match &self.state {
            State::Draft(_) => Ok(()),
            State::Finalized(pair) => pair.delete(),
        }
    }

    /// Returns the key pair. Using it does not lock the handle, so threads can sign concurrently.
    pub(crate) fn pair(&self) -> Result<Arc<KeyPair>> {
        match &self.state {
            State::Finalized(pair) => Ok(Arc::clone(pair)),
            State::Draft(_) => Err(Error::new(NTE_BAD_KEY_STATE, "the key is not finalized")),
        }
    }

    pub(crate) fn draft(&mut self) -> Result<&mut Draft> {
        match &mut self.state {
            State::Draft(draft) => Ok(draft),
            State::Finalized(_) => {
                Err(Error::new(NTE_BAD_KEY_STATE, "the key is already finalized"))
            }
        }
    }

    pub(crate) fn algorithm(&self) -> Algorithm {
        match &self.state {
            State::Draft(draft) => draft.algorithm,
            State::Finalized(pair) => pair.algorithm,
        }
    }

    fn new(name: Option<String>, flags: u32, state: State) -> Self {
        let is_machine_key = flags & NCRYPT_MACHINE_KEY_FLAG != 0;
        Self { name, is_machine_key, state, caller_properties: CallerProperties::default() }
    }
}

impl Draft {
    /// Returns the existing keys with this name, or fails if they may not be overwritten.
    fn keys_to_overwrite(&self, name: &str) -> Result<Vec<KeyPair>> {
        let existing = KeyPair::find_by_name(name)?;
        if existing.is_empty() || self.overwrites {
            return Ok(existing);
        }
        Err(Error::new(NTE_EXISTS, format!("a key named {name:?} already exists")))
    }
}
