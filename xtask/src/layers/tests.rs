//! Tests the cycle check on small crates, and runs it on the workspace.

use std::fs;

use tempfile::TempDir;

use super::ModuleGraph;

/// Creates a crate that has these files in `src`.
fn package(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("src");
    for (name, text) in files {
        let path = source.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    directory
}

fn graph(files: &[(&str, &str)]) -> ModuleGraph {
    ModuleGraph::read(package(files).path(), &[]).unwrap()
}

/// Returns the cycles inside a layered module `setup`, after `text` has replaced one file.
fn cycles_in_setup(name: &str, text: &str) -> Vec<String> {
    let directory = package(&[
        ("main.rs", "mod error; mod setup;"),
        ("setup.rs", "mod host; mod steps; fn begin() {}"),
        ("setup/host.rs", "mod files; mod units;"),
        ("setup/host/files.rs", "use crate::error::Error;"),
        ("setup/host/units.rs", "use super::files;"),
        ("setup/steps.rs", "mod engines; use engines::start; struct Step;"),
        ("setup/steps/engines.rs", "use crate::setup::host::{files, units::install};"),
        (name, text),
    ]);
    let graphs = ModuleGraph::read_nested(directory.path(), "setup").unwrap();
    let paths: Vec<_> = graphs.iter().map(|(path, _)| path).collect();
    assert_eq!(paths, ["setup", "setup::host", "setup::steps"]);
    graphs.iter().filter_map(|(_, graph)| graph.layers().err()).collect()
}

#[test]
fn modules_are_above_their_imports() {
    let graph = graph(&[
        ("lib.rs", "mod top; mod middle; mod bottom; pub use bottom::Exported;"),
        ("top.rs", "use crate::middle::{self, child::Child};"),
        ("middle.rs", "mod child; fn f() { println!(\"{}\", crate::Exported) }"),
        ("middle/child.rs", "use super::super::bottom::Item; use super::f;"),
        ("bottom.rs", "#[cfg(test)] mod tests { use crate::top::Top; }"),
        ("bottom/tests.rs", "use crate::top::Top;"),
    ]);
    assert_eq!(graph.layers().unwrap(), [["bottom"], ["middle"], ["top"]]);
}

#[test]
fn a_cycle_is_reported_with_its_locations() {
    let graph = graph(&[
        ("lib.rs", "mod a; mod b; mod c;"),
        ("a.rs", "use crate::b::B;"),
        ("b.rs", "// crate::nobody\nfn f(c: crate::c::C) {}"),
        ("c/d.rs", "use crate::{\n  a::A};"),
    ]);
    let cycle = graph.layers().unwrap_err();
    for part in ["a imports b", "b imports c", "c imports a", "src/b.rs:2", "src/c/d.rs:2"] {
        assert!(cycle.contains(part), "{part} is not in: {cycle}");
    }
}

#[test]
fn a_cycle_is_found_in_a_crate_without_a_library() {
    let graph = graph(&[
        ("main.rs", "mod a; mod b; use b::B;"),
        ("a.rs", "use crate::B;"),
        ("b.rs", "use super::a::A;"),
    ]);
    assert!(graph.layers().unwrap_err().contains("a imports b"));
}

#[test]
fn a_cycle_is_found_in_each_folder_of_a_nested_module() {
    assert_eq!(cycles_in_setup("setup/host/files.rs", ""), [""; 0]);
    for (name, text, expected) in [
        ("setup/host/files.rs", "use crate::setup::steps::engines;", "host imports steps"),
        ("setup/host/files.rs", "fn f() { super::units::install() }", "files imports units"),
        ("setup/host/files.rs", "use crate::setup::begin;", "host imports setup.rs"),
        ("setup/steps/engines.rs", "use super::Step;", "engines imports setup/steps.rs"),
    ] {
        let cycles = cycles_in_setup(name, text);
        let [cycle] = cycles.as_slice() else { panic!("{text}: {cycles:?}") };
        assert!(cycle.contains(expected) && cycle.contains(&format!("{name}:1")), "{cycle}");
    }
}

#[test]
fn no_crate_has_an_import_cycle() {
    super::Layers { show: false }.run().unwrap_or_else(|error| panic!("{error}"));
}
