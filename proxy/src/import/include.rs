//! Reads a configuration file, and replaces each `include` by the files that it names.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::budget::Budget;
use super::syntax::{self, Directive, InputError, MAX_DEPTH, Position};

/// The limit for all files together, in bytes. A file counts each time that it is included.
const MAX_INPUT_SIZE: usize = keycore_files::MAX_CONFIG_FILE;

/// The limit for the number of files, counted in the same way. A pattern counts as one more.
const MAX_FILES: usize = 200_000;

/// A configuration without `include` directives.
pub(super) struct Input {
    pub(super) file: Position,
    /// The absolute directory where the relative paths of included files and certificates start.
    pub(super) directory: PathBuf,
    pub(super) directives: Vec<Directive>,
    /// All files that were read.
    pub(super) files: BTreeSet<PathBuf>,
    /// Already charged for `directives`.
    pub(super) budget: Budget,
}

pub(super) fn load(file: &Path, directory: Option<&Path>) -> Result<Input, InputError> {
    let position = Position { file: file.into(), line: 0 };
    let absolute = |path: &Path| {
        std::path::absolute(path).map_err(|error| position.error(format!("can't be read: {error}")))
    };
    let directory = match directory {
        Some(directory) => absolute(directory)?,
        None => default_directory(&absolute(file)?),
    };
    let mut loader = Loader { directory, ..Loader::default() };
    let mut directives = Vec::new();
    loader.file(file, &position, 0, &mut directives)?;
    let Loader { directory, files, budget, .. } = loader;
    Ok(Input { file: position, directory, directives, files: files.into_keys().collect(), budget })
}

/// Returns the directory of the main file. For a file in `sites-enabled`, that is one level up.
fn default_directory(file: &Path) -> PathBuf {
    let directory = file.parent().unwrap_or(file);
    let main = directory.ancestors().take(2).find(|path| path.join("nginx.conf").exists());
    main.unwrap_or(directory).to_owned()
}

#[derive(Default)]
struct Loader {
    directory: PathBuf,
    files: HashMap<PathBuf, Rc<File>>,
    /// The files that are being included, to detect cycles.
    open_files: Vec<Rc<File>>,
    size: usize,
    count: usize,
    budget: Budget,
}

/// A file that was read.
struct File {
    canonical: PathBuf,
    bytes: Vec<u8>,
}

impl Loader {
    /// Appends the directives of a file that is included at `origin` to `expanded`.
    fn file(
        &mut self,
        path: &Path,
        origin: &Position,
        depth: usize,
        expanded: &mut Vec<Directive>,
    ) -> Result<(), InputError> {
        let name = path.display();
        let file = self.read(path).map_err(|error| match depth {
            0 => origin.error(format!("can't be read: {error}")),
            _ => origin.error(format!("{name} can't be read: {error}")),
        })?;
        if self.open_files.iter().any(|open| open.canonical == file.canonical) {
            return Err(origin.error(format!("{name} includes itself")));
        }
        self.count(file.bytes.len(), origin)?;
        self.budget.hold(2 * path.as_os_str().len());
        origin.check(&self.budget)?;
        // Comments may be in any encoding. The parser rejects replacement characters elsewhere.
        let bytes = keycore_files::utf8(&file.bytes);
        let directives = syntax::parse(&String::from_utf8_lossy(&bytes), path, &self.budget)?;
        drop(bytes);
        self.open_files.push(file);
        let result = self.expand(directives, depth, expanded);
        self.open_files.pop();
        result
    }

    /// Reads a file, unless it was included before.
    fn read(&mut self, path: &Path) -> std::io::Result<Rc<File>> {
        if let Some(file) = self.files.get(path) {
            return Ok(Rc::clone(file));
        }
        let bytes = keycore_files::read(path, MAX_INPUT_SIZE)?;
        // A pipe has no canonical path.
        let canonical = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        self.budget.hold(2 * canonical.as_os_str().len());
        let file = Rc::new(File { canonical, bytes });
        self.files.insert(path.to_owned(), Rc::clone(&file));
        Ok(file)
    }

    /// Counts a file of this size against the limits.
    fn count(&mut self, size: usize, origin: &Position) -> Result<(), InputError> {
        self.size += size;
        self.count += 1;
        if self.size > MAX_INPUT_SIZE {
            let limit = MAX_INPUT_SIZE >> 20;
            return Err(origin.error(format!("the included files exceed {limit} MiB")));
        }
        if self.count > MAX_FILES {
            return Err(origin.error(format!("files are included more than {MAX_FILES} times")));
        }
        Ok(())
    }

    fn expand(
        &mut self,
        directives: Vec<Directive>,
        depth: usize,
        expanded: &mut Vec<Directive>,
    ) -> Result<(), InputError> {
        expanded.reserve(directives.len());
        for mut directive in directives {
            if depth > MAX_DEPTH {
                let problem = format!("more than {MAX_DEPTH} nested blocks and included files");
                return Err(directive.position.error(problem));
            }
            if directive.name == "include" {
                for path in self.included_files(&directive)? {
                    self.file(&path, &directive.position, depth + 1, expanded)?;
                }
            } else {
                if let Some(block) = &mut directive.block {
                    let children = std::mem::take(block);
                    block.reserve_exact(children.len());
                    self.expand(children, depth + 1, block)?;
                }
                expanded.push(directive);
            }
        }
        Ok(())
    }

    /// Returns the files of an `include` in alphabetical order, without hidden ones, like glob(3).
    fn included_files(&mut self, include: &Directive) -> Result<Vec<PathBuf>, InputError> {
        let position = &include.position;
        let (&[name], None) = (&include.arguments()[..], &include.block) else {
            return Err(position.error("include needs one file name or pattern"));
        };
        if !name.contains(['*', '?', '[']) {
            return Ok(vec![self.directory.join(name)]);
        }
        self.count(0, position)?;
        let mut name = name.replace("[^", "[!");
        while name.contains("**") {
            name = name.replace("**", "*");
        }
        let directory = glob::Pattern::escape(&self.directory.to_string_lossy());
        let pattern = Path::new(&directory).join(name);
        let options =
            glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
        let paths = glob::glob_with(&pattern.to_string_lossy(), options)
            .map_err(|error| position.error(format!("the pattern is invalid: {}", error.msg)))?;
        let paths = paths.take(MAX_FILES).collect::<Result<Vec<_>, _>>();
        let mut paths = paths.map_err(|error| position.error(error.to_string()))?;
        paths.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
        Ok(paths)
    }
}
