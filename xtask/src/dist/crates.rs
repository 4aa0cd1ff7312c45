//! The crates that are linked into each program, and their licences.
//!
//! The list comes from `cargo tree`. Cargo.lock also contains dev-dependencies, and the crates of
//! other platforms and of disabled features.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::architecture::Architecture;
use super::package::{self, Package};
use super::{build, files};
use crate::cargo::cargo;
use crate::error::Error;
use crate::process::output_of;

/// Crates by `NAME@VERSION`.
pub(super) struct Crates(pub(super) BTreeMap<String, Crate>);

#[derive(Deserialize)]
pub(super) struct Crate {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) license: Option<String>,
    /// The registry; `None` for a crate of this workspace.
    pub(super) source: Option<String>,
    manifest_path: PathBuf,
    #[serde(skip)]
    pub(super) links_to: BTreeSet<String>,
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Crate>,
}

impl Crates {
    pub(super) fn find(sources: &Path, architecture: Architecture) -> Result<Self, Error> {
        let target = architecture.rust_target();
        let mut trees = String::new();
        for group in build::groups() {
            let mut tree = cargo();
            tree.current_dir(sources).args(["tree", "--locked", "--edges=normal,no-proc-macro"]);
            tree.args(["--prefix=depth", "--format= {p}", "--color=never", "--target", &target]);
            tree.args(group.iter().flat_map(|name| ["--package", name]));
            trees += &output_of(tree)?;
        }
        let mut graph = graph(&trees);
        let mut metadata = cargo();
        metadata.current_dir(sources).args(["metadata", "--locked", "--format-version=1"]);
        metadata.args(["--filter-platform", &target]);
        let metadata: Metadata =
            serde_json::from_str(&output_of(metadata)?).map_err(|_| Error::Metadata("packages"))?;
        let linked = metadata.packages.into_iter().filter_map(|krate| {
            let (id, links_to) =
                graph.remove_entry(&format!("{}@{}", krate.name, krate.version))?;
            Some((id, Crate { links_to, ..krate }))
        });
        let crates = Self(linked.collect());
        if !graph.is_empty() || package::crates().any(|name| crates.ids(&[name]).is_empty()) {
            return Err(Error::Metadata("description of a crate that is linked"));
        }
        Ok(crates)
    }

    pub(super) fn ids(&self, names: &[&str]) -> Vec<&String> {
        let named = self.0.iter().filter(|(_, krate)| names.contains(&krate.name.as_str()));
        named.map(|(id, _)| id).collect()
    }

    /// The licences and notices of the third-party crates in a package, without duplicate texts.
    pub(super) fn notices(&self, package: &Package) -> Result<String, Error> {
        let mut linked = BTreeSet::new();
        let mut pending = self.ids(package.crates);
        while let Some(id) = pending.pop() {
            if linked.insert(id) {
                pending.extend(&self.0[id].links_to);
            }
        }
        let mut notices = String::new();
        let mut texts = BTreeMap::<String, Vec<String>>::new();
        for id in linked.into_iter().filter(|id| self.0[*id].source.is_some()) {
            let Crate { license, manifest_path, .. } = &self.0[id];
            notices += &format!("{id}: {}\n", license.as_deref().unwrap_or("see below"));
            let directory = manifest_path.with_file_name("");
            for file in files::list_recursively(&directory)?.iter().filter(|file| is_notice(file)) {
                let headings = texts.entry(files::read(&directory.join(file))?).or_default();
                headings.push(format!("==== {id}: {}\n", file.display()));
            }
        }
        for (text, headings) in texts {
            notices += &format!("\n{}\n{text}", headings.concat());
        }
        Ok(notices)
    }
}

fn is_notice(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
    ["LICENSE", "LICENCE", "COPYRIGHT", "COPYING", "NOTICE"]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// Each crate with those that it depends on, from lines of `DEPTH NAME vVERSION`.
fn graph(trees: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut graph = BTreeMap::<String, BTreeSet<String>>::new();
    let mut path: Vec<String> = Vec::new();
    for line in trees.lines() {
        let words: Vec<_> = line.split(' ').collect();
        let [depth, name, version, ..] = words[..] else { continue };
        let id = format!("{name}@{}", version.trim_start_matches('v'));
        path.truncate(depth.parse().unwrap_or(0));
        if let Some(parent) = path.last() {
            graph.entry(parent.clone()).or_default().insert(id.clone());
        }
        graph.entry(id.clone()).or_default();
        path.push(id);
    }
    graph
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_list_only_linked_crates() {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR"));
        let crates = Crates::find(sources, Architecture::HOST).unwrap();
        let notices = |name| {
            crates.notices(package::ALL.iter().find(|package| package.name == name).unwrap())
        };
        let proxy = notices("hsm-proxy").unwrap();
        let engine = notices("hsm-engine").unwrap();
        assert!(engine.contains("==== libsqlite3-sys@") && !proxy.contains("libsqlite3-sys@"));
        assert!(proxy.contains("==== aws-lc-sys@") && proxy.contains("Permission is hereby"));
        assert!(crates.ids(&["proptest", "windows-sys", "syn"]).is_empty());
    }
}
