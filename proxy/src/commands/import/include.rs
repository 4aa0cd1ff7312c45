//! Reads a configuration file, and replaces each `include` by the files that it names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::syntax::{self, Directive, InputError, MAX_DEPTH, Position};

/// The limit for all files together, in bytes. A file counts each time that it is included.
const MAX_INPUT_SIZE: usize = keycore_files::MAX_CONFIG_FILE;

/// A configuration without `include` directives.
pub(super) struct Input {
    pub(super) file: Position,
    /// The absolute directory where the relative paths of included files and certificates start.
    pub(super) directory: PathBuf,
    pub(super) directives: Vec<Directive>,
    /// All files that were read.
    pub(super) files: BTreeSet<PathBuf>,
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
    let mut loader = Loader { directory, files: BTreeSet::new(), open_files: Vec::new(), size: 0 };
    let directives = loader.file(file, &position, 0)?;
    Ok(Input { file: position, directory: loader.directory, directives, files: loader.files })
}

/// Returns the directory of the main file. For a file in `sites-enabled`, that is one level up.
fn default_directory(file: &Path) -> PathBuf {
    let directory = file.parent().unwrap_or(file);
    let main = directory.ancestors().take(2).find(|path| path.join("nginx.conf").exists());
    main.unwrap_or(directory).to_owned()
}

struct Loader {
    directory: PathBuf,
    files: BTreeSet<PathBuf>,
    /// The files that are being included, to detect cycles.
    open_files: Vec<PathBuf>,
    size: usize,
}

impl Loader {
    /// Reads a file that is included at `origin`.
    fn file(
        &mut self,
        path: &Path,
        origin: &Position,
        depth: usize,
    ) -> Result<Vec<Directive>, InputError> {
        let name = path.display();
        // A pipe has no canonical path.
        let canonical = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if self.open_files.contains(&canonical) {
            return Err(origin.error(format!("{name} includes itself")));
        }
        let bytes = keycore_files::read(path, MAX_INPUT_SIZE).map_err(|error| match depth {
            0 => origin.error(format!("can't be read: {error}")),
            _ => origin.error(format!("{name} can't be read: {error}")),
        })?;
        self.files.insert(path.to_owned());
        self.size += bytes.len();
        if self.size > MAX_INPUT_SIZE {
            let limit = MAX_INPUT_SIZE >> 20;
            return Err(origin.error(format!("the included files exceed {limit} MiB")));
        }
        // Comments may be in any encoding. The parser rejects replacement characters elsewhere.
        let bytes = keycore_files::utf8(&bytes);
        let directives = syntax::parse(&String::from_utf8_lossy(&bytes), path)?;
        self.open_files.push(canonical);
        let expanded = self.expand(directives, depth);
        self.open_files.pop();
        expanded
    }

    fn expand(
        &mut self,
        directives: Vec<Directive>,
        depth: usize,
    ) -> Result<Vec<Directive>, InputError> {
        let mut expanded = Vec::new();
        for mut directive in directives {
            if depth > MAX_DEPTH {
                let problem = format!("more than {MAX_DEPTH} nested blocks and included files");
                return Err(directive.position.error(problem));
            }
            if directive.name == "include" {
                for path in self.included_files(&directive)? {
                    expanded.extend(self.file(&path, &directive.position, depth + 1)?);
                }
            } else {
                let block = directive.block.take();
                directive.block = block.map(|block| self.expand(block, depth + 1)).transpose()?;
                expanded.push(directive);
            }
        }
        Ok(expanded)
    }

    /// Returns the files of an `include` in alphabetical order, without hidden ones, like glob(3).
    fn included_files(&self, include: &Directive) -> Result<Vec<PathBuf>, InputError> {
        let position = &include.position;
        let (&[name], None) = (&include.arguments()[..], &include.block) else {
            return Err(position.error("include needs one file name or pattern"));
        };
        if !name.contains(['*', '?', '[']) {
            return Ok(vec![self.directory.join(name)]);
        }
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
        let paths = paths.collect::<Result<Vec<_>, _>>();
        let mut paths = paths.map_err(|error| position.error(error.to_string()))?;
        paths.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
        Ok(paths)
    }
}
