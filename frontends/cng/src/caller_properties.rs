//! Properties that a caller sets but the provider does not interpret. They last as long as the
//! handle.

use std::collections::BTreeMap;

use windows_sys::Win32::Foundation::NTE_NO_MEMORY;
use windows_sys::Win32::Security::Cryptography::NCRYPT_MAX_PROPERTY_NAME;

use crate::error::{Error, Result};

/// Maximum number of properties per handle.
const MAX_PROPERTIES: usize = 64;

#[derive(Default)]
pub(crate) struct CallerProperties(BTreeMap<String, Vec<u8>>);

impl CallerProperties {
    pub(crate) fn get(&self, name: &str) -> Option<Vec<u8>> {
        self.0.get(name).cloned()
    }

    pub(crate) fn insert(&mut self, name: &str, value: &[u8]) -> Result<()> {
        if name.encode_utf16().count() > NCRYPT_MAX_PROPERTY_NAME as usize {
            let max = NCRYPT_MAX_PROPERTY_NAME;
            return Err(Error::parameter(format!(
                "a property's name has at most {max} characters"
            )));
        }
        if self.0.len() == MAX_PROPERTIES && !self.0.contains_key(name) {
            let reason = format!("a handle can store at most {MAX_PROPERTIES} caller properties");
            return Err(Error::new(NTE_NO_MEMORY, reason));
        }
        self.0.insert(name.to_owned(), value.to_vec());
        Ok(())
    }
}
