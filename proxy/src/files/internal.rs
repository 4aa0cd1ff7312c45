//! Warns about public directories that contain an `internal` one and that routing can't separate
//! from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::config::{Config, Destination, RouteRule};

/// The directory of a site, or of a route with its own `files:`.
struct Directory {
    site: usize,
    name: String,
    is_internal: bool,
    written: PathBuf,
    /// With the root's links resolved.
    resolved: PathBuf,
}

/// `targets` has the canonical form of each root that exists.
pub(super) fn warnings(config: &Config, targets: &BTreeMap<PathBuf, PathBuf>) -> Vec<String> {
    if config.route_rules.iter().all(|rule| rule.internal != Some(true)) {
        return Vec::new();
    }
    let mut directories = Vec::new();
    for (index, (site, rules)) in config.sites_with_routes().enumerate() {
        let mut add = |to: &Destination, below: &str, name, is_internal| {
            let Destination::Files(root) = to else { return };
            let below = Path::new(below.trim_start_matches('/'));
            let resolved = targets.get(root).unwrap_or(root).join(below);
            let written = root.join(below);
            directories.push(Directory { site: index, name, is_internal, written, resolved });
        };
        add(&site.to, "", format!("site {}", site.name()), false);
        for rule in rules {
            if let (Some(to), Some(below)) = (&rule.to, path_below_root(rule)) {
                add(to, &below, rule.name(), rule.internal == Some(true));
            }
        }
    }
    let (internal, public): (Vec<_>, Vec<_>) = directories.iter().partition(|it| it.is_internal);
    let mut warnings = Vec::new();
    for private in &internal {
        for other in public.iter().filter(|it| private.resolved.starts_with(&it.resolved)) {
            let guard = internal.iter().find(|it| {
                it.site == other.site
                    && it.resolved == private.resolved
                    && it.written.starts_with(&other.written)
            });
            let Directory { name, written, .. } = private;
            match guard {
                None => warnings.push(format!(
                    "{} sends everybody the files of the internal {name}; move {} out of {}",
                    other.name,
                    written.display(),
                    other.written.display()
                )),
                Some(guard) if guard.written == other.written && private.site == other.site => {
                    warnings.push(format!(
                        "{} sends no file, because the internal {name} has the same directory; give \
                         the protected files a directory of their own",
                        other.name
                    ));
                }
                Some(_) => {}
            }
        }
    }
    warnings
}

/// Returns the directory below its root from which a route sends files. `None` if an internal route
/// has only some of them.
fn path_below_root(rule: &RouteRule) -> Option<String> {
    if let Some(template) = rule.rewrite_uri() {
        let fixed = template.as_str().split('$').next()?;
        return Some(fixed.to_owned());
    }
    let is_partial = rule.internal == Some(true) && rule.regex().is_some();
    (!is_partial).then(|| rule.rewrite().unwrap_or(rule.path()).to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::super::ExposedFiles;
    use super::*;

    #[test]
    fn a_public_directory_that_loses_or_leaks_internal_files_is_reported() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("www/private/logos")).unwrap();
        symlink("www", top.path().join("current")).unwrap();
        let site = |host, to| format!("[[site]]\nhost = '{host}'\ncert = '/c'\nto = '{to}'\n");
        let protected = |host| {
            format!(
                "[[route]]\nsite = '{host}'\npath = '/protected'\nto = 'files:TOP/www/private'\n\
                 strip-prefix = true\ninternal = true\n"
            )
        };
        for (text, expected) in [
            (site("a", "files:TOP/www"), None),
            (site("a", "files:TOP/www/private/logos"), None),
            (site("a", "files:TOP/www/private"), Some("site a sends no file")),
            (site("a", "files:TOP/current"), Some("site a sends everybody")),
            (site("a", "http://b") + &site("b", "files:TOP/www"), Some("site b sends everybody")),
            (site("a", "http://b") + &site("b", "files:TOP/www") + &protected("b"), None),
        ] {
            let text = (text + &protected("a")).replace("TOP", top.path().to_str().unwrap());
            let warnings = ExposedFiles::new(&Config::parse(&text).unwrap()).warnings;
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{text}: {warnings:?}");
            assert!(expected.is_none_or(|it| warnings[0].starts_with(it)), "{warnings:?}");
        }
    }
}
