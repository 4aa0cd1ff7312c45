//! Checks that every program in the table of docs/pkcs11.md has a tested recipe.

use std::fs;

use super::DOC_PAGES;

#[test]
fn each_listed_program_has_a_tested_recipe() {
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/pkcs11/clients")).unwrap();
    let tests: String =
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let table = DOC_PAGES[0].lines().skip_while(|line| !line.starts_with("| program | recipe |"));
    let rows: Vec<_> = table.skip(2).take_while(|line| line.starts_with('|')).collect();
    assert!(!rows.is_empty(), "the page has no table of programs");
    for row in rows {
        let (programs, link) = row.trim_start_matches("| ").split_once(" | [").unwrap();
        let (title, _) = link.split_once(']').unwrap();
        let heading = format!("## {title}");
        let (_, rest) = DOC_PAGES[0].split_once(&format!("\n{heading}\n")).expect(row);
        let recipe = rest.split("\n## ").next().unwrap();
        let parts = recipe.lines().filter(|line| line.starts_with("### "));
        for part in parts.chain([&*heading]) {
            assert!(tests.contains(&format!("\"{part}\"")), "no test follows {part}");
        }
        // "Tomcat 10" is `tomcat10` in commands.
        let normalize = |text: &str| text.to_lowercase().replace(' ', "");
        let words = normalize(&format!("{title}\n{recipe}"));
        for program in programs.split(", ") {
            assert!(words.contains(&normalize(program)), "{heading} says nothing of {program}");
        }
    }
}
