//! Saved operation states. OpenSSL saves one whenever it copies a signature context.
//!
//! The state stays in this process, and the caller gets a random id. A hash context can't be
//! serialized, and this way the caller can't forge a state.

use std::collections::VecDeque;

use cryptoki_sys::CKR_SAVED_STATE_INVALID;

use super::{Operation, Purpose};
use crate::fault::{Fault, Result};
use crate::random::random;

/// Length of a state id, in bytes.
pub(crate) const STATE_ID_LEN: usize = 32;

/// Maximum number of states. Callers restore a state right away, so the oldest can be evicted.
const MAX_STATES: usize = 256;

/// The latest states.
#[derive(Default)]
pub(crate) struct SavedStates(VecDeque<SavedState>);

struct SavedState {
    id: [u8; STATE_ID_LEN],
    operations: Vec<(Purpose, Operation)>,
}

impl SavedStates {
    /// Stores a state, and returns its id.
    pub(crate) fn save(&mut self, operations: Vec<(Purpose, Operation)>) -> Result<Vec<u8>> {
        let id = random()?;
        if self.0.len() == MAX_STATES {
            self.0.pop_front();
        }
        self.0.push_back(SavedState { id, operations });
        Ok(id.to_vec())
    }

    /// Returns a copy of a state.
    ///
    /// # Errors
    ///
    /// `CKR_SAVED_STATE_INVALID`.
    pub(crate) fn find(&self, id: &[u8]) -> Result<Vec<(Purpose, Operation)>> {
        // Search backwards, because it is usually the newest.
        let state = self.0.iter().rev().find(|saved| saved.id == id).ok_or_else(|| {
            let reason = "this state was saved by another process, or too long ago";
            Fault::new(CKR_SAVED_STATE_INVALID, reason)
        })?;
        Ok(state
            .operations
            .iter()
            .filter_map(|(purpose, operation)| Some((*purpose, operation.copy()?)))
            .collect())
    }
}
