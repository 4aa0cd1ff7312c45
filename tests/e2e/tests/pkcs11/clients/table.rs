//! Checks that every program that docs/pkcs11.md lists has a tested recipe.

use std::fs;

use super::DOC_PAGES;

#[test]
fn each_listed_program_has_a_tested_recipe() {
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/pkcs11/clients")).unwrap();
    let tests: String =
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    // The recipe for renewals needs systemd.
    let tests = tests + include_str!("../../deploy/web_servers.rs");
    for heading in DOC_PAGES[1].lines().filter(|line| line.starts_with("##")) {
        assert!(tests.contains(&format!("\"{heading}\"")), "no test follows {heading}");
    }
    let mut sections = DOC_PAGES[0].split("\n## ");
    let links: Vec<_> =
        sections.next().unwrap().split('[').filter(|it| it.contains("](#")).collect();
    assert!(!links.is_empty(), "the introduction lists no programs");
    let sections: Vec<_> = sections.map(|section| section.split_once('\n').unwrap()).collect();
    for link in links {
        let (programs, anchor) = link.split_once(')').unwrap().0.split_once("](#").unwrap();
        let is_linked = |title: &str| title.to_lowercase().replace(' ', "-") == anchor;
        let (title, recipe) = sections.iter().find(|(title, _)| is_linked(title)).expect(link);
        let heading = format!("## {title}");
        let parts = recipe.lines().filter(|line| line.starts_with("### "));
        for part in parts.chain([&*heading]) {
            assert!(tests.contains(&format!("\"{part}\"")), "no test follows {part}");
        }
        // "Tomcat 10" is `tomcat10` in commands.
        let normalize = |text: &str| text.to_lowercase().replace(' ', "");
        let words = normalize(&format!("{title}\n{recipe}"));
        for program in programs.split(", ").flat_map(|names| names.split(" and ")) {
            assert!(words.contains(&normalize(program)), "{heading} says nothing of {program}");
        }
    }
}
