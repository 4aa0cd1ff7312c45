//! `cargo xtask layers`: checks that the top-level modules of each crate have no import cycle.
//!
//! A top-level module includes its submodules: `proxy/src/tls.rs` and everything in
//! `proxy/src/tls/`. Without cycles, a module can be read and changed without the layers above it.
//! Test code may import anything.
//!
//! In the modules of [`NESTED`], the same holds for the modules in each folder. They also import
//! nothing from their parent's own file, because the parent is above them.

mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use clap::Args;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::layers::imports::{Import, folders_in, imports_of};

/// The large modules that are also layered inside, each with the directory of its crate.
const NESTED: [(&str, &str); 1] = [("cli", "setup")];

#[derive(Args)]
pub(crate) struct Layers {
    /// Also print each module's layer and imports.
    #[arg(long)]
    show: bool,
}

impl Layers {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        let mut cycles = Vec::new();
        let mut graphs = Vec::new();
        for directory in workspace.libraries_and_programs() {
            let name = directory.strip_prefix(workspace.root()).unwrap_or(directory).display();
            graphs.push((name.to_string(), ModuleGraph::read(directory, &[])?));
        }
        for (package, module) in NESTED {
            for (path, graph) in ModuleGraph::read_nested(&workspace.root().join(package), module)?
            {
                graphs.push((format!("{package}, {path}"), graph));
            }
        }
        for (name, graph) in graphs {
            match graph.layers() {
                Ok(layers) => {
                    println!("{name}: {} modules in {} layers", graph.modules.len(), layers.len());
                    if self.show {
                        print!("{}", graph.describe(&layers));
                    }
                }
                Err(cycle) => cycles.push(format!("{name}: {cycle}")),
            }
        }
        if cycles.is_empty() { Ok(()) } else { Err(Error::ImportCycles(cycles.join("\n"))) }
    }
}

/// The imports between the children of one module, or of the root of a crate.
struct ModuleGraph {
    /// For each module, the modules that it imports, with the first such import.
    modules: BTreeMap<String, BTreeMap<String, Import>>,
}

impl ModuleGraph {
    /// Reads the children of the module `parent` of the crate in `directory`.
    fn read(directory: &Path, parent: &[String]) -> Result<Self, Error> {
        let mut modules: BTreeMap<String, BTreeMap<String, Import>> = BTreeMap::new();
        for import in imports_of(directory, parent)? {
            modules.entry(import.to.clone()).or_default();
            let imports = modules.entry(import.from.clone()).or_default();
            if import.from != import.to {
                imports.entry(import.to.clone()).or_insert(import);
            }
        }
        Ok(Self { modules })
    }

    /// Reads a graph for the folder of a top-level `module`, and for each folder below it.
    fn read_nested(directory: &Path, module: &str) -> Result<Vec<(String, Self)>, Error> {
        let mut graphs = Vec::new();
        for parent in folders_in(directory, module)? {
            graphs.push((parent.join("::"), Self::read(directory, &parent)?));
        }
        Ok(graphs)
    }

    /// Returns the layers from the bottom up. Each module imports only from lower layers.
    ///
    /// # Errors
    ///
    /// A description of the shortest cycle, with the location of each import.
    fn layers(&self) -> Result<Vec<Vec<&str>>, String> {
        let mut layers: Vec<Vec<&str>> = Vec::new();
        let mut assigned: BTreeSet<&str> = BTreeSet::new();
        while assigned.len() < self.modules.len() {
            let layer: Vec<&str> = self
                .modules
                .iter()
                .filter(|(module, imports)| {
                    !assigned.contains(module.as_str())
                        && imports.keys().all(|to| assigned.contains(to.as_str()))
                })
                .map(|(module, _)| module.as_str())
                .collect();
            if layer.is_empty() {
                return Err(self.describe_shortest_cycle());
            }
            assigned.extend(&layer);
            layers.push(layer);
        }
        Ok(layers)
    }

    fn describe_shortest_cycle(&self) -> String {
        let cycles = self.modules.keys().filter_map(|module| self.shortest_cycle_through(module));
        let mut text = "import cycle:".to_owned();
        for import in cycles.min_by_key(Vec::len).unwrap_or_default() {
            let _ = write!(text, "\n  {} imports {}: {}", import.from, import.to, import.location);
        }
        text + "\nMove the shared items to a lower module, or pass them as arguments."
    }

    /// Searches breadth-first for a path of imports from `start` back to itself.
    fn shortest_cycle_through(&self, start: &str) -> Option<Vec<&Import>> {
        let mut paths: BTreeMap<&str, Vec<&Import>> = BTreeMap::from([(start, Vec::new())]);
        let mut frontier = vec![start];
        while !frontier.is_empty() {
            let mut next = Vec::new();
            for module in frontier {
                for (to, import) in &self.modules[module] {
                    let mut path = paths[module].clone();
                    path.push(import);
                    if to == start {
                        return Some(path);
                    }
                    if !paths.contains_key(to.as_str()) {
                        paths.insert(to, path);
                        next.push(to.as_str());
                    }
                }
            }
            frontier = next;
        }
        None
    }

    fn describe(&self, layers: &[Vec<&str>]) -> String {
        let mut text = String::new();
        for (number, layer) in layers.iter().enumerate().rev() {
            for module in layer {
                let imports: Vec<&str> = self.modules[*module].keys().map(String::as_str).collect();
                let _ = writeln!(text, "  {number:2}  {module}: {}", imports.join(", "));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests;
