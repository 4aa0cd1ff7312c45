//! Counts the results for each file of vectors.

use core::fmt;
use std::collections::BTreeMap;

/// The result of a vector.
pub(super) enum Verdict {
    Passed,
    Failed(String),
    /// The vector was skipped for this reason.
    NotApplicable(&'static str),
}

impl Verdict {
    /// Passed if `condition` is true; otherwise failed, with `failure_reason`.
    pub(super) fn pass_if(condition: bool, failure_reason: &str) -> Self {
        if condition { Self::Passed } else { Self::Failed(failure_reason.to_owned()) }
    }
}

#[derive(Default)]
pub(super) struct Table {
    rows: BTreeMap<(String, String), Row>,
}

#[derive(Default)]
struct Row {
    tests: usize,
    passed: usize,
    failed: Vec<String>,
    not_applicable: BTreeMap<&'static str, usize>,
}

impl Table {
    /// Counts vector `id` of `file`.
    pub(super) fn count(&mut self, algorithm: &str, file: &str, id: usize, verdict: Verdict) {
        let row = self.rows.entry((algorithm.to_owned(), file.to_owned())).or_default();
        row.tests += 1;
        match verdict {
            Verdict::Passed => row.passed += 1,
            Verdict::Failed(reason) => {
                row.failed.push(format!("{algorithm} {file} {id}: {reason}"));
            }
            Verdict::NotApplicable(reason) => *row.not_applicable.entry(reason).or_default() += 1,
        }
    }

    pub(super) fn failures(&self) -> Vec<String> {
        self.rows.values().flat_map(|row| row.failed.iter().cloned()).collect()
    }
}

impl fmt::Display for Table {
    /// Writes the table as Markdown. Files without any applicable vector share a row if the reason
    /// is the same.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| algorithm | vectors | tests | passed of applicable | not applicable |")?;
        writeln!(f, "|---|---|---|---|---|")?;
        let mut tests = 0;
        let mut passed = 0;
        let mut applicable = 0;
        let mut skipped_files: BTreeMap<(&str, &str), (usize, usize)> = BTreeMap::new();
        for ((algorithm, file), row) in &self.rows {
            let skipped: usize = row.not_applicable.values().sum();
            tests += row.tests;
            passed += row.passed;
            applicable += row.tests - skipped;
            match row.not_applicable.iter().next() {
                Some((reason, _)) if skipped == row.tests && row.not_applicable.len() == 1 => {
                    let counts = skipped_files.entry((algorithm, reason)).or_default();
                    *counts = (counts.0 + 1, counts.1 + row.tests);
                }
                _ => {
                    let reasons: Vec<_> = row
                        .not_applicable
                        .iter()
                        .map(|(reason, count)| format!("{count}: {reason}"))
                        .collect();
                    let ratio = format!("{} of {}", row.passed, row.tests - skipped);
                    writeln!(
                        f,
                        "| {algorithm} | {file} | {} | {ratio} | {} |",
                        row.tests,
                        reasons.join("; ")
                    )?;
                }
            }
        }
        for ((algorithm, reason), (files, tests)) in skipped_files {
            let files = if files == 1 { "1 file".to_owned() } else { format!("{files} files") };
            writeln!(f, "| {algorithm} | {files} | {tests} | 0 of 0 | {tests}: {reason} |")?;
        }
        writeln!(f, "| all | | {tests} | {passed} of {applicable} | {} |", tests - applicable)
    }
}
