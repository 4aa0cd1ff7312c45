//! Checks that the index of operations in `docs/wire-protocol.md` says the same as the table of
//! operations.

use keycore_wire::{Recorded, Repeat, Request, Row};

const PROTOCOL: &str = include_str!("../../../../docs/wire-protocol.md");

fn repeat(row: &Row) -> &'static str {
    match row.repeat {
        Repeat::Safe => "safe",
        Repeat::Unsafe => "unsafe",
    }
}

/// Returns an operation's row in the index: what stands before and after the description.
fn cells(row: &Row) -> (String, String) {
    let Row { opcode, name, .. } = row;
    let heading = format!("{opcode:#04x} {name} ({})", repeat(row));
    let anchor = heading.to_lowercase().replace(' ', "-").replace(['(', ')'], "");
    let recorded = match row.recorded {
        Recorded::Never => "no",
        Recorded::Soon => "yes",
        Recorded::Synced => "synced",
        Recorded::Twice => "twice",
    };
    (
        format!("| {opcode:#04x} | [{name}](#{anchor}) | "),
        format!(" | {} | {recorded} |", repeat(row)),
    )
}

#[test]
fn the_index_is_the_table_of_operations() {
    let (_, index) = PROTOCOL.split_once("\n| code | operation | what it does |").unwrap();
    let mut lines = index.lines().skip(2);
    for row in Request::ROWS {
        let (before, behind) = cells(row);
        let line = lines.next().unwrap_or_default();
        let what = line.strip_prefix(&*before).and_then(|rest| rest.strip_suffix(&*behind));
        assert!(
            what.is_some_and(|what| !what.is_empty()),
            "the index in docs/wire-protocol.md should have\n{before}WHAT IT DOES{behind}\nnot\n{line}"
        );
    }
    assert_eq!(lines.next(), Some(""), "the index has more operations than there are");
}

#[test]
fn the_table_is_in_the_order_of_opcodes_and_has_each_once() {
    assert!(Request::ROWS.is_sorted_by(|one, next| one.opcode < next.opcode));
}
