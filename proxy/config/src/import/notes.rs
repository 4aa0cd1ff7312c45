//! Reports about directives that have no exact equivalent.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::budget::Budget;
use super::syntax::{Directive, Position};

/// A report about one directive. It omits the arguments, which may be secret.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    pub(super) position: Position,
    pub severity: Severity,
    pub(super) directive: String,
    pub(super) reason: String,
}

/// The treatment of a directive, from the least to the most severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// It only tunes nginx, or the proxy does the same without being asked.
    Unneeded,
    /// It is left out, which grants no access.
    Ignored,
    /// It is translated to something similar.
    Changed,
    /// It is left out, which may break pages or weaken a protection until the operator acts.
    Needed,
    /// The requests that it affects are refused.
    Refused,
}

/// The notes of a translation. An inherited directive is reported only once.
pub(super) struct Notes {
    all: RefCell<BTreeMap<Note, Origins>>,
    /// The position of the server that is being translated.
    server: RefCell<Option<Position>>,
    pub(super) budget: Budget,
}

/// The positions of the servers whose translation added a note. `None` stands for any other code.
pub(super) type Origins = BTreeSet<Option<Position>>;

impl Note {
    pub(super) fn new(
        severity: Severity,
        directive: &Directive,
        reason: impl Into<String>,
    ) -> Self {
        Self {
            position: directive.position.clone(),
            severity,
            directive: directive.name.clone(),
            reason: reason.into(),
        }
    }

    pub(super) fn refused(directive: &Directive, reason: impl Into<String>) -> Self {
        Self::new(Severity::Refused, directive, reason)
    }

    /// Creates a refusal for a directive with unexpected arguments.
    pub(super) fn invalid(directive: &Directive) -> Self {
        Self::refused(directive, "these arguments are not supported")
    }

    /// Returns the length of its texts in bytes.
    pub(super) fn size(&self) -> usize {
        self.position.file.as_os_str().len() + self.directive.len() + self.reason.len()
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position, severity, directive, reason } = self;
        let label = if *severity == Severity::Needed { "needs work" } else { severity.name() };
        f.write_str(&printable(&format!("{position}: {label}: {directive}: {reason}")))
    }
}

impl Severity {
    /// Returns the value in JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Unneeded => "unneeded",
            Self::Ignored | Self::Needed => "ignored",
            Self::Changed => "changed",
            Self::Refused => "refused",
        }
    }
}

impl Notes {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { all: RefCell::default(), server: RefCell::default(), budget: budget.clone() }
    }

    /// Runs `work`, and attributes its notes to the server at this position.
    pub(super) fn for_server<T>(&self, server: Option<&Position>, work: impl FnOnce() -> T) -> T {
        let outer = self.server.replace(server.cloned());
        let result = work();
        self.server.replace(outer);
        result
    }

    pub(super) fn add(&self, note: Note) {
        let size = note.size();
        if !self.budget.step(20 + size / 16) {
            return;
        }
        let is_listed = note.severity != Severity::Unneeded;
        let mut all = self.all.borrow_mut();
        let origins = all.entry(note).or_insert_with(|| {
            // As JSON, a note is an object and a comment, and escapes may lengthen it.
            self.budget.output(1024 + 8 * size);
            Origins::new()
        });
        if is_listed && origins.insert(self.server.borrow().clone()) {
            self.budget.output(128);
        }
    }

    pub(super) fn unneeded(&self, directive: &Directive, reason: impl Into<String>) {
        self.add(Note::new(Severity::Unneeded, directive, reason));
    }

    pub(super) fn needed(&self, directive: &Directive, reason: impl Into<String>) {
        self.add(Note::new(Severity::Needed, directive, reason));
    }

    pub(super) fn ignored(&self, directive: &Directive, reason: impl Into<String>) {
        self.add(Note::new(Severity::Ignored, directive, reason));
    }

    pub(super) fn changed(&self, directive: &Directive, reason: impl Into<String>) {
        self.add(Note::new(Severity::Changed, directive, reason));
    }

    /// Returns the notes, sorted by file and line.
    pub(super) fn take(&self) -> Vec<(Note, Origins)> {
        self.all.take().into_iter().collect()
    }
}

/// Replaces the characters that could end a comment or control a terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(keycore_files::is_unprintable, "?")
}
