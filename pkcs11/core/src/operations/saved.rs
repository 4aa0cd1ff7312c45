//! Saved states of operations. OpenSSL saves one whenever it copies the context of a signature.
//!
//! The caller gets a random number, and the state stays here: the context of a hash function can't
//! be written down, and what is not in the caller's hands can't be forged.

use std::collections::VecDeque;

use aws_lc_rs::rand;
use cryptoki_sys::{CKR_DEVICE_ERROR, CKR_SAVED_STATE_INVALID};

use super::{Operation, Purpose};
use crate::fault::{Fault, Result};

/// Length of what the caller gets, in bytes.
pub(crate) const STATE: usize = 32;

/// Most states that are kept. Callers use a state at once, so the oldest ones are dropped.
const MOST: usize = 256;

/// The latest states.
#[derive(Default)]
pub(crate) struct SavedStates(VecDeque<SavedState>);

struct SavedState {
    name: [u8; STATE],
    operations: Vec<(Purpose, Operation)>,
}

impl SavedStates {
    /// Keeps a state, and returns what it is found by.
    pub(crate) fn save(&mut self, operations: Vec<(Purpose, Operation)>) -> Result<Vec<u8>> {
        let mut name = [0; STATE];
        rand::fill(&mut name)
            .map_err(|_| Fault::new(CKR_DEVICE_ERROR, "the random number generator has failed"))?;
        if self.0.len() == MOST {
            self.0.pop_front();
        }
        self.0.push_back(SavedState { name, operations });
        Ok(name.to_vec())
    }

    /// Returns a copy of a state.
    ///
    /// # Errors
    ///
    /// `CKR_SAVED_STATE_INVALID`.
    pub(crate) fn find(&self, name: &[u8]) -> Result<Vec<(Purpose, Operation)>> {
        // The latest ones come first: mostly it is the last.
        let found = self.0.iter().rev().find(|saved| saved.name == name).ok_or_else(|| {
            let reason = "this state was saved by another process, or too long ago";
            Fault::new(CKR_SAVED_STATE_INVALID, reason)
        })?;
        Ok(found
            .operations
            .iter()
            .filter_map(|(purpose, it)| Some((*purpose, it.copy()?)))
            .collect())
    }
}
