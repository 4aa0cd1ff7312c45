//! Tests the cycle check on small crates, and runs it on the workspace.

use std::fs;

use super::ModuleGraph;

/// Reads a crate that has these files in `src`.
fn graph(files: &[(&str, &str)]) -> ModuleGraph {
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("src");
    for (name, text) in files {
        let path = source.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    ModuleGraph::read(directory.path()).unwrap()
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
fn no_crate_has_an_import_cycle() {
    super::Layers { show: false }.run().unwrap_or_else(|error| panic!("{error}"));
}
