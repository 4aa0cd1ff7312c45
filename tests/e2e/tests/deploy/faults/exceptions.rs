//! The table of exceptions in docs/internals/fault-matrix.md.

use std::sync::LazyLock;

use super::rows::{Cell, Fault, read};

static PAGE: LazyLock<String> = LazyLock::new(|| read("docs/internals/fault-matrix.md"));

/// One row of the table.
#[derive(Debug)]
pub(super) struct Exception {
    /// The columns with the inputs, the faults, the time and the rules.
    columns: [&'static str; 4],
}

impl Exception {
    pub(super) fn all() -> Vec<Self> {
        let (_, table) = PAGE.split_once("## Exceptions").unwrap();
        let rows = table.lines().filter(|line| line.starts_with("| ")).skip(1);
        let parse = |line: &'static str| {
            let columns: Vec<_> = line.split(" | ").collect();
            assert_eq!(columns.len(), 5, "{line}");
            Self { columns: [&columns[0][2..], columns[1], columns[2], columns[3]] }
        };
        rows.map(parse).collect()
    }

    /// Whether this excuses a cell's violation of `rule`.
    pub(super) fn covers(&self, cell: &Cell, rule: &str) -> bool {
        let [inputs, faults, times, rules] = self.columns;
        let lists = |column: &str, word: &str| {
            column == "any" || column.split(", ").any(|entry| entry == word)
        };
        // For example: engine: `state-dir`, `socket-dir`; all: `--config`
        let names_input = inputs.split("; ").any(|group| {
            let (servers, rows) = group.split_once(": ").unwrap();
            (servers == "all" || lists(servers, &cell.server))
                && rows.contains(&format!("`{}`", cell.row))
        });
        names_input
            && cell.fault != Fault::Misnamed
            && lists(faults, &cell.fault.to_string())
            && lists(times, cell.time())
            && rules.split(", ").any(|entry| entry == rule)
    }
}
