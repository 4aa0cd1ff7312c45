//! The context that a command passes to its steps: the timeout, and the report of what each step
//! has created or kept.

use std::fmt::Display;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use keycore_wire::RefusalCode;
use serde_json::json;

use crate::error::CliError;
use crate::output::Output;

pub(crate) struct Context {
    /// The limit for each reply of an engine, and for each wait for a service.
    pub(crate) timeout: Duration,
    /// Each line is printed immediately, because a later step may fail, and is saved here for
    /// `--output json`.
    lines: Mutex<Vec<(&'static str, String)>>,
}

impl Context {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, lines: Mutex::default() }
    }

    /// Records the outcome of a request that creates something. The refusal `exists` counts as
    /// success, because an engine may execute the last request of a killed run after this run has
    /// checked.
    pub(crate) fn record_creation<T>(
        &self,
        exists: RefusalCode,
        outcome: Result<T, keycore_client::Error>,
        what: impl Display,
    ) -> Result<(), CliError> {
        match outcome.map_err(CliError::from) {
            Ok(_) => self.created(what),
            Err(failure) if failure.is_refusal(exists) => self.kept(what),
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    pub(crate) fn created(&self, what: impl Display) {
        self.add("made", what.to_string());
    }

    pub(crate) fn kept(&self, what: impl Display) {
        self.add("kept", what.to_string());
    }

    /// Prints information that needs no action, such as the result of a measurement.
    pub(crate) fn note(&self, what: impl Display) {
        self.add("note", what.to_string());
    }

    pub(crate) fn warn(&self, what: impl Display) {
        self.add("warning", what.to_string());
    }

    pub(crate) fn finish(&self, url: &str) -> Output {
        self.finish_with(format!("serving {url}"), Some(url))
    }

    /// Like [`Self::finish`], with another text. `url` is that of the first working site.
    pub(crate) fn finish_with(&self, text: String, url: Option<&str>) -> Output {
        let lines = self.lines();
        let [made, kept, warnings] = ["made", "kept", "warning"].map(|wanted| {
            let chosen = lines.iter().filter(|(kind, _)| *kind == wanted);
            chosen.map(|(_, text)| text).collect::<Vec<_>>()
        });
        let data = json!({ "url": url, "made": made, "kept": kept, "warnings": warnings });
        Output::new(text, data)
    }

    fn add(&self, kind: &'static str, text: String) {
        crate::output::eprint(&format!("{kind:8}{text}\n"));
        self.lines().push((kind, text));
    }

    fn lines(&self) -> MutexGuard<'_, Vec<(&'static str, String)>> {
        keycore_sync::lock(&self.lines)
    }
}

#[cfg(test)]
mod tests {
    use keycore_client::Error;
    use keycore_wire::Refusal;

    use super::*;

    #[test]
    fn already_exists_refusal_counts_as_kept() {
        let context = Context::new(Duration::ZERO);
        let record =
            |outcome, what| context.record_creation(RefusalCode::AlreadyExists, outcome, what);
        let refused = |code| Err(Error::Refused(Refusal::new(code, "no")));
        assert!(record(Ok(()), "new").is_ok());
        assert!(record(refused(RefusalCode::AlreadyExists), "old").is_ok());
        assert!(record(refused(RefusalCode::PermissionDenied), "none").is_err());
        assert_eq!(*context.lines(), [("made", "new".to_owned()), ("kept", "old".to_owned())]);
    }
}
