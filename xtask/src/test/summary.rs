//! Adds up the results that `cargo test` prints for each test binary.

/// The results of all binaries.
#[derive(Default)]
pub(super) struct Summary {
    passed: usize,
    failed: Vec<String>,
    /// The names below the latest `failures:`, unless other text has followed them.
    listed: Option<Vec<String>>,
}

impl Summary {
    /// Reads the next line of standard output.
    pub(super) fn read(&mut self, line: &str) {
        if line == "failures:" {
            self.listed = Some(Vec::new());
        } else if let Some(result) = line.strip_prefix("test result: ") {
            let passed = result.split(' ').nth(1).and_then(|count| count.parse::<usize>().ok());
            self.passed += passed.unwrap_or(0);
            self.failed.extend(self.listed.take().unwrap_or_default());
        } else if let (Some(listed), Some(name)) = (&mut self.listed, line.strip_prefix("    ")) {
            listed.push(name.to_owned());
        } else if !line.is_empty() {
            self.listed = None;
        }
    }

    /// Returns the totals of a failed run of `selected` tests, and the names of the failed ones.
    pub(super) fn report(&self, selected: usize) -> String {
        let mut text = format!("{} passed, {} failed", self.passed, self.failed.len());
        let missing = selected.saturating_sub(self.passed + self.failed.len());
        if missing > 0 {
            text += &format!(", {missing} in binaries that did not finish");
        }
        for name in &self.failed {
            text += &format!("\n        FAIL {name}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_has_the_totals_and_failures_of_all_binaries() {
        let output = "\
test result: ok. 12 passed; 0 failed; 0 ignored
failures:

---- a::b stdout ----
    indented output

failures:
    a::b
    c

test result: FAILED. 3 passed; 2 failed; 0 ignored
running 4 tests
";
        let mut summary = Summary::default();
        output.lines().for_each(|line| summary.read(line));
        assert_eq!(summary.report(17), "15 passed, 2 failed\n        FAIL a::b\n        FAIL c");
        assert!(summary.report(21).starts_with("15 passed, 2 failed, 4 in binaries that did not"));
    }
}
