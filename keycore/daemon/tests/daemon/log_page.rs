//! Checks that `docs/engine-log.md` lists exactly the errors and warnings in the source code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const PAGE: &str = include_str!("../../../../docs/engine-log.md");

/// The source files outside this crate that log.
const SHARED_SOURCES: [&str; 2] = [
    include_str!("../../../service/src/log.rs"),
    include_str!("../../../service/src/log/panic.rs"),
];

/// The argument of `FailureLog::new` is logged with an error appended.
const FAILURE_LOG: &str = "FailureLog::new(";

/// Reads all Rust files below a directory, except tests.
fn sources(directory: &Path, files: &mut Vec<String>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs")
            && !path.ends_with("tests.rs")
        {
            files.push(fs::read_to_string(&path).unwrap());
        }
    }
}

/// Returns the first string literal in a macro's arguments, with `…` for each placeholder.
fn message(arguments: &str) -> String {
    let (_, literal) = arguments.split_once('"').expect("a message");
    let mut text = String::new();
    let mut characters = literal.chars();
    loop {
        match characters.next().expect("the literal's end") {
            '"' => return text.replace("……", "…"),
            '{' => {
                text.push('…');
                characters.by_ref().find(|next| *next == '}').expect("a placeholder's end");
            }
            '\\' => match characters.next().expect("an escape") {
                '\n' => characters = characters.as_str().trim_start().chars(),
                escaped => text.push(escaped),
            },
            other => text.push(other),
        }
    }
}

/// Returns level and message of each error and warning that the program can log.
fn logged() -> BTreeSet<(String, String)> {
    let mut files = SHARED_SOURCES.map(str::to_owned).to_vec();
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut files);
    let mut logged = BTreeSet::new();
    for file in &files {
        for level in ["warn", "error"] {
            for after in file.split(&format!("tracing::{level}!(")).skip(1) {
                logged.insert((level.to_owned(), message(after)));
            }
        }
        for after in file.split(FAILURE_LOG).skip(1) {
            logged.insert(("error".to_owned(), format!("{}: …; trying again", message(after))));
        }
    }
    // This is the template of `FailureLog`, whose messages are listed individually.
    assert!(logged.remove(&("error".to_owned(), "…: …; trying again".to_owned())));
    logged
}

/// Returns level and message of each entry of the tables. Each level has its own section.
fn documented() -> BTreeSet<(String, String)> {
    let mut documented = BTreeSet::new();
    for (level, section) in ["error", "warn"].into_iter().zip(PAGE.split("\n## ").skip(1)) {
        for line in section.lines().filter(|line| line.starts_with("| `")) {
            let first_cell = line[2..].split(" | ").next().unwrap();
            let messages = first_cell.split("<br>").map(|message| message.trim_matches('`'));
            documented.extend(messages.map(|message| (level.to_owned(), message.to_owned())));
        }
    }
    documented
}

#[test]
fn the_page_lists_exactly_the_logged_messages() {
    let logged = logged();
    let documented = documented();
    let missing: Vec<_> = logged.difference(&documented).collect();
    let unused: Vec<_> = documented.difference(&logged).collect();
    assert!(
        missing.is_empty() && unused.is_empty(),
        "docs/engine-log.md lacks {missing:#?}, and lists unused messages: {unused:#?}"
    );
    assert!(logged.len() > 40, "{logged:#?}");
}
