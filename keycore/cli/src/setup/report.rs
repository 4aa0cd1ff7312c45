//! Tells the operator what each step has made or found.

use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};

use keycore_wire::RefusalCode;
use serde_json::json;

use crate::failure::Failure;
use crate::output::Answer;

/// Prints each line at once, because a later step may fail, and keeps it for `--output json`.
#[derive(Default)]
pub(super) struct Report {
    lines: Mutex<Vec<(&'static str, String)>>,
}

impl Report {
    /// Notes the outcome of a request that makes something. `exists` is the refusal which says that
    /// it is there: an engine carries out the last request of a run that was killed, also after the
    /// next run has looked.
    pub(super) fn made_unless<T>(
        &self,
        exists: RefusalCode,
        outcome: Result<T, keycore_client::Error>,
        what: impl Display,
    ) -> Result<(), Failure> {
        match outcome.map_err(Failure::from) {
            Ok(_) => self.made(what),
            Err(failure) if failure.is_refusal(exists) => self.kept(what),
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    pub(super) fn made(&self, what: impl Display) {
        self.add("made", what.to_string());
    }

    pub(super) fn kept(&self, what: impl Display) {
        self.add("kept", what.to_string());
    }

    pub(super) fn warn(&self, what: impl Display) {
        self.add("warning", what.to_string());
    }

    pub(super) fn finish(&self, url: &str) -> Answer {
        let lines = self.lines();
        let [made, kept, warnings] = ["made", "kept", "warning"].map(|wanted| {
            let chosen = lines.iter().filter(|(kind, _)| *kind == wanted);
            chosen.map(|(_, text)| text).collect::<Vec<_>>()
        });
        let data = json!({ "url": url, "made": made, "kept": kept, "warnings": warnings });
        Answer::new(format!("serving {url}"), data)
    }

    fn add(&self, kind: &'static str, text: String) {
        crate::output::eprint(&format!("{kind:8}{text}\n"));
        self.lines().push((kind, text));
    }

    fn lines(&self) -> MutexGuard<'_, Vec<(&'static str, String)>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use keycore_client::Error;
    use keycore_wire::Refusal;

    use super::*;

    #[test]
    fn what_a_killed_run_has_made_meanwhile_is_kept() {
        let report = Report::default();
        let note = |outcome, what| report.made_unless(RefusalCode::AlreadyExists, outcome, what);
        let refused = |code| Err(Error::Refused(Refusal::new(code, "no")));
        assert!(note(Ok(()), "new").is_ok());
        assert!(note(refused(RefusalCode::AlreadyExists), "old").is_ok());
        assert!(note(refused(RefusalCode::PermissionDenied), "none").is_err());
        assert_eq!(*report.lines(), [("made", "new".to_owned()), ("kept", "old".to_owned())]);
    }
}
