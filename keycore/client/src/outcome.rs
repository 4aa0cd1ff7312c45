//! Keeps a failed call from reporting that it had no effect, if an earlier attempt may have made
//! its change.

use keycore_wire::Refusal;

use crate::error::Error;
use crate::operation::{OperationInfo, was_not_executed};

/// The error of the first attempt that may have made a call's change.
#[derive(Default)]
pub(crate) struct UnknownOutcome(Option<Box<Error>>);

impl UnknownOutcome {
    /// Records an attempt whose reply was lost.
    pub(crate) fn on_lost_reply(&mut self, info: OperationInfo) {
        if info.is_write && self.0.is_none() {
            self.0 = Some(Box::new(Error::OutcomeUnknown { operation: info.name }));
        }
    }

    /// Records a retryable refusal.
    pub(crate) fn on_refusal(&mut self, info: OperationInfo, refusal: &Refusal) {
        if info.is_write && self.0.is_none() && !was_not_executed(refusal.code) {
            self.0 = Some(Box::new(Error::Refused(refusal.clone())));
        }
    }

    /// Returns the error to report for a call whose last attempt has failed with `last`.
    pub(crate) fn error(&mut self, last: Error) -> Error {
        match (self.0.take(), last) {
            // An engine has judged the request itself, with the effects of earlier attempts.
            (_, Error::Refused(refusal)) if !refusal.code.is_retryable() => Error::Refused(refusal),
            (Some(earlier), _) => *earlier,
            (None, last) => last,
        }
    }
}
