//! Reads and writes the table in docs/http-behaviour.md.

use std::fmt::Write;
use std::path::PathBuf;

use super::cases::Case;

const MARKER: &str = "<!-- The rest is written by cargo xtask test --manual write_the_table. -->\n";

/// A row of the table in the document.
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) ours: String,
}

fn file() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/http-behaviour.md"))
}

pub(crate) fn read() -> Vec<Row> {
    let text = std::fs::read_to_string(file()).unwrap();
    let (_, rows) = text.split_once(MARKER).unwrap();
    let cells =
        rows.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| request |"));
    cells
        .map(|line| {
            let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
            Row { name: cells[0].to_owned(), ours: cells[2].to_owned() }
        })
        .collect()
}

pub(crate) fn write(cases: &[Case], ours: &[String], nginx: &[String], haproxy: &[String]) {
    let text = std::fs::read_to_string(file()).unwrap();
    let (introduction, _) = text.split_once(MARKER).unwrap();
    let mut text = format!("{introduction}{MARKER}");
    let mut group = "";
    let mut unexplained = Vec::new();
    for (index, case) in cases.iter().enumerate() {
        if case.group != group {
            group = case.group;
            write!(
                text,
                "\n## {group}\n\n| request | sent | hsm-proxy | nginx | HAProxy | why |\n\
                          |---|---|---|---|---|---|\n"
            )
            .unwrap();
        }
        let same = ours[index] == nginx[index] && ours[index] == haproxy[index];
        if !same && case.why.is_empty() {
            unexplained.push(format!(
                "{}: {} / {} / {}",
                case.name, ours[index], nginx[index], haproxy[index]
            ));
        }
        let why = if same { "" } else { case.why };
        let row = [case.name, &case.shown(), &ours[index], &nginx[index], &haproxy[index], why]
            .join(" | ");
        writeln!(text, "| {} |", row.trim_end()).unwrap();
    }
    std::fs::write(file(), text).unwrap();
    assert!(unexplained.is_empty(), "differences without a reason:\n{}", unexplained.join("\n"));
}
