//! The findings of a check. The text, the JSON and the exit code are derived from them.

use std::fmt::Display;
use std::path::PathBuf;

use keycore_wire::KeyAlgorithm;
use serde::Serialize;

use crate::certs::health::Problem;
use crate::finding::{Finding, Kind, Severity};
use crate::generation::HANDSHAKES_FAIL;

/// Everything that a check has found.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(super) sections: Vec<Section>,
    /// The warnings that belong to no section.
    pub(super) warnings: Vec<Entry>,
    pub(super) notes: Vec<String>,
}

/// The findings about one certificate, device or table.
#[derive(Debug, Default)]
pub(super) struct Section {
    /// The name that the running proxy has for it.
    pub(super) subject: String,
    /// The site's hosts, comma-separated, or the name of the upstream or the device.
    pub(super) hosts: String,
    /// The certificate's file, if the site has more than one.
    pub(super) file: Option<PathBuf>,
    /// The key's algorithm, or a device's description; empty if no certificate could be read.
    pub(super) key: String,
    /// The algorithm of a site's key.
    pub(super) site_key: Option<KeyAlgorithm>,
    /// The private CAs in the chain whose keys are no longer recommended.
    pub(super) old_issuers: Vec<String>,
    /// Whether the proxy orders the certificate.
    pub(super) is_ordered: bool,
    /// Whole days until the certificate or its issuer expires, or its key is deleted.
    pub(super) days_left: Option<i64>,
    /// Whether an engine has made a valid test signature.
    pub(super) is_key_proven: bool,
    pub(super) entries: Vec<Entry>,
}

/// A finding, and its effect on the check. Compose's setup relies on the order of the fields.
#[derive(Debug, Serialize)]
pub(super) struct Entry {
    /// Whether it fails the check.
    #[serde(rename = "error")]
    pub(super) is_error: bool,
    pub(super) kind: Rule,
    pub(super) subject: String,
    pub(super) severity: Severity,
    /// The cause and the remedy.
    pub(super) message: String,
    /// Whether it comes from the running proxy.
    #[serde(rename = "running")]
    pub(super) is_running: bool,
    /// Whether a successful ACME order would end it.
    #[serde(skip)]
    pub(super) needs_order: bool,
    /// The cause alone, if the message also states its effect.
    #[serde(skip)]
    pub(super) cause: Option<String>,
}

/// The kinds of findings that only a check has, and those of the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Rule {
    CantStart,
    AddressInUse,
    KeyUnproven,
    OrderPending,
    OrderFailed,
    Advice,
    #[serde(untagged)]
    Proxy(Kind),
}

impl Outcome {
    pub(crate) fn is_good(&self) -> bool {
        !self.sections.iter().any(Section::has_errors)
    }

    /// Turns the errors that a successful order would end into warnings.
    pub(crate) fn allow_failed_orders(&mut self) {
        for entry in self.sections.iter_mut().flat_map(|it| &mut it.entries) {
            entry.is_error &= !entry.needs_order;
        }
    }

    pub(crate) fn to_text(&self) -> String {
        let notes: String = self.notes.iter().flat_map(|note| ["note    ", note, "\n"]).collect();
        format!("{self}{notes}")
    }

    pub(crate) fn to_json(&self) -> String {
        #[derive(Serialize)]
        struct Document<'a> {
            ok: bool,
            findings: Vec<Line<'a>>,
            notes: &'a [String],
        }
        #[derive(Serialize)]
        struct Line<'a> {
            #[serde(flatten)]
            entry: &'a Entry,
            heading: Option<&'a str>,
        }
        let listed = self.sections.iter().flat_map(|section| {
            section.entries.iter().map(|entry| Line { entry, heading: Some(&section.hosts) })
        });
        let others = self.warnings.iter().map(|entry| Line { entry, heading: None });
        let findings = listed.chain(others).collect();
        let document = Document { ok: self.is_good(), findings, notes: &self.notes };
        serde_json::to_string(&document).unwrap_or_default() + "\n"
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.sections.iter().flat_map(|it| &it.entries).chain(&self.warnings)
    }

    /// Adds a section, unless there are no errors.
    pub(super) fn fail(&mut self, name: &str, errors: impl IntoIterator<Item = Entry>) {
        let entries: Vec<_> = errors.into_iter().map(|it| Entry { is_error: true, ..it }).collect();
        if !entries.is_empty() {
            self.sections.push(Section { entries, ..Section::new(name) });
        }
    }

    /// Adds a warning that belongs to no section for each message.
    pub(super) fn warn(
        &mut self,
        kind: impl Into<Rule> + Copy,
        subject: &str,
        messages: impl IntoIterator<Item = String>,
    ) {
        self.warnings.extend(messages.into_iter().map(|it| Entry::warning(kind, subject, it)));
    }

    /// Adds findings as warnings that belong to no section.
    pub(super) fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        self.warnings.extend(findings.into_iter().map(|it| Entry::with_subject(&it)));
    }
}

impl Section {
    pub(super) fn new(name: impl Display) -> Self {
        Self { subject: name.to_string(), hosts: name.to_string(), ..Self::default() }
    }

    pub(super) fn add(&mut self, problem: &Problem) {
        let finding = problem.finding(&self.subject);
        self.entries.push(Entry { is_error: problem.is_error(), ..Entry::new(&finding, &finding) });
    }

    pub(super) fn warn(&mut self, kind: impl Into<Rule>, message: impl Into<String>) {
        self.entries.push(Entry::warning(kind, &self.subject, message.into()));
    }

    pub(super) fn fail(&mut self, kind: impl Into<Rule>, error: impl Display) {
        self.entries.push(Entry::error(kind, &self.subject, error));
    }

    /// Adds the error of a file without which the site's handshakes fail.
    pub(super) fn fail_handshakes(&mut self, cause: impl Display) {
        let message = format!("{cause}; {HANDSHAKES_FAIL}");
        let entry = Entry::error(Kind::UnusableFile, &self.subject, message);
        self.entries.push(Entry { cause: Some(cause.to_string()), ..entry });
    }

    pub(super) fn has_errors(&self) -> bool {
        self.entries.iter().any(|it| it.is_error)
    }

    /// Returns the messages of the entries that fail the check.
    pub(super) fn errors(&self) -> Vec<String> {
        self.entries.iter().filter(|it| it.is_error).map(|it| it.message.clone()).collect()
    }

    /// Returns the messages of the other entries.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.entries.iter().filter(|it| !it.is_error).map(|it| it.message.clone()).collect()
    }
}

impl Entry {
    /// Creates an entry that does not fail the check, and renders `finding` as `message`.
    pub(super) fn new(finding: &Finding, message: impl Display) -> Self {
        Self {
            severity: finding.severity,
            ..Self::warning(finding.kind, &finding.subject, message)
        }
    }

    pub(super) fn with_subject(finding: &Finding) -> Self {
        Self::new(finding, format_args!("{}: {finding}", finding.subject))
    }

    pub(super) fn warning(kind: impl Into<Rule>, subject: &str, message: impl Display) -> Self {
        Self {
            is_error: false,
            kind: kind.into(),
            subject: subject.to_owned(),
            severity: Severity::Warning,
            message: message.to_string(),
            is_running: false,
            needs_order: false,
            cause: None,
        }
    }

    pub(super) fn error(kind: impl Into<Rule>, subject: &str, message: impl Display) -> Self {
        Self {
            is_error: true,
            severity: Severity::Critical,
            ..Self::warning(kind, subject, message)
        }
    }
}

impl From<Kind> for Rule {
    fn from(kind: Kind) -> Self {
        Self::Proxy(kind)
    }
}
