//! Consistency checks for the documentation: the tests, files and headings that it mentions exist,
//! `docs/SUMMARY.md` links to every page, and the tables of `docs/internals/security-claims.md` are
//! complete.

use std::fs;
use std::path::{Path, PathBuf};

const ASSETS: [&str; 6] = ["keys", "use", "users", "audit", "service", "names"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the paths of the Markdown files in the repository.
fn pages() -> Vec<String> {
    let mut pages = Vec::new();
    for directory in ["", "docs/", "docs/internals/", "fuzz/", "loadtest/", "frontends/cng/"] {
        for entry in fs::read_dir(root().join(directory)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            if name.ends_with(".md") {
                pages.push(format!("{directory}{name}"));
            }
        }
    }
    assert!(pages.len() > 30, "{pages:?}");
    pages
}

/// Returns the link targets on a page, except URLs.
fn links(page: &str) -> Vec<String> {
    let targets = page.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains(':')).map(str::to_owned).collect()
}

/// Returns the anchors of a page's headings, as GitHub makes them.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase();
        let is_slug_char = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        text.chars().filter(is_slug_char).collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

/// Returns the parts of a line that are between backticks.
fn code_spans(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// Returns the cells of a table's row.
fn cells(line: &str) -> Vec<&str> {
    line.trim_matches('|').split('|').map(str::trim).collect()
}

#[test]
fn tests_and_files_named_in_documents_exist() {
    for document in pages() {
        let min_tests = match &*document {
            "docs/internals/past-cves.md" => 15,
            "docs/internals/security-claims.md" => 60,
            _ => 0,
        };
        let mut mentions = 0;
        for word in read(&document).lines().flat_map(code_spans) {
            if let Some((file, test)) = word.split_once(".rs#") {
                let source = read(&format!("{file}.rs"));
                assert!(
                    source.contains(&format!("fn {test}(")),
                    "{document}: {file}.rs has no test {test}"
                );
                mentions += 1;
            } else if word.ends_with(".rs") && word.contains('/') {
                assert!(root().join(word).is_file(), "{document}: no file {word}");
            }
        }
        assert!(mentions >= min_tests, "{document} names {mentions} tests");
    }
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken_links = Vec::new();
    for page in pages() {
        let text = read(&page);
        for link in links(&text) {
            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = root().join(&page).parent().unwrap().join(path);
            let found = if path.is_empty() {
                anchors(&text).iter().any(|heading| heading == anchor)
            } else if anchor.is_empty() {
                target.exists()
            } else {
                fs::read_to_string(target)
                    .is_ok_and(|text| anchors(&text).iter().any(|heading| heading == anchor))
            };
            if !found {
                broken_links.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(broken_links.is_empty(), "{broken_links:#?}");
}

#[test]
fn the_index_links_to_every_page() {
    let index = links(&read("docs/SUMMARY.md"));
    let missing: Vec<_> = pages()
        .into_iter()
        .filter_map(|page| Some(page.strip_prefix("docs/")?.to_owned()))
        .filter(|page| page != "SUMMARY.md" && !index.contains(page))
        .collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md does not link to {missing:?}");
}

#[test]
fn the_security_claims_cover_every_actor_and_asset() {
    let document = read("docs/internals/security-claims.md");
    let (by_actor, _) = document.split_once("\n## Bounded search").unwrap();
    let mut sections = by_actor.split("\n## ");
    let overview = sections.next().unwrap();
    let actors: Vec<_> = overview
        .lines()
        .filter_map(|line| Some((line.strip_prefix("| [")?.split_once(']')?.0, line)))
        .collect();
    let heading = overview.lines().find(|line| line.starts_with("| actor |")).unwrap();
    assert_eq!(cells(heading)[2..], ASSETS);
    let mut cell_count = 0;
    for (actor, line) in &actors {
        let row = cells(line);
        assert_eq!(row.len(), 2 + ASSETS.len(), "{line}");
        let section = sections.next().unwrap_or_else(|| panic!("no section for {actor}"));
        let (title, content) = section.split_once('\n').unwrap();
        let anchor = title.to_lowercase().replace([',', '\''], "").replace(' ', "-");
        assert_eq!((title, line.contains(&format!("](#{anchor})"))), (*actor, true));
        let table: Vec<_> =
            content.lines().filter(|line| line.starts_with("| ")).map(cells).collect();
        let assets: Vec<_> = table[1..].iter().map(|row| row[0]).collect();
        assert_eq!(assets, ASSETS, "{actor}");
        for (cell, row) in row[2..].iter().zip(&table[1..]) {
            let [asset, mitigation, residual_risk] = row[..] else { panic!("{actor}: {row:?}") };
            assert!(
                !mitigation.is_empty(),
                "{actor}, {asset}: name the mitigation, or write `nothing`"
            );
            // Bold text marks an unmitigated risk, which the section has to describe.
            let is_unmitigated = cell.contains("**") && mitigation != "nothing";
            assert!(
                !is_unmitigated || !residual_risk.is_empty(),
                "{actor}, {asset}: {cell}, but no risk is described"
            );
            cell_count += 1;
        }
    }
    assert_eq!(sections.next(), None, "a section for an actor who is not in the overview");
    assert!(cell_count >= 13 * ASSETS.len(), "{cell_count} cells");
}
