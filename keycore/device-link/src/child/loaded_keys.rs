//! Unloads the keys of a TPM before it runs out of memory for them. tpm2-pkcs11 loads a key when it
//! is first used, and keeps it until the logout.

use keycore_link::device::KeyReference;

use super::execute;
use crate::backend::Session;
use crate::failure::Fault;
use crate::protocol::{Call, Reply};

/// Every TPM can load three objects, one of which is the keys' parent.
const MIN_CAPACITY: usize = 2;

/// The keys that have been used since the login. All calls go through it, one at a time.
pub(super) struct LoadedKeys {
    /// It falls if the TPM turns out to be smaller.
    capacity: usize,
    keys: Vec<KeyReference>,
    /// Whether a management call has loaded an unknown number of objects.
    has_others: bool,
}

impl LoadedKeys {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, keys: Vec::new(), has_others: false }
    }

    pub(super) fn execute(
        &mut self,
        session: &mut dyn Session,
        call: &Call,
    ) -> Result<Reply, Fault> {
        match call {
            Call::Sign(request) => self.use_key(session, call, &request.key),
            Call::Unwrap { key, .. } => {
                self.use_key(session, call, &KeyReference { id: Vec::new(), label: key.clone() })
            }
            // The library would never unload a key that is destroyed while it is loaded.
            Call::Destroy { .. } => self.unload(session).and_then(|()| execute(session, call)),
            Call::Generate { .. } | Call::CreateWrappingKey { .. } | Call::Wrap { .. } => {
                self.unload(session)?;
                self.has_others = true;
                execute(session, call)
            }
            _ => execute(session, call),
        }
    }

    fn use_key(
        &mut self,
        session: &mut dyn Session,
        call: &Call,
        key: &KeyReference,
    ) -> Result<Reply, Fault> {
        if self.keys.contains(key) {
            return execute(session, call);
        }
        if self.has_others || self.keys.len() >= self.capacity {
            self.unload(session)?;
        }
        let loaded = self.keys.len();
        let mut result = execute(session, call);
        if matches!(result, Err(Fault::KeyNotVisible(_))) {
            return result;
        }
        // The library reports a full TPM as a general error.
        if result.is_err() && loaded > 0 {
            self.unload(session)?;
            result = execute(session, call);
            if result.is_ok() {
                self.capacity = loaded.max(MIN_CAPACITY);
            }
        }
        self.keys.push(key.clone());
        result
    }

    fn unload(&mut self, session: &mut dyn Session) -> Result<(), Fault> {
        if self.has_others || !self.keys.is_empty() {
            session.unload_keys()?;
            self.keys.clear();
            self.has_others = false;
        }
        Ok(())
    }
}
