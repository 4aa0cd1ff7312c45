//! The handle of a key: a draft until it is finalized, then a key pair in the engines.
//!
//! Harmless flags are ignored. Programs pass all kinds of them, and fail at a strict provider.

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
use crate::failure::{Failure, Result};
use crate::key_pair::KeyPair;
use crate::token::check_caller;

/// A key that a caller has open.
pub(crate) struct Key {
    /// `None` if it is ephemeral.
    pub(crate) name: Option<String>,
    /// Whether the caller takes it for the machine's. All keys are the crypto user's.
    pub(crate) is_of_machine: bool,
    pub(crate) state: State,
    pub(crate) caller_properties: CallerProperties,
}

pub(crate) enum State {
    /// Between `NCryptCreatePersistedKey` and `NCryptFinalizeKey`.
    Draft(Draft),
    Made(Arc<KeyPair>),
}

/// What a key is to be.
#[derive(Clone, Copy)]
pub(crate) struct Draft {
    pub(crate) algorithm: Algorithm,
    /// Whether the name of the algorithm has left the curve open.
    pub(crate) takes_any_curve: bool,
    pub(crate) decrypts: bool,
    overwrites: bool,
}

impl Key {
    /// `NCryptOpenKey`.
    pub(crate) fn open(name: String, flags: u32) -> Result<Self> {
        check_caller()?;
        let Some(pair) = KeyPair::named(&name)?.into_iter().next().filter(|_| !name.is_empty())
        else {
            // Programs ask so whether a name is free.
            let reason = format!("no RSA or ECDSA key is named {name:?}");
            return Err(Failure::expected(NTE_BAD_KEYSET, reason));
        };
        Ok(Self::new(Some(name), flags, State::Made(Arc::new(pair))))
    }

    /// `NCryptCreatePersistedKey`. No engine makes anything yet.
    pub(crate) fn create(
        algorithm: &str,
        name: Option<String>,
        legacy_spec: u32,
        flags: u32,
    ) -> Result<Self> {
        if flags & (NCRYPT_USE_VIRTUAL_ISOLATION_FLAG | NCRYPT_USE_PER_BOOT_KEY_FLAG) != 0 {
            let reason =
                "keys are stored in the engines; Windows virtual isolation is not supported";
            return Err(Failure::new(NTE_BAD_FLAGS, reason));
        }
        let draft = Draft {
            algorithm: Algorithm::named(algorithm)?,
            takes_any_curve: algorithm.eq_ignore_ascii_case(ANY_CURVE),
            decrypts: legacy_spec == AT_KEYEXCHANGE,
            overwrites: flags & NCRYPT_OVERWRITE_KEY_FLAG != 0,
        };
        if let Some(name) = &name {
            if !(1..=MAX_GIVEN_NAME).contains(&name.len()) {
                let reason = format!("the name of a key has 1 to {MAX_GIVEN_NAME} bytes in UTF-8");
                return Err(Failure::parameter(reason));
            }
            check_caller()?;
            draft.keys_to_overwrite(name)?;
        }
        Ok(Self::new(name, flags, State::Draft(draft)))
    }

    /// `NCryptFinalizeKey`. A key that is overwritten stays until the new one exists.
    pub(crate) fn finalize(&mut self) -> Result<()> {
        let draft = *self.draft()?;
        check_caller()?;
        let name = self.name.as_deref();
        let replaced =
            name.map(|name| draft.keys_to_overwrite(name)).transpose()?.unwrap_or_default();
        let made = KeyPair::generate(name, draft.algorithm, draft.decrypts)?;
        // The key that the name opens is the last to go.
        if let Err(failure) = replaced.iter().rev().try_for_each(KeyPair::delete_unless_gone) {
            // After a refusal the name opens the old key, so nobody would know of the new one.
            // After any other failure the old key may be gone, and the new one stays.
            if failure.status == NTE_PERM
                && let Err(failure) = made.delete()
            {
                failure.log("deleting a new key again");
            }
            return Err(failure);
        }
        self.state = State::Made(Arc::new(made));
        Ok(())
    }

    /// `NCryptDeleteKey`.
    pub(crate) fn delete(&self) -> Result<()> {
        match &self.state {
            State::Draft(_) => Ok(()),
            State::Made(pair) => pair.delete(),
        }
    }

    /// The key pair. It can be used without the lock of the handle, so threads sign at once.
    pub(crate) fn pair(&self) -> Result<Arc<KeyPair>> {
        match &self.state {
            State::Made(pair) => Ok(Arc::clone(pair)),
            State::Draft(_) => Err(Failure::new(NTE_BAD_KEY_STATE, "the key is not finalized")),
        }
    }

    pub(crate) fn draft(&mut self) -> Result<&mut Draft> {
        match &mut self.state {
            State::Draft(draft) => Ok(draft),
            State::Made(_) => Err(Failure::new(NTE_BAD_KEY_STATE, "the key is already finalized")),
        }
    }

    pub(crate) fn algorithm(&self) -> Algorithm {
        match &self.state {
            State::Draft(draft) => draft.algorithm,
            State::Made(pair) => pair.algorithm,
        }
    }

    fn new(name: Option<String>, flags: u32, state: State) -> Self {
        let is_of_machine = flags & NCRYPT_MACHINE_KEY_FLAG != 0;
        Self { name, is_of_machine, state, caller_properties: CallerProperties::default() }
    }
}

impl Draft {
    /// The keys that have the name now, if they may be overwritten.
    fn keys_to_overwrite(&self, name: &str) -> Result<Vec<KeyPair>> {
        let existing = KeyPair::named(name)?;
        if existing.is_empty() || self.overwrites {
            return Ok(existing);
        }
        Err(Failure::new(NTE_EXISTS, format!("a key named {name:?} already exists")))
    }
}
