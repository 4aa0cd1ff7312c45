//! Reads and writes the table in docs/internals/http-comparison.md.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;

use super::cases::Case;

const MARKER: &str = "<!-- The rest is written by cargo xtask test --manual write_the_table. -->\n";

fn file() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/http-comparison.md"))
}

/// Returns this proxy's documented outcome for the name of each case.
pub(crate) fn read() -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(file()).unwrap();
    let (_, rows) = text.split_once(MARKER).unwrap();
    let mut outcomes = BTreeMap::new();
    for row in
        rows.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| request |"))
    {
        let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
        outcomes.extend(cells[0].split("; ").map(|name| (name.to_owned(), cells[1].to_owned())));
    }
    outcomes
}

/// Writes a table for each group of cases. Cases with the same results share a row.
pub(crate) fn write(cases: &[Case], ours: &[String], nginx: &[String], haproxy: &[String]) {
    let mut rows: Vec<(&str, Vec<&str>, String)> = Vec::new();
    let mut unexplained = Vec::new();
    for (index, case) in cases.iter().enumerate() {
        let ours = &ours[index];
        let others = [("nginx", &nginx[index]), ("HAProxy", &haproxy[index])];
        let mut differences: Vec<_> = others
            .iter()
            .filter(|(_, outcome)| *outcome != ours)
            .map(|(name, outcome)| format!("{name}: {outcome}"))
            .collect();
        if differences.len() == 2 && nginx[index] == haproxy[index] {
            differences = vec![format!("both: {}", nginx[index])];
        }
        let cells = if differences.is_empty() {
            format!("{ours} | same |")
        } else {
            format!("{ours} | {} | {}", differences.join(". "), case.why)
        };
        if !differences.is_empty() && case.why.is_empty() {
            unexplained.push(format!("{}: {cells}", case.name));
        }
        match rows.iter_mut().find(|(group, _, other)| *group == case.group && *other == cells) {
            Some((_, names, _)) => names.push(case.name),
            None => rows.push((case.group, vec![case.name], cells)),
        }
    }

    let text = std::fs::read_to_string(file()).unwrap();
    let (introduction, _) = text.split_once(MARKER).unwrap();
    let mut text = format!("{introduction}{MARKER}");
    let mut previous_group = "";
    for (group, names, cells) in rows {
        if group != previous_group {
            previous_group = group;
            let header = "| request | hsm-proxy | others | why |\n|---|---|---|---|";
            writeln!(text, "\n## {group}\n\n{header}").unwrap();
        }
        writeln!(text, "| {} | {cells} |", names.join("; ")).unwrap();
    }
    std::fs::write(file(), text).unwrap();
    assert!(unexplained.is_empty(), "differences without a reason:\n{}", unexplained.join("\n"));
}
