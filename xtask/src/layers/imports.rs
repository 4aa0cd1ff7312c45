//! Finds the imports between sibling modules in a crate's tokens: `use` declarations, and
//! paths in code and macros.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::error::Error;

/// An import of one module by another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Import {
    pub(super) from: String,
    pub(super) to: String,
    /// File and line.
    pub(super) location: String,
}

/// Returns the imports between the children of the module `parent`, including those within a child.
/// An empty `parent` is the root of the crate in `directory`.
pub(super) fn imports_of(directory: &Path, parent: &[String]) -> Result<Vec<Import>, Error> {
    let source = directory.join("src");
    let library = source.join("lib.rs");
    let root = if library.exists() { library } else { source.join("main.rs") };
    // A name that the crate root re-exports belongs to the module that defines it.
    let exported = exported_by(&tokens(&root)?);
    let folder = source.join(parent.join("/"));
    // With the extension, it differs from the name of any child.
    let own_file = format!("{}.rs", parent.join("/"));
    let mut imports = Vec::new();
    for file in source_files(&folder)? {
        let module = module_of(file.strip_prefix(&source).unwrap_or(&file));
        let Some(from) = module.get(parent.len()) else { continue };
        // Each module refers to itself, so that one without imports is listed too.
        let mut paths = vec![(module.clone(), 1)];
        collect(&tokens(&file)?, &module, &mut paths);
        for (path, line) in paths {
            let location = format!("{}:{line}", file.display());
            let to = match path.strip_prefix(parent) {
                None => continue,
                Some([]) if parent.is_empty() => continue,
                Some([first, ..]) if parent.is_empty() => exported.get(first).unwrap_or(first),
                Some([first, ..]) if folder.join(format!("{first}.rs")).exists() => first,
                // An item of the parent's own file. That declares the child, which closes a cycle.
                Some(_) => {
                    let location = source.join(&own_file).display().to_string();
                    imports.push(Import { from: own_file.clone(), to: from.clone(), location });
                    &own_file
                }
            };
            imports.push(Import { from: from.clone(), to: to.clone(), location });
        }
    }
    Ok(imports)
}

/// Returns the paths of a top-level `module` and of all modules below it that have children.
pub(super) fn folders_in(directory: &Path, module: &str) -> Result<BTreeSet<Vec<String>>, Error> {
    let source = directory.join("src");
    let mut folders = BTreeSet::new();
    for file in source_files(&source.join(module))? {
        let mut path = module_of(file.strip_prefix(&source).unwrap_or(&file));
        path.pop();
        folders.insert(path);
    }
    Ok(folders)
}

/// The module path of a file: `["tls", "tickets"]` for `tls/tickets.rs`, and none for the root.
fn module_of(file: &Path) -> Vec<String> {
    let mut module: Vec<String> =
        file.with_extension("").iter().map(|part| part.to_string_lossy().into_owned()).collect();
    if matches!(module.last().map(String::as_str), Some("lib" | "main")) {
        module.pop();
    }
    module
}

/// The source files of a crate, without those that only tests use.
fn source_files(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).map_err(Error::file(&directory))? {
            let path = entry?.path();
            if path.file_stem().is_some_and(|name| name == "tests") {
                continue;
            }
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

fn tokens(file: &Path) -> Result<Vec<TokenTree>, Error> {
    let text = fs::read_to_string(file).map_err(Error::file(file))?;
    let stream: TokenStream = text.parse().map_err(|_| Error::NotRust { file: file.to_owned() })?;
    Ok(stream.into_iter().collect())
}

/// Maps each name in the crate root's `use module::{Name, …};` to its module.
fn exported_by(root: &[TokenTree]) -> BTreeMap<String, String> {
    let mut exported = BTreeMap::new();
    for (index, token) in root.iter().enumerate() {
        if is_ident(token, "use") {
            let mut paths = Vec::new();
            parse_path(&root[index + 1..], &[], &mut paths);
            for (path, _) in paths {
                if let [module, .., name] = path.as_slice() {
                    exported.insert(name.clone(), module.clone());
                }
            }
        }
    }
    exported
}

/// Paths from the crate's root, with their lines.
type Paths = Vec<(Vec<String>, usize)>;

/// Collects paths that begin with `crate::` or `super::`, except in test code.
fn collect(tokens: &[TokenTree], module: &[String], paths: &mut Paths) {
    let mut index = 0;
    while let Some(token) = tokens.get(index) {
        if is_cfg_test(&tokens[index..]) {
            index += item_length(&tokens[index..]);
            continue;
        }
        match token {
            TokenTree::Group(group) => {
                collect(&group.stream().into_iter().collect::<Vec<_>>(), module, paths);
            }
            TokenTree::Ident(word) if word == "crate" && is_path(&tokens[index + 1..]) => {
                index += parse_path(&tokens[index + 3..], &[], paths) + 2;
            }
            TokenTree::Ident(word) if word == "super" && is_path(&tokens[index + 1..]) => {
                let mut base = module.to_vec();
                base.pop();
                index += 3;
                while tokens.get(index).is_some_and(|token| is_ident(token, "super"))
                    && is_path(&tokens[index + 1..])
                {
                    base.pop();
                    index += 3;
                }
                index += parse_path(&tokens[index..], &base, paths);
                continue;
            }
            _ => {}
        }
        index += 1;
    }
}

/// Reads a path, or a tree of paths as in `use`. Returns the number of tokens consumed.
fn parse_path(tokens: &[TokenTree], base: &[String], paths: &mut Paths) -> usize {
    let mut path = base.to_vec();
    let mut index = 0;
    let mut line = 0;
    while let Some(token) = tokens.get(index) {
        match token {
            TokenTree::Ident(word) => {
                line = word.span().start().line;
                path.push(word.to_string());
                index += 1;
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                let inner: Vec<_> = group.stream().into_iter().collect();
                for branch in inner.split(|token| is_punct(token, ',')) {
                    parse_path(branch, &path, paths);
                }
                return index + 1;
            }
            _ => break,
        }
        if !is_path(&tokens[index..]) {
            break;
        }
        index += 2;
    }
    if path.len() > base.len() || index > 0 {
        paths.push((path, line));
    }
    index
}

/// `#[cfg(test)]`
fn is_cfg_test(tokens: &[TokenTree]) -> bool {
    matches!(tokens, [hash, TokenTree::Group(attribute), ..]
        if is_punct(hash, '#') && attribute.stream().to_string().replace(' ', "") == "cfg(test)")
}

/// Number of tokens of the first item, up to its braces or its semicolon.
fn item_length(tokens: &[TokenTree]) -> usize {
    let end = tokens.iter().position(|token| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        token => is_punct(token, ';'),
    });
    end.map_or(tokens.len(), |end| end + 1)
}

fn is_path(tokens: &[TokenTree]) -> bool {
    matches!(tokens, [first, second, ..] if is_punct(first, ':') && is_punct(second, ':'))
}

fn is_ident(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident == word)
}

fn is_punct(token: &TokenTree, expected: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == expected)
}
